"""Find servers that refuse their clients, from the sample of connections, without a rule or a packet.

IPVS shows a refused connection as closed, like one that was reset later. conntrack deletes it, so that only
the counter of the nftables dataplane remains. Either is a suspicion. The server's counters confirm it: a
refused connection has one packet in each direction.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from keepalive_py.dataplane.flows import as_in
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.diagnosis.half_open import HalfOpenTracker
from keepalive_py.kernel.codecs.nft_frame import Kind, decode_endpoint, kind_of
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.net import IPVS, Endpoint, Protocol
from keepalive_py.plan.desired import OWN_PORT
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity, server_place
from keepalive_py.sessions.kernel import has_kernel_fullnat
from keepalive_py.sessions.owners import Member, Owners, Path

MIN_CONNECTIONS: Final = 2  # of one comparison
IDLE_TIME: Final = 15.0  # s without them after which a server is no longer watched
RESET_BYTES: Final = {4: 40, 6: 60}  # a SYN-ACK has options


class Refusals:
    """The servers that are suspected of refusing clients, and those that are confirmed to.

    `find_suspects` adds servers to `watched`, and `compare` tests them by their counters.
    """

    def __init__(self, dataplane: str) -> None:
        self._dataplane = dataplane
        self._keys: list[ServiceKey] = []
        self._kinds: set[Kind] = set()  # of these services
        self._counted: dict[tuple[str, bytes], int] = {}
        self.watched: dict[Member, tuple[float, Counters] | None] = {}  # with the time of these counters
        self._refused: dict[Member, int] = {}

    def find_suspects(
        self, table: Table, tracker: HalfOpenTracker, is_ours: Callable[[ServiceKey], bool]
    ) -> None:
        """It blocks, in the namespace of the table. Raises KeepaliveError, OSError."""
        new = _closed(table, tracker) if self._dataplane == IPVS else self._vanished(table, tracker)
        members = [
            (key, server)
            for key, server in (*self.watched, *new)
            if is_ours(key) and _serves(table, (key, server))
        ]
        self.watched = {as_in(table, member): self.watched.get(member) for member in members}
        self._refused = {member: count for member, count in self._refused.items() if member in self.watched}

    def compare(self, counters: Mapping[ServiceKey, ServiceCounters], now: float) -> None:
        for member, earlier in list(self.watched.items()):
            key, server = member
            after = counters[key].destinations.get(server) if key in counters else None
            if after is None:
                continue
            if earlier is None:  # the first reading is only the base for the next
                self.watched[member] = (now, after)
                continue
            since, before = earlier
            count = after.connections - before.connections
            if count >= MIN_CONNECTIONS and _are_refusals(before, after, server):
                self.watched[member] = (now, after)
                self._refused[member] = count
            elif count >= MIN_CONNECTIONS or now - since > IDLE_TIME:
                del self.watched[member]
                self._refused.pop(member, None)

    def problems(self) -> Iterator[Problem]:
        keyword = "observe_clients" if self._refused and has_kernel_fullnat() else "redispatch"
        for (key, server), count in self._refused.items():
            yield Problem(
                "server_refuses",
                "the server refuses its clients, and is still in the pool",
                server_place(str(server), str(key)),
                f"its last {count} handshakes were reset",
                f"start its service, check the port that clients use, or set `{keyword}`",
                Severity.CRITICAL,
            )

    def _vanished(self, table: Table, tracker: HalfOpenTracker) -> Iterator[Member]:
        """Yield the servers with new connections of which the sample has none."""
        before = self._counted
        self._counted = {}
        present = tracker.progressing | tracker.reset
        # Encoded as in the keys of the counters: with a padded port, and without one.
        seen = {server + port.to_bytes(2) + bytes(2) for _, _, server, port in present}
        seen |= {server for _, _, server, _ in present}
        keys = list(table)
        if keys != self._keys:
            self._keys = keys
            # The counter of a firewall mark may be that of UDP.
            self._kinds = {kind_of(key) for key in keys if key.protocol is Protocol.TCP}
        with contextlib.closing(NamedTable(SERVICES_TABLE)) as kernel:
            for kind in self._kinds:
                for raw, (count, _) in kernel.counters(kind.connections).items():
                    self._counted[kind.name, raw] = count
                    if count > before.get((kind.name, raw), 0) and raw[kind.key_length :] not in seen:
                        key = kind.decode(raw[: kind.key_length])
                        server = decode_endpoint(raw[kind.key_length :], kind.family)
                        own = [server] if server.port or key not in table else table[key].destinations
                        yield from (
                            (key, candidate) for candidate in own if candidate.address == server.address
                        )


def _closed(table: Table, tracker: HalfOpenTracker) -> Iterator[Member]:
    """Yield the servers whose new connections in IPVS are all closed."""
    if targets := tracker.reset - tracker.progressing:
        owners = Owners.of_table(table)
        for target in targets:
            yield from owners.members(Path(Protocol.TCP, *target))


def _serves(table: Table, member: Member) -> bool:
    key, server = member
    destination = table[key].destinations.get(server) if key in table and server.port else None
    return destination is not None and destination.weight > 0 and destination.forwarding in OWN_PORT


def _are_refusals(before: Counters, after: Counters, server: Endpoint) -> bool:
    """Return whether most new connections had one packet in each direction, and a bare reset as answer."""
    count = after.connections - before.connections
    answers = after.packets_out - before.packets_out
    is_bare = after.bytes_out - before.bytes_out < answers * (RESET_BYTES[server.address.version] + 4)
    sent = after.packets_in - before.packets_in  # none, if the firewall of this node has reset them
    return is_bare and answers > count / 2 and count / 2 < sent < 1.5 * count
