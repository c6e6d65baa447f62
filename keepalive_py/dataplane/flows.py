"""Counts and deletes the connections of the services in conntrack. The functions block.

A conntrack entry does not name its service. From its addresses and ports, the index `Owners` finds service
and real server in a `Table`, which has the services by key, each with its `destinations`:

    entry    TCP from 198.51.100.7:40000 to 192.0.2.10:80, translated to 10.0.0.11:8080
    Path     the same without the client; many entries share it, so it is looked up only once
    Member   (the key of the service TCP 192.0.2.10:80, the endpoint 10.0.0.11:8080)
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from keepalive_py.kernel.codecs import conntrack, conntrack_changes
from keepalive_py.kernel.codecs.netlink import HEADER, NETFILTER, NLMSG_ERROR
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.net import Protocol
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.sessions import kernel as sessions
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.owners import Member, Owners, Path, is_translated, path_of, persistent_in
from keepalive_py.system.pacing import FOLLOW_UP, Pace

MAX_REQUESTS: Final = 500  # of one send
LOOKUPS_AT_ONCE: Final = 64  # their answers must fit into the queue of the socket
SAMPLE_SIZE: Final = 10_000  # entries
# A count is cached if it takes more processor seconds than this. A *scan* reads all entries, for an exact
# result. A *sample* reads SAMPLE_SIZE of them, for an estimate.
QUICK_SCAN: Final = 0.1
QUICK_SAMPLE: Final = 0.03
# The share of one processor that slower counts may use.
SCAN_SHARE: Final = 0.05
SAMPLE_SHARE: Final = 0.01

Attempt = tuple[bytes, int, bytes, int]  # a client's address and port, and those to which it connects


def _is_in_table(table: Table, member: Member) -> bool:
    key, server = member
    return key in table and server in table[key].destinations


def as_in(table: Table, member: Member) -> Member:
    """Return an equal member that consists of the table's own objects.

    The caller keeps the result, and separate copies would take 400 bytes for each member.
    """
    key, server = member
    entry = table[key]
    return entry.service.key, entry.destinations[server].endpoint


def count(table: Table, sample_size: int = 0) -> Counter[tuple[Member, bool]]:
    """Count the connections of each member, by whether they are active.

    As in IPVS, a UDP flow never counts as active. With a `sample_size`, only so many entries are read, and
    the counts are estimates if conntrack has more.
    """
    connections: Iterable[Session]
    if sample_size:
        connections, scale = sessions.sample(sample_size)
    else:
        connections = sessions.tracked()
        scale = 1.0
    paths = Counter((path_of(session), session.state) for session in connections)
    owners = Owners.of_table(table)
    counts = Counter[tuple[Member, bool]]()
    for (path, state), number in paths.items():
        if members := owners.members(path):
            is_active = state == "ESTABLISHED"
            # Services by firewall mark can share a server. The first of them then gets the connections.
            counts[as_in(table, members[0]), is_active] += round(number * scale)
    return counts


class ConnectionCounts:
    """A cache of the result of `count`.

    `Pace` decides how long a result is used: a scan that takes 0.5 s, with a share of 0.05, for 10 s or more.
    With `is_exact=False` it counts a sample, which takes the same time for any number of connections.
    """

    def __init__(self, *, is_exact: bool = True) -> None:
        self._sample_size = 0 if is_exact else SAMPLE_SIZE
        self._counts = Counter[tuple[Member, bool]]()
        self._negligible_cost = QUICK_SCAN if is_exact else QUICK_SAMPLE
        self._pace = Pace(FOLLOW_UP, share=SCAN_SHARE if is_exact else SAMPLE_SHARE, interval=0)
        self._table: Table = {}

    def update(self, table: Table) -> None:
        """Count again if that is due, or if the table has changed: with a count from before the change, a
        drain would end too early."""
        if not self._pace.is_due and table == self._table:
            return
        began = time.thread_time()
        self._counts = count(table, self._sample_size)
        self._table = table
        cost = time.thread_time() - began
        self._pace.after(cost if cost > self._negligible_cost else 0.0)  # sets when `is_due` is true again

    def of(self, member: Member) -> tuple[int, int]:
        """Return the active and the inactive connections."""
        return self._counts[member, True], self._counts[member, False]


def delete_stale(table: Table, removed: Collection[Member], added: Collection[ServiceKey]) -> None:
    """Delete the conntrack entries that a change of the table has made stale.

    - The connections of the `removed` servers, unless a server is in `table` again.
    - The UDP flows that began before their service was `added`. Their entries have no translation, and would
      keep bypassing the service for as long as they have packets. Callers put only UDP services in `added`.
    """
    owners = _owners_including(table, removed, added)
    # A quick filter for `flow.server`. In an entry without translation, that field is the virtual address.
    affected_addresses = {server.address.packed for _, server in removed}
    affected_addresses |= {key.endpoint.address.packed for key in added if key.endpoint}

    def is_stale(path: Path) -> bool:
        if not is_translated(path):
            return any(key in added for key in owners.by_address(path))
        members = owners.members(path)
        return bool(members) and not any(_is_in_table(table, member) for member in members)

    is_stale_by_path: dict[Path, bool] = {}
    stale: list[conntrack.Flow] = []
    for view in sessions.entries(only_translated=not added):
        flow = conntrack.decode(view, start=0, untranslated=True)
        if flow is None or flow.server not in affected_addresses:
            continue
        path = path_of(flow)
        if path not in is_stale_by_path:
            is_stale_by_path[path] = is_stale(path)
        if is_stale_by_path[path]:
            stale.append(flow)
    delete(stale)


def _owners_including(table: Table, removed: Collection[Member], added: Collection[ServiceKey]) -> Owners:
    """Return an index of the table that also has the removed servers and the added services."""
    servers = {key: set(entry.destinations) for key, entry in table.items()}
    for key, server in removed:
        servers.setdefault(key, set()).add(server)
    for key in added:
        servers.setdefault(key, set())
    return Owners(servers, persistent_in(table))


def find_unanswered(
    servers: Collection[tuple[bytes, int]], spared: Collection[ServiceKey], *, in_ipvs: bool = True
) -> list[conntrack.Flow]:
    """Return the connections whose SYN these servers have not answered, except those of `spared` services.

    The servers are given by address and port. With the nftables dataplane, the kernel is asked only for
    translated entries, which leaves out the many unanswered checks and probes. That filter cannot be used
    `in_ipvs`, because IPVS does not mark its connections as translated.
    """
    spared_services = Owners(dict.fromkeys(spared, ()))  # `by_address` needs no servers
    entries = sessions.entries(only_translated=not in_ipvs, only_unanswered=True)
    return [flow for flow in _unanswered(entries, servers) if not spared_services.by_address(flow)]


def find_unanswered_among(
    attempts: Iterable[Attempt], servers: Collection[tuple[bytes, int]]
) -> list[conntrack.Flow]:
    """Like `find_unanswered`, but look only at these connections."""
    return list(_unanswered(_look_up(attempts), servers))


def without_entry(attempts: Collection[Attempt]) -> set[Attempt]:
    """Return those of the connections that conntrack does not have."""
    found = (conntrack.decode(entry, start=0, untranslated=True) for entry in _look_up(attempts))
    return set(attempts) - {
        (flow.client, flow.client_port, flow.virtual, flow.virtual_port) for flow in found if flow is not None
    }


def _unanswered(
    entries: Iterable[memoryview], servers: Collection[tuple[bytes, int]]
) -> Iterator[conntrack.Flow]:
    for entry in entries:
        flow = conntrack.decode(entry, start=0)
        if flow is None or (flow.server, flow.server_port) not in servers:
            continue
        state, _ = conntrack.decode_state(entry, 0, len(entry), flow.protocol)
        if state == "SYN_SENT":
            yield flow


def _look_up(attempts: Iterable[Attempt]) -> Iterator[memoryview]:
    """Yield the entries of those connections that conntrack has."""
    by_size: dict[int, list[bytes]] = defaultdict(list)
    for attempt in attempts:
        address_size = len(attempt[0])  # 4 for IPv4, 16 for IPv6
        by_size[address_size].append(conntrack_changes.FIVE_TUPLES[address_size].pack(Protocol.TCP, *attempt))
    with NetlinkSocket(NETLINK_NETFILTER) as channel:
        for address_size, tuples in by_size.items():
            for start in range(0, len(tuples), LOOKUPS_AT_ONCE):
                part = tuples[start : start + LOOKUPS_AT_ONCE]
                first_sequence = channel.reserve(len(part))  # a sequence number for each request
                channel.send(conntrack_changes.find(b"".join(part), address_size, first_sequence))
                for answer in channel.read_batch(2 * LOOKUPS_AT_ONCE):
                    message_type = HEADER.unpack_from(answer)[1]
                    if message_type != NLMSG_ERROR:
                        yield memoryview(answer)[HEADER.size + NETFILTER.size :]


def delete(flows: Iterable[conntrack.Flow]) -> None:
    """Delete these entries of conntrack."""
    _delete((flow.protocol, flow.client, flow.client_port, flow.virtual, flow.virtual_port) for flow in flows)


def delete_unless_moved(flows: Iterable[conntrack.Flow]) -> None:
    """Delete these entries, but spare a client that has got another server since they were read.

    The entry of an unanswered SYN can expire at any moment, and the repeated SYN then creates another with
    the same client and virtual address. So the entries are named by the direction of the server's answers.
    With FULLNAT, another client of the same server may have got the expired entry's port meanwhile. That is
    far rarer, and that client waits for a failing server too.
    """
    _delete((flow.protocol, flow.server, flow.server_port, flow.local, flow.local_port) for flow in flows)


def _delete(five_tuples: Iterable[tuple[int, bytes, int, bytes, int]]) -> None:
    """Delete the entries that have these protocols, sources and destinations in either direction."""
    # One call of the encoder takes tuples of only one address size and protocol.
    groups: dict[tuple[int, int], list[bytes]] = defaultdict(list)
    for five_tuple in five_tuples:
        protocol, source = five_tuple[:2]
        groups[len(source), protocol].append(conntrack_changes.FIVE_TUPLES[len(source)].pack(*five_tuple))
    with NetlinkSocket(NETLINK_NETFILTER) as channel:
        for (address_size, _), tuples in groups.items():
            for start in range(0, len(tuples), MAX_REQUESTS):
                part = tuples[start : start + MAX_REQUESTS]
                first_sequence = channel.reserve(len(part))
                channel.send(conntrack_changes.delete(b"".join(part), address_size, first_sequence))
                channel.drain()  # the errors of connections that have ended meanwhile
