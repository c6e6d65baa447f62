"""Find services, servers and inner blocks in a layout, by the names that an operator gives.

The commands that edit files begin with `select_services` or `select_servers`. A `Layout` has the files as
trees of `Entry`: a line, with the block that it opens. A `Grammar` has the keywords that one kind of block
allows. A `Splice` is a replacement of text, which the caller applies later. `ServiceHead` parses and writes
the words after `virtual_server`, whose value is a `Service`. `ServerHead` does so for a real server.

One block can have parts in two files: the main file, which keepalived can read, and the side file, which adds
keepalive-py's own keywords to blocks with the same head (the line before `{`). A `Scope` holds all parts of
one block:

    main file                             side file
    virtual_server 192.0.2.10 80 {        virtual_server 192.0.2.10 80 {      <- side_head
        protocol TCP                          protocol TCP                    <- side_lines
        real_server 10.0.0.1 80 { }           name shop
    }                                     }
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import takewhile
from typing import Final, NamedTuple

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.blocks.real_server import ServerHead
from keepalive_py.config.blocks.virtual_server import Service, ServiceHead
from keepalive_py.config.build import language
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.model import VirtualServer
from keepalive_py.config.schema.declarations import Keyword
from keepalive_py.config.schema.registry import Grammar
from keepalive_py.editing.document import NewLine, Splice, nested
from keepalive_py.editing.errors import EditError, UnknownTarget
from keepalive_py.editing.layout import Layout
from keepalive_py.editing.outline import Entry
from keepalive_py.editing.server_index import SERVER_KEYWORDS, ServerIndex, value_of
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.selection import is_server, is_service, parse_name

METHOD_KEYWORDS: Final = ("lb_kind", "lvs_method")


@cache
def top_grammar() -> Grammar:
    return language(REGISTRY).top


def inner_grammar(outer: Grammar, name: str) -> Grammar:
    keyword = outer.find(name)
    assert keyword is not None
    return outer.inner(keyword)


@dataclass(slots=True)
class Scope:
    """One block, with its parts in the main file and in the side file.

    - `main`, `side`: the entries that open the block in each file. Either list may be empty.
    - `shared`: entries of the side file that also extend a service which is not being edited, such as a block
      without `protocol` that extends both a TCP and a UDP service. They must not be changed for this one.
    - `side_head`: the line that would open the block in the side file; "" if that file cannot extend it.
    - `side_lines`: lines that such a new side block needs to identify its service, namely `protocol`.
    """

    grammar: Grammar
    parent: Scope | None
    main: list[Entry]
    side: list[Entry]
    shared: list[Entry] = field(default_factory=list)
    side_head: str = ""
    side_lines: tuple[NewLine, ...] = ()

    @property
    def first(self) -> Entry:
        return (self.main or self.side)[0]

    def declaration(self, name: str) -> Keyword:
        return declaration(self.grammar, name)

    def remove_from_side(self, layout: Layout, entry: Entry) -> Splice:
        """Remove an entry of the side file, and the enclosing blocks that this leaves without a purpose.

        A block goes too if it only extends one of the main file, and has no other setting and no comment.
        """
        block = entry.parent
        assert block is not None
        # `protocol` only identifies the service, and does not count as a setting.
        others = [child for child in block.children if child is not entry and child.keyword != "protocol"]
        only_extends_main = bool(self.side_head and self.main)
        if self.parent is not None and only_extends_main and not others and not _has_comment(layout, block):
            return self.parent.remove_from_side(layout, block)
        return layout.remove(entry)

    def add_to_side(self, layout: Layout, lines: Sequence[NewLine]) -> Splice:
        """Insert lines into this block's part in the side file, and create that part if it is missing."""
        if self.side:
            return layout.insert_last(self.side[-1], lines)
        assert self.parent is not None
        return self.parent.add_to_side(layout, nested(self.side_head, [*self.side_lines, *lines]))


def _has_comment(layout: Layout, block: Entry) -> bool:
    """Tell whether removing a block could lose text: a comment, or an `@ID` line of another node.

    A block that is not editable counts too, so that it stays.
    """
    if not layout.is_editable(block):
        return True
    return any(mark in layout.document(block.file).text_of(block) for mark in "#!@")


def declaration(grammar: Grammar, name: str) -> Keyword:
    keyword = grammar.find(name)
    if keyword is None:
        # What follows the first word may be a secret, as in `password=hunter2`, and is not repeated.
        name, *rest = re.split(r"[^\w-]", name, maxsplit=1)
        if rest and grammar.find(name):
            raise EditError(f"give the value of `{name}` apart from the keyword")
        if not name:
            raise EditError(f"a keyword of {grammar.title} is missing in the path")
        for block, option in (("real_server", "--server"), ("virtual_server", "--service")):
            if block in grammar.blocks and grammar.blocks[block].find(name):
                raise EditError(
                    f"`{name}` is not a keyword of {grammar.title}: name its {block} with {option}"
                )
        suggestion = nearest(name, grammar.current_names)
        hint = f"did you mean `{suggestion}`?" if suggestion else f"see `keepalive-ctl config keyword {name}`"
        raise EditError(f"`{name}` is not a keyword of {grammar.title}: {hint}")
    return keyword


def top_scope(layout: Layout) -> Scope:
    return Scope(top_grammar(), parent=None, main=[layout.main], side=[layout.side])


@dataclass(slots=True)
class ServiceBlock:
    """A virtual server in the files.

    `vs` has only the fields that name the service. `protocol` is None if no line sets it.
    """

    vs: VirtualServer
    head: Service
    protocol: Protocol | None
    scope: Scope
    index: ServerIndex

    @property
    def key(self) -> tuple[Service, Protocol]:
        return self.head, self.vs.protocol


@dataclass(slots=True)
class ServerBlock:
    """A real server in the files."""

    service: ServiceBlock
    endpoint: Endpoint
    scope: Scope


def _protocol(entry: Entry) -> Protocol | None:
    """Return the value of the last valid `protocol` line in a service's block, or None."""
    words = [(child.line.text(1) or "").upper() for child in entry.named("protocol")]
    return next((Protocol[word] for word in reversed(words) if word in Protocol.__members__), None)


def _service_entries(top: Entry) -> Iterator[tuple[Entry, Service]]:
    """Yield each `virtual_server` block with its parsed head, unless that is invalid."""
    for entry in top.named("virtual_server"):
        head = value_of(ServiceHead(), entry)
        if isinstance(head, Service):
            yield entry, head


class _ServiceParts(NamedTuple):
    head: Service
    protocol: Protocol | None
    scope: Scope


def all_services(layout: Layout) -> list[ServiceBlock]:
    """Return the services of both files, in the way that `config.side_file` combines them.

    A side block extends each main block with the same head, or only the one with its `protocol` if it has
    that line. A side block that extends none is a service of its own.
    """
    if None not in layout.service_cache:
        layout.service_cache[None] = _read_services(layout)
    services: list[ServiceBlock] = layout.service_cache[None]
    return services


def _read_services(layout: Layout) -> list[ServiceBlock]:
    top = top_scope(layout)
    grammar = inner_grammar(top_grammar(), "virtual_server")
    blocks = [
        _ServiceParts(head, _protocol(entry), Scope(grammar, top, main=[entry], side=[]))
        for entry, head in _service_entries(layout.main)
    ]
    by_head: dict[Service, list[_ServiceParts]] = {}
    for block in blocks:
        by_head.setdefault(block.head, []).append(block)
    for entry, head in _service_entries(layout.side):
        protocol = _protocol(entry)
        extended = [block.scope for block in by_head.get(head, ()) if protocol in (None, block.protocol)]
        for scope in extended:
            scope.side.append(entry)
        if not extended:
            scope = Scope(grammar, top, main=[], side=[entry])
            blocks.append(_ServiceParts(head, protocol, scope))
    # Several services can use one group. Their names in the API differ by their index among those.
    group_uses: Counter[str | None] = Counter()
    services = []
    for head, protocol, scope in blocks:
        services.append(_service_block(head, protocol, scope, group_uses[head.group], layout.servers))
        group_uses[head.group] += 1
    return services


def _service_block(
    head: Service, protocol: Protocol | None, scope: Scope, group_index: int, index: ServerIndex
) -> ServiceBlock:
    names = []
    for entry in (*scope.main, *scope.side):
        names += [child.line.text(1) for child in entry.named("name")]
    vs = VirtualServer(
        endpoint=head.endpoint,
        fwmark=head.fwmark,
        group=head.group,
        group_index=group_index,
        # UDP is the parser's default.
        protocol=protocol or Protocol.UDP,
        family=_family(scope),
        name=names[-1] if names else None,
    )
    scope.side_head = f"virtual_server {ServiceHead().write(head)}"
    if protocol is not None and head.fwmark is None:
        scope.side_lines = (NewLine(f"protocol {protocol.name}"),)
    return ServiceBlock(vs, head, protocol, scope, index)


def _family(scope: Scope) -> Family:
    """Return the address family from `ip_family` or the first real server.

    Only a service with a firewall mark needs it, to be selected by a name such as `FWM 1 IPv6`.
    """
    for entry in scope.first.named("ip_family"):
        return Family.INET6 if entry.line.text(1) == "inet6" else Family.INET
    for entry in scope.first.children:
        if entry.keyword in SERVER_KEYWORDS:
            return Family.INET6 if ":" in (entry.line.text(1) or "") else Family.INET
    return Family.INET


def prepare_for_edit(
    layout: Layout, services: Sequence[ServiceBlock], chosen: list[ServiceBlock]
) -> list[ServiceBlock]:
    """Return copies of the `chosen` services that are prepared for an edit.

    This checks their braces, and moves side entries that also extend another service to `shared`.
    """
    ids = set(map(id, chosen))
    used_by_others: set[Entry] = set()
    if any(service.scope.side for service in chosen):
        used_by_others = {entry for other in services if id(other) not in ids for entry in other.scope.side}
    prepared = []
    for service in chosen:
        scope = service.scope
        for entry in (*scope.main, *scope.side):
            layout.require_braces(entry, top_grammar())
        shared = [entry for entry in scope.side if entry in used_by_others]
        own = [entry for entry in scope.side if entry not in used_by_others]
        prepared.append(replace(service, scope=replace(scope, side=own, shared=shared)))
    return prepared


def select_services(layout: Layout, name: str | None, *, server: str | None = None) -> list[ServiceBlock]:
    """Return the services that `name` selects; without it, those that have the real server `server`."""
    services = all_services(layout)
    if name is None:
        assert server is not None
        blocks = layout.servers.at(parse_name(server).address).keys()
        candidates = [
            each
            for each in services
            if not (blocks.isdisjoint(each.scope.main) and blocks.isdisjoint(each.scope.side))
        ]
        return prepare_for_edit(
            layout, services, [each for each in candidates if find_servers([each], server)]
        )
    if name not in layout.service_cache:
        layout.service_cache[name] = [service for service in services if is_service(service.vs, name)]
    chosen = layout.service_cache[name]
    if not chosen:
        refuse_group_member(layout, name)
        known = [service.vs.name or str(service.vs.endpoint or vs_name(service.vs)) for service in services]
        suggestion = nearest(name, known)
        hint = (
            f"did you mean `{suggestion}`?"
            if suggestion
            else "`keepalive-ctl config check` shows lines that are lost"
        )
        raise UnknownTarget(f"{layout.main.file} has no virtual server `{name}`: {hint}")
    return prepare_for_edit(layout, services, chosen)


def refuse_group_member(layout: Layout, name: str) -> None:
    """Raise EditError if `name` is one address of a virtual server group.

    The group's service has one block for all members, so an edit would change the other members too.
    """
    for service in all_services(layout):
        # Only with a configuration does `is_service` also compare the members of the group.
        if service.head.group is not None and is_service(service.vs, name, layout.config):
            group = f"group {service.head.group}"
            raise EditError(
                f"{layout.position(service.scope.first.line.span)}: {name} is a member of `{group}`: "
                f"name `{group}` to edit the service of all members, or edit the group by hand"
            )


def require_server_name(name: str) -> None:
    wanted = parse_name(name)
    if wanted.address is None or not 0 <= (wanted.port or 0) <= 0xFFFF or "%" in name:  # %: an IPv6 zone
        raise EditError(f"`{name}` is no real server: write ADDRESS, ADDRESS:PORT or [IPV6]:PORT")


def servers_in(
    entries: Iterable[Entry], service: ServiceBlock, name: str
) -> Iterator[tuple[Entry, Endpoint]]:
    """Yield the real servers of these blocks that `name` selects. The default port is the service's."""
    by_block = service.index.at(parse_name(name).address)
    for block in entries:
        for entry in by_block.get(block, ()):
            endpoint = endpoint_of(entry, service)
            is_named_directly = is_server(service.vs, endpoint, name)
            if is_named_directly or _is_named_by_service_port(entry, endpoint, service, name):
                yield entry, endpoint


def endpoint_of(server: Entry, service: ServiceBlock) -> Endpoint:
    """Return the address and port of a server of the index. The default port is the service's."""
    endpoint = service.index.endpoints[server]
    if endpoint.port == 0 and service.head.endpoint is not None:
        return Endpoint(endpoint.address, service.head.endpoint.port)
    return endpoint


def _is_named_by_service_port(entry: Entry, written: Endpoint, service: ServiceBlock, name: str) -> bool:
    """Tell whether `name` selects a DR or TUN server by the port of its service.

    These methods cannot change the port, so the API shows such a server with that port. In a DR service on
    port 80, `real_server 10.0.0.1 8080` is therefore also selected by 10.0.0.1:80.

    The method is the server's own, or else the last one above it, or else the last one of its service.
    """
    virtual = service.head.endpoint
    if virtual is None or not is_server(service.vs, Endpoint(written.address, virtual.port), name):
        return False
    assert entry.parent is not None
    above = takewhile(lambda sibling: sibling is not entry, entry.parent.children)
    methods = (
        entry.named("lvs_method")
        or [sibling for sibling in above if sibling.keyword in METHOD_KEYWORDS]
        or service.scope.first.named(*METHOD_KEYWORDS)
    )
    return bool(methods) and methods[-1].line.text(1) in ("DR", "TUN")


def find_servers(services: Iterable[ServiceBlock], name: str) -> list[ServerBlock]:
    """Return the real servers that `name` selects in these services, each with its parts in both files."""
    servers: list[ServerBlock] = []
    for service in services:
        outer = service.scope
        grammar = inner_grammar(outer.grammar, "real_server")
        scopes: dict[Endpoint, Scope] = {}
        for part in ("main", "side", "shared"):
            for entry, endpoint in servers_in(getattr(outer, part), service, name):
                scope = scopes.setdefault(endpoint, Scope(grammar, outer, main=[], side=[]))
                getattr(scope, part).append(entry)
        for endpoint, scope in scopes.items():
            # The side file cannot extend a `backup_real_server`.
            if scope.main and scope.main[0].keyword == "real_server":
                scope.side_head = f"real_server {ServerHead().write(endpoint)}"
            if scope.main or scope.side:
                servers.append(ServerBlock(service, endpoint, scope))
    return servers


def select_servers(layout: Layout, service: str | None, server: str) -> list[ServerBlock]:
    """Return the real servers that `server` selects, in `service` or in all.

    Raises UnknownTarget for none.
    """
    require_server_name(server)
    servers = find_servers(select_services(layout, service, server=server), server)
    if not servers:
        within = "" if service is None else f" in `{service}`"
        raise UnknownTarget(f"{layout.main.file} has no real server {server}{within}")
    return servers


def select_scopes(layout: Layout, service: str | None, server: str | None) -> list[Scope]:
    """Return the blocks in which a path begins: those of the server, of the service, or the top level."""
    if server is not None:
        return [block.scope for block in select_servers(layout, service, server)]
    if service is not None:
        return [block.scope for block in select_services(layout, service)]
    return [top_scope(layout)]
