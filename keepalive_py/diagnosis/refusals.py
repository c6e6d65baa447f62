"""Find servers that refuse their clients, without adding a firewall rule or sending a packet.

A server first becomes a suspect, from the sample of the kernel's connections:

- IPVS shows a refused connection as closed. That proves nothing yet: a later reset looks the same.
- conntrack deletes a refused connection. So the nftables dataplane has counted new connections for the
  server, and the sample has none of them.

The server's packet counters then confirm the suspicion: a refused connection has one packet in each
direction, the SYN and the reset.

The diagnosis component calls `Refusals`. A `Member` is one real server of one service: the service's key and
the server's endpoint. The `HalfOpenTracker` sums up the sample in two sets of (virtual address, port, server
address, port): `reset` for the new connections that are closed, and `progressing` for the other new ones.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.dataplane.flows import as_in
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.diagnosis.half_open import HalfOpenTracker
from keepalive_py.kernel.codecs.nft_frame import Kind, decode_endpoint, kind_of
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.net import IPVS, Endpoint, Protocol
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity, server_place
from keepalive_py.sessions.kernel import has_kernel_fullnat
from keepalive_py.sessions.owners import Member, Owners, Path

MIN_CONNECTIONS: Final = 2  # new connections that a comparison of counters needs
IDLE_TIME: Final = 15.0  # s without that many connections after which a server is no longer watched
# The size of a reset, by IP version. A SYN-ACK is at least 4 bytes longer, because it has TCP options.
RESET_BYTES: Final = {4: 40, 6: 60}


class _Reading(NamedTuple):
    time: float
    counters: Counters


class Refusals:
    """The servers that are suspected of refusing clients, and those that are confirmed to.

    `find_suspects` adds servers to `watched`, and `compare` tests them by their counters.
    """

    def __init__(self, dataplane: str) -> None:
        self._dataplane = dataplane
        # For `_nftables_suspects`: the table's services, their kinds, and the last values of the nftables
        # counters.
        self._keys: list[ServiceKey] = []
        self._kinds: set[Kind] = set()
        self._connection_counts: dict[tuple[str, bytes], int] = {}
        # The suspects, each with its last reading; None before the first.
        self.watched: dict[Member, _Reading | None] = {}
        # The confirmed servers, each with the number of connections in the last comparison.
        self._refused: dict[Member, int] = {}

    def find_suspects(
        self, table: Table, tracker: HalfOpenTracker, is_ours: Callable[[ServiceKey], bool]
    ) -> None:
        """Add the new suspects to `watched`, and drop the servers that no longer get clients.

        `is_ours` tells the daemon's services from those that other programs have put into the table.
        Blocks, and must run in the network namespace of the table. Raises KeepaliveError, OSError.
        """
        new = (
            _ipvs_suspects(table, tracker)
            if self._dataplane == IPVS
            else self._nftables_suspects(table, tracker)
        )
        members = [
            (key, server)
            for key, server in (*self.watched, *new)
            if is_ours(key) and _gets_clients(table, (key, server))
        ]
        # `as_in` returns an equal member that shares the table's objects, to save memory.
        self.watched = {as_in(table, member): self.watched.get(member) for member in members}
        self._refused = {member: count for member, count in self._refused.items() if member in self.watched}

    def compare(self, counters: Mapping[ServiceKey, ServiceCounters], now: float) -> None:
        """Confirm or clear each suspect, by how its counters have grown since the last comparison."""
        for member, earlier in list(self.watched.items()):
            key, server = member
            after = counters[key].destinations.get(server) if key in counters else None
            if after is None:
                continue
            if earlier is None:  # the first reading is only the base for the next
                self.watched[member] = _Reading(now, after)
                continue
            since, before = earlier
            count = after.connections - before.connections
            if count >= MIN_CONNECTIONS and _are_refusals(before, after, server):
                self.watched[member] = _Reading(now, after)
                self._refused[member] = count
            elif count >= MIN_CONNECTIONS or now - since > IDLE_TIME:
                del self.watched[member]
                self._refused.pop(member, None)

    def problems(self) -> Iterator[Problem]:
        # On a kernel with the FULLNAT patches, `redispatch` cannot move a refused client to another server.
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

    def _nftables_suspects(self, table: Table, tracker: HalfOpenTracker) -> Iterator[Member]:
        """Yield the servers whose nftables counter has grown, but that have no new sampled connection.

        The dataplane has one set of counters for each `Kind` of service, such as TCP over IPv4. The key of a
        counter is:

            service (`kind.key_length` bytes), server's address, perhaps its port (padded to 4 bytes)
        """
        before = self._connection_counts
        self._connection_counts = {}
        sampled = tracker.progressing | tracker.reset
        # Encoded as in the keys of the counters: with a padded port, and without one.
        sampled_servers = {server + port.to_bytes(2) + bytes(2) for _, _, server, port in sampled}
        sampled_servers |= {server for _, _, server, _ in sampled}
        keys = list(table)
        if keys != self._keys:
            self._keys = keys
            # Only TCP services count. The counter of a firewall mark may include UDP, so it is skipped.
            self._kinds = {kind_of(key) for key in keys if key.protocol is Protocol.TCP}
        with contextlib.closing(NamedTable(SERVICES_TABLE)) as kernel:
            for kind in self._kinds:
                for counter_key, (count, _) in kernel.counters(kind.connections).items():
                    self._connection_counts[kind.name, counter_key] = count
                    has_grown = count > before.get((kind.name, counter_key), 0)
                    if has_grown and counter_key[kind.key_length :] not in sampled_servers:
                        yield from _members_of_counter(table, kind, counter_key)


def _members_of_counter(table: Table, kind: Kind, counter_key: bytes) -> list[Member]:
    """Decode the key of a counter: the service, the server's address, and perhaps its padded port."""
    key = kind.decode(counter_key[: kind.key_length])
    server = decode_endpoint(counter_key[kind.key_length :], kind.family)
    if server.port or key not in table:
        return [(key, server)]
    # A counter without a port stands for all servers of the service at that address.
    return [(key, endpoint) for endpoint in table[key].destinations if endpoint.address == server.address]


def _ipvs_suspects(table: Table, tracker: HalfOpenTracker) -> Iterator[Member]:
    """Yield the servers whose new connections in IPVS are all closed."""
    if targets := tracker.reset - tracker.progressing:
        owners = Owners.of_table(table)
        for target in targets:
            yield from owners.members(Path(Protocol.TCP, *target))


def _gets_clients(table: Table, member: Member) -> bool:
    """Return whether the table has the server with a port, a weight, and NAT or FULLNAT (TRANSLATED).

    With other methods the server's answers bypass this node, so its resets are not counted.
    """
    key, server = member
    if key not in table or not server.port or not table[key].is_serving(server):
        return False
    return table[key].destinations[server].forwarding in TRANSLATED


def _are_refusals(before: Counters, after: Counters, server: Endpoint) -> bool:
    """Return whether most new connections had one packet in each direction, and a bare reset as answer."""
    count = after.connections - before.connections
    answers = after.packets_out - before.packets_out
    is_bare = after.bytes_out - before.bytes_out < answers * (RESET_BYTES[server.address.version] + 4)
    # This is 0 if this node's firewall has reset the connections, which is not the server's fault.
    sent = after.packets_in - before.packets_in
    are_most_answered = answers > count / 2
    has_one_packet_each = count / 2 < sent < 1.5 * count
    return is_bare and are_most_answered and has_one_packet_each
