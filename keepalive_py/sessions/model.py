"""Sessions as values, with filters, sort keys and counts."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from ipaddress import ip_address
from operator import itemgetter
from typing import Final, NamedTuple

from keepalive_py.net import Protocol, parse_port, unmapped

NAMES: Final = {int(protocol): protocol.name for protocol in Protocol}


class Session(NamedTuple):
    """A connection. Addresses are packed bytes (4 or 16); `local` is empty without a local address (NAT, DR,
    TUN). `timeout` is in seconds."""

    protocol: int
    client: bytes
    client_port: int
    virtual: bytes
    virtual_port: int
    local: bytes
    local_port: int
    server: bytes
    server_port: int
    state: str
    timeout: int


End = tuple[bytes, int]  # a packed address, b"" for any; a port, 0 for any


def parse_end(text: str) -> End:
    """Parse `ADDRESS`, `ADDRESS:PORT`, `[V6]:PORT` or `:PORT`. Raises ValueError."""
    if text.startswith(":") and text[1:].isdigit():
        return b"", parse_port(text[1:])
    address = text
    port = ""
    if text.startswith("["):
        address, closed, port = text[1:].partition("]")
        if not closed:
            raise ValueError(f"{text} has no `]`")
        port = port.removeprefix(":")
    elif text.count(":") == 1:
        address, _, port = text.partition(":")
    return unmapped(ip_address(address)).packed, parse_port(port) if port else 0


@lru_cache(maxsize=1 << 14)
def show_address(address: bytes) -> str:
    return str(ip_address(address)) if address else "-"


def show_end(address: bytes, port: int) -> str:
    if len(address) == 4:
        return f"{show_address(address)}:{port}"
    return f"[{show_address(address)}]:{port}" if address else "-"


class ServiceRange(NamedTuple):
    """Selects the sessions of the packed virtual addresses from `first` to `last`. Port 0 is any port."""

    protocol: int | None
    first: bytes
    last: bytes
    port: int

    def has(self, session: Session) -> bool:
        return (
            self.protocol in (None, session.protocol)
            and self.port in (0, session.virtual_port)
            and len(session.virtual) == len(self.first)
            and self.first <= session.virtual <= self.last
        )


class Filter(NamedTuple):
    """The conditions for a session; None matches everything."""

    client: End | None = None
    service: End | None = None
    local: End | None = None
    server: End | None = None
    protocol: int | None = None
    state: str | None = None
    ranges: tuple[ServiceRange, ...] | None = None

    def select(self, sessions: Iterable[Session]) -> Iterator[Session]:
        for test in self._tests():
            sessions = filter(test, sessions)
        return iter(sessions)

    def _tests(self) -> list[Callable[[Session], bool]]:
        tests: list[Callable[[Session], bool]] = []
        wanted_ends = {
            "client": self.client,
            "virtual": self.service,
            "local": self.local,
            "server": self.server,
        }
        for name, end in wanted_ends.items():
            if end is not None:
                tests.append(_matches(Session._fields.index(name), end))
        if self.protocol is not None:
            tests.append(lambda session, wanted=self.protocol: session.protocol == wanted)  # type: ignore[misc]
        if self.state is not None:
            tests.append(lambda session, wanted=self.state: session.state == wanted)  # type: ignore[misc]
        ranges = self.ranges
        if ranges is not None:
            tests.append(lambda session: any(addresses.has(session) for addresses in ranges))
        return tests


def _matches(field: int, end: End) -> Callable[[Session], bool]:
    """Return a test of the address at the index `field` of a Session, and of the port that follows it."""
    address, port = end

    def test(session: Session) -> bool:
        return (not address or session[field] == address) and (not port or session[field + 1] == port)

    return test


def _service(session: Session) -> str:
    return f"{NAMES[session.protocol]} {show_end(session.virtual, session.virtual_port)}"


def _getter(*names: str) -> Callable[[Session], object]:
    """Return a function that reads these fields of a Session, by their indexes."""
    return itemgetter(*map(Session._fields.index, names))


# The fields of a Session that are compared, in this order.
SORTS: dict[str, Callable[[Session], object]] = {
    "client": _getter("client", "client_port"),
    "service": _getter("protocol", "virtual", "virtual_port"),
    "local": _getter("local", "local_port"),
    "server": _getter("server", "server_port"),
    "state": _getter("state"),
    "timeout": _getter("timeout"),
}


class Grouping(NamedTuple):
    """A way to count sessions. Formatting is slow, so `count` calls `label` only once for each group."""

    key: Callable[[Session], object]
    label: Callable[[Session], str]


COUNTS: dict[str, Grouping] = {
    "service": Grouping(SORTS["service"], _service),
    "server": Grouping(SORTS["server"], lambda session: show_end(session.server, session.server_port)),
    "local": Grouping(_getter("local"), lambda session: show_address(session.local)),
    "client": Grouping(_getter("client"), lambda session: show_address(session.client)),
    "state": Grouping(SORTS["state"], lambda session: session.state),
}


def count(sessions: Iterable[Session], by: str) -> list[tuple[str, int]]:
    """Return the values of `by`, a key of COUNTS, with their number of sessions, the largest first."""
    key, show = COUNTS[by]
    counted = Counter[object]()
    example: dict[object, Session] = {}
    for session in sessions:
        what = key(session)
        counted[what] += 1
        example.setdefault(what, session)
    return [(show(example[what]), number) for what, number in counted.most_common()]


def as_json(session: Session) -> str:
    """Encode a session. Formatting the text is faster than json.dumps; only the state may need quoting."""
    client = show_end(session.client, session.client_port)
    service = show_end(session.virtual, session.virtual_port)
    local = f'"{show_end(session.local, session.local_port)}"' if session.local else "null"
    server = show_end(session.server, session.server_port)
    return (
        f'{{"protocol": "{NAMES[session.protocol].lower()}", "client": "{client}", "service": "{service}",'
        f' "local": {local}, "server": "{server}", "state": {_quoted(session.state)},'
        f' "timeout": {session.timeout}}}'
    )


_quoted = lru_cache(maxsize=64)(json.dumps)
