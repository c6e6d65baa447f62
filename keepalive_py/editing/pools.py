"""What a new server gets from the other servers of its service, which are its *pool*.

It gets their port if all have the same, and likewise each of their lines, such as the weight and the checks.
A check that may be about one particular server is not passed on, because the new server would then have the
health of that one. `like_others` writes the lines.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.blocks.real_server import CHECK_DEFAULTS, ServerHead
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.mentions import Renaming
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.scopes import ServiceBlock, endpoint_of
from keepalive_py.editing.server_index import value_of
from keepalive_py.net import Address, Endpoint

__all__ = [
    "FOR_CHECKS",
    "KINDS",
    "MARK",
    "PERSONAL",
    "WRITTEN_MARK",
    "Model",
    "Pool",
    "check_kinds",
    "is_drained",
    "lines_about_another_host",
]

KINDS: Final = frozenset(REGISTRY)
FOR_CHECKS: Final = {"delay_loop", "virtualhost", *(keyword.name for keyword in CHECK_DEFAULTS)}
# The lines that alone decide what their check tests, whichever server it belongs to.
TARGET_LINES: Final = {("MISC_CHECK", "misc_path"), ("FILE_CHECK", "track_file"), ("BFD_CHECK", "name")}
# The lines that may be about one host without having its address, such as a script that fences it.
PERSONAL: Final = ("notify_up", "notify_down", "snmp_name")
MARK: Final = " # from the pool"  # follows an inherited check: see `inherited`
# Formatting may change the blanks.
WRITTEN_MARK: Final = re.compile(rf"[ \t]*{MARK}(?=[ \t\r]*$)", re.MULTILINE)


class Model(NamedTuple):
    """What several servers share, as it is written in one of them."""

    server: Entry  # the entry that defines that server
    endpoint: Endpoint
    lines: list[Entry]  # the shared ones, in that entry or in its extensions
    differing: list[str]  # the keywords that only some of the servers have, or with other values
    ports: list[int]

    @property
    def has_checks(self) -> bool:
        return any(line.keyword in KINDS for line in self.lines)


class Pool:
    """The real servers of the blocks of one service, without backups."""

    def __init__(self, layout: Layout, blocks: Sequence[ServiceBlock]) -> None:
        self._layout = layout
        self._service = blocks[0]
        self._index = layout.servers
        # The entries that define the servers.
        self._entries = [
            entry
            for service in blocks
            for block in service.scope.main or service.scope.side
            for entry in block.named("real_server")
            if entry in self._index.endpoints
        ]
        self._extensions: dict[Endpoint, list[Entry]] = {}  # what the side file adds to them
        for service in (each for each in blocks if each.scope.main):
            for block in (*service.scope.side, *service.scope.shared):
                for entry in filter(self._index.endpoints.__contains__, block.named("real_server")):
                    self._extensions.setdefault(endpoint_of(entry, service), []).append(entry)

    def __bool__(self) -> bool:
        return bool(self._entries)

    def _endpoint(self, server: Entry) -> Endpoint:
        return endpoint_of(server, self._service)

    def _parts(self, server: Entry) -> list[Entry]:
        """Return the entry that defines a server, and those that extend it."""
        return [server, *self._extensions.get(self._endpoint(server), ())] if self._extensions else [server]

    def _at(self, address: Address) -> list[Entry]:
        found = {entry for entries in self._index.at(address).values() for entry in entries}
        return [entry for entry in self._entries if entry in found] if found else []

    def __contains__(self, address: object) -> bool:
        return isinstance(address, Address) and bool(self._at(address))

    @property
    def endpoints(self) -> list[Endpoint]:
        return list(dict.fromkeys(map(self._endpoint, self._entries)))

    @cached_property
    def ports(self) -> Counter[int]:
        """How many servers have each port."""
        return Counter(self._endpoint(entry).port for entry in self._entries)

    @cached_property
    def _last_with_check(self) -> Entry | None:
        return next((entry for entry in reversed(self._entries) if check_kinds(self._parts(entry))), None)

    @property
    def has_checks(self) -> bool:
        return self._last_with_check is not None

    @property
    def example(self) -> Endpoint:
        """A server to copy: the last one that has a check."""
        return self._endpoint(self._last_with_check or self._entries[-1])

    def port_of(self, address: Address) -> int | None:
        """Return the port for an address that is given without one, or None if the pool suggests none.

        If the pool has the address, the port is returned only if that server exists, so that nothing is
        added.
        """
        own = Counter(self._endpoint(entry).port for entry in self._at(address))
        others = (self.ports - own) or own
        return min(others) if len(others) == 1 and (not own or min(others) in own) else None

    def model(self, staying: Container[Endpoint]) -> Model:
        """Return what the servers that stay have in common, or all servers if none stays.

        Servers with `weight 0` count only if there are no others, and that line is never shared.
        """
        active = [entry for entry in self._entries if not is_drained(self._parts(entry))] or self._entries
        servers = [entry for entry in active if self._endpoint(entry) in staying] or active
        best = servers[-1]
        endpoint = self._endpoint(best)
        parts = self._parts(best)
        own = [line for part in parts for line in part.named("weight") if is_drained(parts)]
        if len(servers) == 1:
            targets = lines_about_another_host(parts, endpoint.address)
            own += [line for each in self._unique(best, targets) for line in _ancestors(each)]
        forms = {self._forms(server) for server in servers}
        lines = [line for part in parts for line in part.children]
        form_of = dict(zip(lines, self._forms(best), strict=True))
        if len({self._endpoint(server).address for server in servers}) == 1:
            own += self._personal(form_of, endpoint.address)
        shared = set(form_of.values()).intersection(*forms) - {form_of.get(line) for line in own}
        return Model(
            best,
            endpoint,
            lines=[line for line in lines if form_of[line] in shared],
            differing=sorted({form[0] for of_server in forms for form in of_server if form not in shared}),
            ports=sorted({self._endpoint(server).port for server in servers}),
        )

    def _personal(self, form_of: Mapping[Entry, tuple[str, str]], host: Address) -> list[Entry]:
        """Return those PERSONAL lines of a host that the other hosts lack, if there are any."""
        others = [entry for entry in self._entries if self._endpoint(entry).address != host]
        theirs = {form for entry in others for form in self._forms(entry)}
        lines = [line for line, form in form_of.items() if line.keyword in PERSONAL and form not in theirs]
        return lines if others else []

    def _forms(self, server: Entry) -> tuple[tuple[str, str], ...]:
        return tuple(form for part in self._parts(server) for form in self._layout.remembered(part, _forms))

    def _unique(self, server: Entry, lines: Iterable[Entry]) -> Iterator[Entry]:
        """Yield those of a server's lines that no other server has."""
        for line in lines:
            parts = (part for other in self._entries if other is not server for part in self._parts(other))
            if all(each.line.texts != line.line.texts for part in parts for each in part.descendants()):
                yield line

    def own_host_names(self, server: Endpoint) -> list[str]:
        """Return the `virtualhost` lines that only this server has. They may name it, or else the site."""
        return [
            line.line.raw
            for entry in self._at(server.address)
            if self._endpoint(entry) == server
            for part in self._parts(entry)
            for line in self._unique(
                entry, (each for each in part.descendants() if each.keyword == "virtualhost")
            )
        ]


def check_kinds(parts: Sequence[Entry]) -> list[str]:
    """Return the kinds of the checks in the entries of a server."""
    return [entry.keyword for part in parts for entry in part.children if entry.keyword in KINDS]


def lines_about_another_host(parts: Sequence[Entry], address: Address) -> Iterator[Entry]:
    """Yield the lines that decide what a check of this server tests, and do not have its address."""
    renaming = Renaming({address}, address=None, old_port=0, new_port=0)
    for check in (entry for part in parts for entry in part.children):
        for line in check.descendants():
            is_target = line.keyword == "connect_ip" or (check.keyword, line.keyword) in TARGET_LINES
            if is_target and not renaming.mentions_address(line.line.raw):
                yield line


def is_drained(parts: Sequence[Entry]) -> bool:
    """Tell whether the entries of a server give it the weight 0."""
    weights = [line.line.text(1) for part in parts for line in part.named("weight")]
    return bool(weights and re.fullmatch("0+", weights[-1] or ""))


def _ancestors(entry: Entry) -> Iterator[Entry]:
    while entry.parent is not None:
        entry = entry.parent
        yield entry


def _forms(server: Entry) -> list[tuple[str, str]]:
    """Return each line of a server as its keyword, and a form in which its own address is replaced."""
    endpoint = value_of(ServerHead(), server)
    assert isinstance(endpoint, Endpoint)
    renaming = Renaming({endpoint.address}, type(endpoint.address)(0), old_port=0, new_port=0)
    return [(line.keyword, renaming.applied(canonical(line))) for line in server.children]


def canonical(entry: Entry) -> str:
    """Return a form of an entry that is independent of its layout and quotes."""
    # The order counts among lines with the same keyword, and in a dialogue.
    inner = (
        entry.children
        if entry.keyword == "EXPECT_CHECK"
        else sorted(entry.children, key=lambda each: each.keyword)
    )
    return repr((entry.line.texts, [canonical(each) for each in inner]))
