"""Two replicators with the connection tracking of the kernel, each in a namespace. A third member is dead."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import select
import socket
import time
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from unittest.mock import Mock

import pytest

from keepalive_py.config.blocks.session_replication import PORT
from keepalive_py.dataplane.session_rules import unknown_packets
from keepalive_py.kernel.codecs import conntrack_changes as changes
from keepalive_py.kernel.codecs.conntrack import TCP_STATES, Flow
from keepalive_py.kernel.codecs.conntrack_changes import (
    RECORDS,
    decode_flow,
    extract_client_tuples,
    extract_server_tuples,
)
from keepalive_py.kernel.heartbeat import Heartbeat
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import MARK_BIT
from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.sessions.kernel import tracked
from keepalive_py.sessions.replication import peer, replicator, rules, server, table, worker
from keepalive_py.sessions.replication.entry_rules import UNKNOWN
from keepalive_py.sessions.replication.journal import Journal
from keepalive_py.sessions.replication.messages import (
    MAX_RECORDS,
    Settings,
    Status,
    decode_records,
    join_records,
)
from keepalive_py.sessions.replication.pending import LINGER_TIME
from keepalive_py.sessions.replication.replicator import Replicator
from keepalive_py.sessions.replication.table import ConnectionTable
from keepalive_py.system import registry as conditions
from keepalive_py.system.tasks import cancel_and_wait
from keepalive_py.wire import probes
from keepalive_py.wire.tcp import ACK, FIN, RST, SYN

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

FIRST, SECOND, DEAD = MEMBERS = ("10.9.0.1", "10.9.0.2", "10.9.1.3")  # there is no route to the third
CLIENT, VIP, LOCAL, SERVER = map(socket.inet_aton, ("10.1.0.2", "192.0.2.10", "10.200.1.1", "10.3.0.2"))
TIMEOUT = 60.0  # s


def records(count: int, state: str = "ESTABLISHED", server_port: int = 80) -> bytes:
    flows = (
        Flow(Protocol.TCP, CLIENT, port, VIP, 80, LOCAL, port, SERVER, server_port)
        for port in range(1024, 1024 + count)
    )
    return b"".join(RECORDS[4].pack(*flow, TCP_STATES.index(state)) for flow in flows)


class Node:
    timestamp = time.monotonic() - 100

    def __init__(self, address: str, certificate: Path, key: Path) -> None:
        services = ((VIP, int(Protocol.TCP), 80),)
        self.settings = Settings(
            address, MEMBERS, PORT, str(certificate), str(key), "", services, (), (), 0.0, b""
        )
        self.namespace = Namespace(address)
        with contextlib.closing(NamedTable(rules.NAME, str(self.namespace.path))) as kernel:
            kernel.keep(rules.table(self.settings))
        self.namespace.sysctl("net.netfilter.nf_conntrack_tcp_be_liberal", 1)
        self.namespace.sysctl("net.netfilter.nf_conntrack_timestamp", 1)
        self.table = self.namespace.call(ConnectionTable)

    def start(self, journal=None) -> None:
        self.replicator = self.namespace.call(Replicator, self.settings, self.table, journal)
        self.namespace.run(self.replicator.start())

    def add(self, entries: bytes, timestamp=None) -> None:
        timestamps = [timestamp or self.timestamp] * len(decode_records(4, entries))
        self.namespace.call(self.table.create, 4, entries, timestamps)

    def entries(self):
        return self.namespace.run(anext(self.table.read_all()))

    def cause_events(self, entries: list[bytes]) -> None:
        """Create, update and delete entries as another program would."""
        with contextlib.closing(self.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as other:
            for size, body in join_records(entries):
                other.send(changes.create(body, size, 100, 1))
                other.send(changes.prolong(body, size, 100, 1))
            for size, body in join_records(extract_client_tuples(entries)):
                other.send(changes.delete(body, size, 1))

    def status(self) -> Status:
        return self.namespace.call(self.replicator.status)

    def count(self, event: str) -> int:
        return self.status().counters.get(event, 0)


Pair = tuple[Node, Node]


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    files = create_certificate(tmp_path)
    nodes = Node(FIRST, *files), Node(SECOND, *files)
    link(nodes[0].namespace, "peer", nodes[1].namespace, "peer")
    for node in nodes:
        node.namespace.ip(f"addr add {node.settings.own}/24 dev peer")
    yield nodes
    for node in nodes:
        if hasattr(node, "replicator"):
            node.namespace.run(node.replicator.close())
        node.namespace.close()
        node.table.close()


def connect(pair: Pair) -> None:
    for node in pair:
        node.start()
    eventually(lambda: all(node.status().is_copied for node in pair), within=TIMEOUT, what="copies")


def test_other_pools_are_compared_without_a_new_connection(pair, monkeypatch):
    first, second = pair
    first.table.close()
    second.start()
    created = Mock(wraps=Replicator)
    monkeypatch.setattr(worker, "Replicator", created)
    messages = asyncio.Queue()
    messages.put_nowait(first.settings)
    serving = asyncio.run_coroutine_threadsafe(worker.serve(Mock(), messages), first.namespace.loop)

    def differing():
        problems = [
            problem for node in pair for problem in node.namespace.call(conditions.current).problems()
        ]
        return {problem.where for problem in problems if problem.kind == "pools_differ"}

    try:
        eventually(lambda: second.status().is_copied, within=TIMEOUT, what="copies")
        first.namespace.call(messages.put_nowait, replace(first.settings, pools=b"other"))
        eventually(lambda: len(differing()) == 2, within=TIMEOUT, what="a problem on both members")
        second.namespace.call(second.replicator.set_pools, b"other")
        eventually(lambda: not differing(), within=TIMEOUT, what="the end of the problems")
        assert created.call_count == 1
    finally:
        first.namespace.call(messages.put_nowait, None)
        serving.result(TIMEOUT)


def test_a_shared_local_address_is_critical_until_either_member_gives_it_up(pair):
    first, second = pair

    def use(node, *addresses, is_exclusive=True):
        exclusive = addresses if is_exclusive else ()
        settings = replace(node.settings, local_addresses=addresses, exclusive_addresses=exclusive)
        node.namespace.call(node.replicator.set_services, settings)

    def expect(*members, severity="critical"):
        def named():
            problems = [each for node in pair for each in node.namespace.call(conditions.current).problems()]
            shared = [each for each in problems if each.kind == "local_addresses_shared"]
            return {(each.where, each.evidence, each.severity.value) for each in shared}

        right = {(f"member {member}", "10.200.1.1", severity) for member in members}
        equal(named, right, within=TIMEOUT, what="the problems of both members")

    other, six = socket.inet_aton("10.200.2.1"), ip_address("fd00:200::1").packed
    for node in pair:
        node.settings = replace(node.settings, local_addresses=(LOCAL,), exclusive_addresses=(LOCAL,))
    connect(pair)
    expect(FIRST, SECOND)
    use(second, other, six)
    expect()
    use(second, other, LOCAL)
    expect(FIRST, SECOND)
    for node in pair:
        node.settings = replace(node.settings, may_be_pair=True)
        use(node, LOCAL)
    expect(FIRST, SECOND, severity="warning")
    for node in pair:
        use(node, LOCAL, is_exclusive=False)
    expect()


def test_services_come_and_go_without_a_new_connection(pair):
    first, second = pair
    first.add(records(10))
    first.table.close()
    second.start()
    channel, messages = Mock(), asyncio.Queue()
    with_service = replace(first.settings, local_addresses=(LOCAL,), proxied=frozenset([VIP]))
    without = replace(first.settings, services=())
    messages.put_nowait(without)
    serving = asyncio.run_coroutine_threadsafe(worker.serve(channel, messages), first.namespace.loop)

    def has_rules():
        return "192.0.2.10" in first.namespace.output(["nft", f"list set inet {rules.NAME} virtual4"])

    def connections():
        listed = first.namespace.output(["ss", "-Htn", "state", "established"])
        return {tuple(line.split()[2:]) for line in listed.splitlines()}

    try:
        eventually(lambda: second.status().is_copied, within=TIMEOUT, what="copies")
        equal(lambda: len(connections()), 2, within=TIMEOUT, what="a connection in each direction")
        before = connections()
        assert (has_rules(), second.count("received")) == (False, 0)
        first.namespace.call(messages.put_nowait, with_service)
        equal(lambda: second.count("received"), 10, within=TIMEOUT, what="the copies of the new service")
        assert has_rules()
        first.namespace.call(messages.put_nowait, without)
        eventually(lambda: not has_rules(), within=TIMEOUT, what="the removal of the service")
        assert connections() == before
    finally:
        first.namespace.call(messages.put_nowait, None)
        serving.result(TIMEOUT)


def test_attempts_to_reach_a_dead_member_copy_nothing(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[str] = []
    attempt = peer.Peer._connect
    monkeypatch.setattr(peer, "MAX_RETRY_DELAY", 0.05)
    monkeypatch.setattr(peer.Peer, "_connect", lambda self: attempts.append(self.address) or attempt(self))
    first, second = pair
    first.add(records(10))
    connect(pair)
    equal(lambda: second.count("received"), 10, within=TIMEOUT, what="copies")
    copied = first.count("copied")
    attempts.clear()
    eventually(lambda: attempts.count(DEAD) >= 20, within=TIMEOUT, what="attempts")
    assert first.count("copied") == copied


def test_the_number_of_copies_follows_the_table(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicator, "MIN_COMPARE_INTERVAL", 0.1)
    monkeypatch.setattr(replicator, "COMPARE_INTERVAL", 0.1)
    connect(pair)
    pair[0].add(records(7))
    equal(lambda: pair[0].status().copies_held, 7, within=TIMEOUT, what="copies")


def test_a_node_may_not_stop_while_its_buddy_refuses_copies(pair: Pair) -> None:
    first, second = pair
    rivals = records(3, server_port=81)  # the same clients
    first.add(records(10), UNKNOWN)  # as from an earlier release
    second.add(rivals, UNKNOWN)
    for node in pair:
        node.start()
    eventually(lambda: second.count("refused") >= 6, within=TIMEOUT, what="a second attempt")
    assert (second.count("received"), first.status().is_copied) == (7, False)
    second.namespace.call(second.table.delete, 4, b"".join(extract_client_tuples(decode_records(4, rivals))))
    eventually(lambda: first.status().is_copied, within=TIMEOUT, what="the copies")
    assert second.count("received") == 10


def test_other_tasks_run_while_closed_connections_are_read(pair: Pair) -> None:
    """They are most of a busy node's table, and a member that answers no pings counts as dead."""
    node = pair[0]
    node.add(records(10 * MAX_RECORDS, "TIME_WAIT"))

    async def read() -> bool:
        has_run = asyncio.Event()
        asyncio.get_running_loop().call_soon(has_run.set)
        assert [batch async for batch in node.table.read_all()] == [{}]
        return has_run.is_set()

    assert node.namespace.run(read())


def test_a_silent_member_is_disconnected(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_TIMEOUT", 0.2)
    first, second = pair
    first.start()
    context, _ = peer.create_contexts(second.settings)
    plain = second.namespace.call(socket.create_connection, (FIRST, PORT), TIMEOUT)
    with context.wrap_socket(plain) as connection:
        assert connection.recv(1) == b""


def test_a_member_that_has_closed_is_no_buddy(pair: Pair) -> None:
    first, second = pair
    connect(pair)
    second.namespace.run(second.replicator.close())
    equal(lambda: first.status().buddy, "", within=TIMEOUT, what="the buddy")
    assert not first.status().is_copied


def test_events_of_all_kinds_are_read_together(pair: Pair) -> None:
    node = pair[0]
    established, closed = TCP_STATES.index("ESTABLISHED"), TCP_STATES.index("CLOSE")
    kinds = ((Protocol.TCP, established), (Protocol.UDP, 0), (Protocol.TCP, closed)) * 2

    def encode(virtual: bytes) -> list[bytes]:
        return [
            RECORDS[4 * n].pack(
                protocol,
                CLIENT * n,
                port,
                virtual * n,
                80,
                LOCAL * n,
                port + 9,
                SERVER * n,
                8000 + virtual[0],
                state,
            )
            for port, (protocol, state) in enumerate(kinds, 2000)
            for n in (1, 4)  # IPv4 and IPv6
        ]

    ours = encode(VIP)
    node.cause_events(ours + encode(socket.inet_aton("198.51.100.1")))
    (opened, _, ended, dropped, deleted, expired), lost = node.namespace.run(
        node.table.read_events({VIP, VIP * 4})
    )
    assert sorted(opened) == sorted(record for record in ours if record[-1] != closed)
    ended += [each for _, ends in expired for each in ends]
    assert sorted(ended) == sorted(extract_server_tuples([each for each in ours if each[-1] != established]))
    assert sorted(deleted) == sorted(
        extract_server_tuples([each for each in ours if each[-1] == established])
    )
    assert not dropped
    assert not lost


def test_the_removal_of_a_closed_entry_is_not_the_end_of_the_connection_that_replaces_it(pair):
    node = pair[0]
    node.cause_events([records(1, "TIME_WAIT")])
    with contextlib.closing(node.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as other:
        other.send(changes.create(records(1), 4, 100, 1))
        other.send(changes.prolong(records(1), 4, 100, 1))
    events, _ = node.namespace.run(node.table.read_events({VIP}))
    assert (events.opened, events.abandoned) == ([records(1)], [])


def test_other_tasks_run_while_events_are_read(pair: Pair) -> None:
    """A member that answers no pings counts as dead, and all connections are copied again."""
    node, count = pair[0], 2 * table.EVENT_BATCH_SIZE
    node.cause_events(decode_records(4, records(count)))

    async def read() -> bool:
        has_run = asyncio.Event()
        asyncio.get_running_loop().call_soon(has_run.set)
        assert len((await node.table.read_events({VIP}))[0].opened) == count
        return has_run.is_set()

    assert node.namespace.run(read())


def test_the_kernel_drops_events_of_copies_and_of_half_open_connections(pair: Pair) -> None:
    first, _ = pair
    first.add(records(1))
    first.table.delete(4, extract_client_tuples([records(1)])[0])
    with pytest.raises(ConnectionRefusedError):
        first.namespace.call(socket.create_connection, (SECOND, 9), TIMEOUT)
    assert first.table._events.read_batch(10) == []


def test_all_connections_are_copied_after_events_were_lost(pair: Pair) -> None:
    first, second = pair
    connect(pair)
    first.add(records(10))
    with socket.fromfd(first.table._events.fileno(), socket.AF_NETLINK, socket.SOCK_RAW) as events:
        events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
    first.cause_events(decode_records(4, records(MAX_RECORDS, "CLOSE"))[10:])
    equal(lambda: second.count("received"), 10, within=TIMEOUT, what="copies")
    assert first.count("lost_events")


def test_all_connections_are_copied_after_an_error(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = pair
    connect(pair)
    first.add(records(10))

    def fail_once(_virtual):
        monkeypatch.undo()
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    monkeypatch.setattr(first.table, "read_events", fail_once)
    equal(lambda: second.count("received"), 10, within=TIMEOUT, what="copies")
    assert first.count("lost_events") == 1


def held(node: Node) -> list[bytes]:
    return sorted(
        node.namespace.call(
            node.table.find, 4, b"".join(extract_client_tuples(decode_records(4, records(9))))
        )
    )


def test_copies_of_connections_that_ended_meanwhile_go_when_a_member_returns(pair: Pair) -> None:
    first, second = pair
    ended, closing, reused, lasting = decode_records(4, records(4))
    second.add(ended + closing + lasting)
    closed = closing[:-1] + bytes([TCP_STATES.index("TIME_WAIT")])  # while no replicator ran
    with contextlib.closing(first.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as other:
        other.send(changes.create(closed, 4, 100, 1, [first.timestamp]))
    first.start()
    first.cause_events([each[:-1] + bytes([TCP_STATES.index("CLOSE")]) for each in (ended, reused)])
    equal(lambda: first.count("ended"), 2, within=TIMEOUT, what="ends")
    time.sleep(1)  # the kernel tells the age of an entry in whole seconds
    with contextlib.closing(second.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as other:
        other.send(changes.create(reused, 4, second.table.timeouts.tcp[reused[-1]], 1))  # it is used there
    second.start()
    equal(lambda: held(second), [reused, lasting], within=TIMEOUT, what="the copies")
    eventually(lambda: ended not in held(first), within=TIMEOUT, what="the copy that came back")


@pytest.mark.parametrize("state", ["ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK"])
@pytest.mark.parametrize("own", ["10.200.1.1", "10.200.2.1"])
def test_a_syn_passes_a_leftover_only_if_it_has_this_nodes_local_address(pair, state, own):
    node, outside = pair[0], pair[1].namespace
    node.settings = settings = replace(
        node.settings, local_addresses=(socket.inet_aton(own),), local_ranges=("10.200.0.0/16", own)
    )
    with contextlib.closing(NamedTable(rules.NAME, str(node.namespace.path))) as kernel:
        kernel.keep(rules.table(settings))
    node.namespace.sysctl("net.ipv4.ip_forward", 1)
    node.namespace.ip(f"route add default via {SECOND}")
    node.namespace.output(
        ["nft", "add table ip t; add chain ip t c { type nat hook prerouting priority 0; }"]
    )
    outside.ip(
        "addr add 10.1.0.2/32 dev peer", "addr add 10.3.0.2/32 dev peer", f"route add default via {FIRST}"
    )
    node.add(records(1, state))
    with (
        outside.call(socket.socket) as client,
        outside.call(socket.socket, type=socket.SOCK_RAW, proto=socket.IPPROTO_TCP) as server,
    ):
        server.bind(("10.3.0.2", 0))
        client.bind(("10.1.0.2", 1024))
        client.setblocking(False)
        client.connect_ex(("192.0.2.10", 80))
        reported = eventually(node.table.read_reopened, within=TIMEOUT, what="the report of the SYN")
        assert set(reported) == set(extract_server_tuples([records(1, state)]))
        is_own = socket.inet_aton(own) == LOCAL
        assert bool(select.select([server], [], [], 0.2)[0]) == is_own
        if not is_own:
            node.start()
            eventually(
                lambda: not node.namespace.call(node.table.find, 4, reported[0]),
                within=TIMEOUT,
                what="the end of the leftover at the next SYN",
            )


def test_a_flow_that_lasts_replaces_one_that_began_with_its_port_on_the_buddy(pair):
    """The flow moved after its first datagram, while the buddy had no daemon."""
    node, buddy = pair
    lasting = RECORDS[4].pack(*Flow(Protocol.UDP, CLIENT, 1024, VIP, 80, LOCAL, 1024, SERVER, 80), 0)
    node.add(lasting)
    young = "conntrack -I -p udp -s 10.1.0.2 -d 192.0.2.10 --sport 1024 --dport 80 -t 300 --dst-nat 10.3.0.9"
    buddy.namespace.output(young.split())
    connect(pair)
    assert list(buddy.namespace.call(buddy.table.find, 4, *extract_client_tuples([lasting]))) == [lasting]


def test_the_members_agree_on_a_flow_that_has_moved_without_a_copy(pair):
    flows = [Flow(Protocol.UDP, CLIENT, 1024, VIP, 80, LOCAL, 1024, SERVER, port) for port in (80, 81)]
    ours, rival = (RECORDS[4].pack(*flow, 0) for flow in flows)
    for node, record, age in zip(pair, (ours, rival), (1, 9), strict=True):
        with contextlib.closing(node.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as kernel:
            kernel.send(changes.create(record, 4, 300, 1, [time.monotonic() - age]))
    pair[0].start()
    time.sleep(replicator.RETRY_INTERVAL / 2)
    pair[1].start()

    def held_by_both():
        first, second = (
            list(n.namespace.call(n.table.find, 4, *extract_client_tuples([ours]))) for n in pair
        )
        return first == second and first

    agreed = eventually(held_by_both, within=TIMEOUT, what="one translation")
    assert agreed == [ours]
    eventually(lambda: all(node.status().is_copied for node in pair), within=TIMEOUT, what="the copies")


@contextlib.contextmanager
def connection(node):
    """Yield both sockets of a real connection whose destination is translated."""
    node.namespace.ip("link set lo up", "addr add 192.0.2.10/32 dev lo", "addr add 10.3.0.2/32 dev lo")
    nat = "type nat hook output priority 0; ip daddr 192.0.2.10 dnat to 10.3.0.2"
    node.namespace.output(["nft", f"add table ip t; add chain ip t c {{ {nat}; }}"])
    with (
        node.namespace.call(socket.create_server, ("10.3.0.2", 80)) as listener,
        node.namespace.call(socket.create_connection, ("192.0.2.10", 80)) as client,
        listener.accept()[0] as server,
    ):
        yield client, server


@pytest.mark.parametrize("first", ["server", "client"])
def test_a_half_closed_entry_has_ended_only_if_the_server_has_closed(pair, first):
    """A node that forwards one direction sees only one FIN. Its next daemon has to find that end."""
    node = pair[0]
    with connection(node) as (client, server):
        (ends,) = extract_client_tuples(node.entries())
        (server if first == "server" else client).shutdown(socket.SHUT_WR)
        assert (client if first == "server" else server).recv(1) == b""
        (entry,) = node.namespace.call(node.table.find, 4, ends).values()
    assert entry.has_ended == (first == "server")


@pytest.mark.parametrize("begins_as", ["connection", "copy"])
def test_a_download_whose_client_is_slow_is_no_copy(pair, begins_as):
    """The kernel gives it less time than a copy has."""
    node = pair[0]

    async def read():
        """Return the entries in use, the copies, and the sessions that commands show."""
        (entries,) = [each async for each in node.table.read_all()]
        used, copies = ([r for r in entries if entries[r].is_copy == kind] for kind in (False, True))
        return used, copies, len(list(tracked(Family.INET)))

    with connection(node) as (_, server):
        (record,), _, _ = node.namespace.run(read())
        (ends,) = extract_client_tuples([record])
        if begins_as == "copy":
            node.namespace.call(node.table.delete, 4, ends)
            node.add(record)
            node.namespace.output(["conntrack", "-U", "-d", "192.0.2.10", "-t", "200"])
            assert node.namespace.run(read()) == ([], [record], 0)
        server.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while server.send(bytes(65536)):
                pass
        eventually(
            lambda: 200 < int(node.namespace.output(["conntrack", "-L", "--dst-nat"]).split()[2]) <= 300,
            within=TIMEOUT,
            what="the short timeout",
        )
        assert node.namespace.run(read()) == ([record], [], 1)


def test_a_silent_connection_replaces_a_leftover_of_its_port_on_the_buddy(pair):
    """It began while this node had no replicator, so no member was told."""
    node, buddy = pair
    with connection(node):
        (record,) = node.entries()
        (ends,) = extract_client_tuples([record])
        buddy.add(RECORDS[4].pack(*decode_flow(record)._replace(server_port=81), record[-1]))
        node.namespace.run(node.table.read_events({VIP}))
        node.start()
        buddy.start()
        equal(
            lambda: list(buddy.namespace.call(buddy.table.find, 4, ends)),
            [record],
            within=TIMEOUT,
            what="the copy",
        )


def send(outside, port, sequence, flags, *, as_server=False):
    ends = ((SERVER, 80), (LOCAL, port)) if as_server else ((CLIENT, port), (VIP, 80))
    sender, receiver = (Endpoint(ip_address(address), number) for address, number in ends)
    with outside.call(socket.socket, type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as raw:
        raw.sendto(probes.segment(sender, receiver, sequence, flags), (str(receiver.address), 0))


@pytest.fixture
def outside(pair):
    with contextlib.closing(Namespace("outside")) as namespace:
        link(pair[0].namespace, "out", namespace, "out")
        pair[0].namespace.ip("addr add 10.8.0.1/24 dev out", "route add default via 10.8.0.2")
        pair[0].namespace.sysctl("net.ipv4.ip_forward", 1)
        pair[0].namespace.output(
            ["nft", "add table ip t; add chain ip t c { type nat hook prerouting priority 0; }"]
        )
        namespace.ip("addr add 10.8.0.2/24 dev out", "route add default via 10.8.0.1")
        yield namespace


@pytest.mark.parametrize("unacknowledged", [300, 432_000])
def test_a_reset_that_passed_without_a_replicator_ends_the_connection_everywhere(
    pair, outside, unacknowledged
):
    """The server's last packets took another way, so conntrack cannot tell that the RST is the right one.
    The longer timeout is that of sessions of IPVS, which the kernel's setting does not show."""
    node, other = pair
    setting = "net.netfilter.nf_conntrack_tcp_timeout_unacknowledged"
    node.namespace.sysctl(setting, unacknowledged)
    reset, goes_on, silent = decode_records(4, records(3))
    node.add(records(3))
    with contextlib.closing(other.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as kernel:
        kernel.send(changes.create(records(3), 4, other.table.timeouts.tcp[reset[-1]], 1))  # used there
    for port in (1024, 1025, 1026):
        send(outside, port, 1000, ACK)
        send(outside, port, 1000, ACK, as_server=True)
    for port in (1024, 1025):
        send(outside, port, 1100, RST)
    time.sleep(1.2)  # the kernel tells the age of an entry in whole seconds
    send(outside, 1025, 1000, ACK)
    assert held(node) == [reset, goes_on, silent]
    node.namespace.sysctl(setting, 300)
    node.table.close()
    node.table = node.namespace.call(ConnectionTable)  # without the events
    connect(pair)
    for each in pair:
        equal(lambda each=each: held(each), [goes_on, silent], within=TIMEOUT, what="the entries")


@pytest.mark.parametrize("flag", [FIN, RST])
def test_a_servers_end_without_a_replicator_counts_although_its_entry_is_gone(pair, outside, flag):
    node, other = pair
    for each in pair:
        each.add(records(2))
    send(outside, 1024, 1000, ACK)
    send(outside, 1024, 1000, flag | ACK, as_server=True)
    node.namespace.output(["conntrack", "-D", "-p", "tcp", "--sport", "1024"])
    assert len(held(other)) == 2
    node.table.close()
    node.table = node.namespace.call(ConnectionTable)  # without the events
    connect(pair)
    silent = decode_records(4, records(2))[1:]
    equal(lambda: list(map(held, pair)), [silent, silent], within=TIMEOUT, what="the entries")


def test_the_copy_of_a_connection_with_a_slow_handshake_is_no_later_use_of_its_ports(pair):
    """The entry has the time of the first SYN, and the copy that of the handshake's end."""
    node = pair[0]
    node.namespace.sysctl("net.netfilter.nf_conntrack_timestamp", 1)
    ends = "-p tcp -s 10.1.0.2 -d 192.0.2.10 --sport 1024 --dport 80"
    translation = "--src-nat 10.200.1.1:1024 --dst-nat 10.3.0.2:80 -u SEEN_REPLY,ASSURED"
    node.namespace.output(f"conntrack -I {ends} -t 120 --state SYN_RECV {translation}".split())
    time.sleep(1)
    established_at = time.monotonic()
    time.sleep(0.5)
    node.namespace.output(f"conntrack -U {ends} -t 120 --state TIME_WAIT".split())
    node.start()
    for timestamp, state in ((established_at, "TIME_WAIT"), (time.monotonic() + 2, "ESTABLISHED")):
        node.namespace.call(node.replicator._reconciler.add, 4, {records(1): timestamp})
        assert held(node) == [records(1, state)]


@pytest.mark.parametrize("method", ["add", "compare"])
def test_the_copy_of_a_flow_takes_a_later_timestamp_and_is_never_missing(pair, method):
    """A flow is reported 2 s after its first datagram, so members know it with both times."""
    node = pair[0]
    flow = RECORDS[4].pack(Protocol.UDP, CLIENT, 1024, VIP, 80, LOCAL, 1024, SERVER, 80, 0)
    node.add(flow)
    node.start()
    node.table.delete = Mock(wraps=node.table.delete)
    node.namespace.call(getattr(node.replicator._reconciler, method), 4, {flow: node.timestamp + 2})
    assert not any(call.args[1] for call in node.table.delete.call_args_list)
    entry = node.namespace.call(node.table.find, 4, *extract_client_tuples([flow]))[flow]
    assert (entry.timestamp, entry.is_copy) == (node.timestamp + 2, True)


def test_a_copy_that_the_kernel_drops_comes_back_only_if_its_connection_is_used(pair):
    node, buddy = pair
    used, copy = decode_records(4, records(2))
    with contextlib.closing(node.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as kernel:
        kernel.send(changes.create(used, 4, node.table.timeouts.tcp[used[-1]], 1))
    node.add(copy)
    connect(pair)
    time.sleep(2 * replicator.BATCH_TIME + node.settings.copy_after)  # it was reported as new
    received = buddy.count("received")
    buddy.namespace.output(["conntrack", "-U", "-d", "192.0.2.10", "-t", "1"])
    eventually(lambda: used in held(buddy) and buddy.count("received") > received, within=TIMEOUT, what="it")
    assert held(buddy) == [used]


@pytest.mark.parametrize("pause", [0, 0.5], ids=["unread", "held back"])
def test_an_end_is_not_lost_when_all_members_get_new_settings(pair, outside, pause):
    """Some kernels give an entry the time of CLOSE after a doubted RST. It then passes for a copy and is
    prolonged, so that only the report of the packet tells of the end. The test does that on every kernel."""
    node, other = pair
    node.add(records(1))
    with contextlib.closing(other.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as kernel:
        kernel.send(changes.create(records(1), 4, other.table.timeouts.tcp[records(1)[-1]], 1))  # used there
    send(outside, 1024, 1000, ACK)
    send(outside, 1024, 1000, ACK, as_server=True)
    journal = Journal()
    node.start(journal)
    send(outside, 1024, 1100, RST)
    with contextlib.closing(node.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as kernel:
        kernel.send(changes.prolong(records(1), 4, node.table.timeouts.tcp[TCP_STATES.index("CLOSE")], 1))
    node.namespace.call(
        node.replicator._reconciler.add, 4, {records(1): node.timestamp}
    )  # a member copies all that it has
    time.sleep(pause)
    node.namespace.run(node.replicator.close())
    node.table.close()
    node.table = node.namespace.call(ConnectionTable)
    node.start(journal)
    other.start()
    equal(lambda: held(node) + held(other), [], within=TIMEOUT, what="the entries")


def test_the_answer_to_a_probe_from_a_local_address_is_not_sent_back_to_the_router(pair, outside):
    node = pair[0].namespace
    local, server = Endpoint(ip_address(LOCAL), 1024), Endpoint(ip_address(SERVER), 80)
    with contextlib.closing(NamedTable("unknown", str(node.path))) as kernel:
        kernel.keep(unknown_packets.table([local.address], ()))
    outside.ip(f"addr add {server.address}/32 dev out")
    outside.sysctl("net.ipv4.ip_forward", 1)
    with (
        outside.call(socket.create_server, (str(server.address), 80)),
        node.call(socket.socket, type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as raw,
        node.call(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x800)) as arrivals,
    ):
        outside.sysctl("net.ipv4.conf.all.accept_local", 1)
        raw.sendto(probes.segment(local, server, 1, SYN), (str(server.address), 0))
        answers = []
        while select.select([arrivals], [], [], 0.3 if answers else TIMEOUT)[0]:
            answers += filter(None, [probes.parse_reply(arrivals.recv(100))])
    assert len(answers) == 1


def test_an_unknown_packet_passes_only_after_a_replicator_could_ask_for_it(pair, outside, monkeypatch):
    """It gets an entry then, and its sender a RST, which would end a connection that another node has."""
    monkeypatch.setattr(rules, "WAIT_TIME", 1)
    node = pair[0]
    node.table.close()

    @contextlib.contextmanager
    def replication():
        channel = Mock()
        task = node.namespace.call(
            asyncio.create_task,
            worker.replicate(channel, lambda: node.settings, Journal(), Mock(), asyncio.Event()),
        )
        sent = channel.send.call_args_list
        eventually(lambda: Status in [type(call.args[0]) for call in sent], within=TIMEOUT, what="a status")
        yield
        node.namespace.run(cancel_and_wait([task]))

    def passes():
        send(outside, 1024, 1000, ACK)
        time.sleep(0.1)
        return "sport=1024 dport=80" in node.namespace.output(["conntrack", "-L"])

    with replication():
        assert not passes()
    time.sleep(rules.HEARTBEAT_TIME + 0.2)
    assert not passes()
    with replication():
        assert not passes()
        eventually(passes, within=TIMEOUT, what="the packet that nobody knows")


def test_a_node_that_is_cut_off_lets_no_packet_of_a_deleted_connection_pass(pair, outside, monkeypatch):
    """The other member still has it, and the connection goes on with that copy."""
    (node, other), channel = pair, Mock()
    node.table.close()
    other.start()
    task = node.namespace.call(
        asyncio.create_task,
        worker.replicate(channel, lambda: node.settings, Journal(), Mock(), asyncio.Event()),
    )

    def entry_after_a_packet():
        send(outside, 1024, 1000, ACK)
        time.sleep(0.1)
        return node.namespace.output(["conntrack", "-L", "-p", "tcp", "--dport", "80"])

    try:
        other.add(records(1))
        eventually(lambda: "10.200.1.1" in entry_after_a_packet(), within=TIMEOUT, what="the connection")
        eventually(lambda: channel.send.call_args.args[0].buddy, within=TIMEOUT, what="the buddy")
        node.namespace.output(["tc", "qdisc", "add", "dev", "peer", "root", "pfifo", "limit", "0"])
        eventually(lambda: not channel.send.call_args.args[0].buddy, within=TIMEOUT, what="the loss")
        node.namespace.output(["conntrack", "-D", "-p", "tcp", "--dport", "80"])
        assert not entry_after_a_packet()
        time.sleep(rules.WAIT_TIME + 1)
        assert not entry_after_a_packet()
        node.namespace.output(["tc", "qdisc", "del", "dev", "peer", "root"])
        assert "10.200.1.1" in eventually(entry_after_a_packet, within=TIMEOUT, what="the copy")
    finally:
        node.namespace.run(cancel_and_wait([task]))


@pytest.mark.parametrize("timeout_elsewhere", [100, 450, 3600, None])
def test_a_flow_that_expires_here_is_copied_again_at_once_or_forgotten_by_all(pair, timeout_elsewhere):
    """An entry expires on each node from which a flow has moved away."""
    node, other = pair
    flow = RECORDS[4].pack(Protocol.UDP, CLIENT, 1024, VIP, 80, LOCAL, 1024, SERVER, 80, 0)

    def has_it(member):
        return bool(member.namespace.call(member.table.find, 4, *extract_client_tuples([flow])))

    def use(member, seconds):
        with contextlib.closing(member.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as kernel:
            kernel.send(changes.prolong(flow, 4, seconds, 1))

    for each in pair:
        each.add(flow)
    connect(pair)
    if timeout_elsewhere:
        use(other, timeout_elsewhere)
    time.sleep(1)
    use(node, 1)
    time.sleep(1.1)
    node.namespace.output(["conntrack", "-L"])  # the kernel notices the expiry
    if timeout_elsewhere:
        eventually(lambda: has_it(node), within=TIMEOUT, what="the copy")
        time.sleep(LINGER_TIME + 0.5)
        assert has_it(node)
    else:
        eventually(lambda: not has_it(node) and not has_it(other), within=TIMEOUT, what="the end")


@pytest.mark.parametrize("timeout_elsewhere", [120, 7, 6, None])
def test_a_flow_has_an_entry_on_a_node_that_it_has_left_until_it_ends(pair, timeout_elsewhere):
    """Nothing reads the entry when it expires, so the kernel does not report that."""
    flow = RECORDS[4].pack(Protocol.UDP, CLIENT, 1024, VIP, 80, LOCAL, 1024, SERVER, 80, 0)

    def holders():
        return [
            bool(each.namespace.call(each.table.find, 4, *extract_client_tuples([flow]))) for each in pair
        ]

    earliest_expiry = time.monotonic() + 6
    for member, seconds in zip(pair, (6, timeout_elsewhere), strict=True):
        member.add(flow)
        if seconds:
            with contextlib.closing(member.namespace.call(NetlinkSocket, NETLINK_NETFILTER)) as kernel:
                kernel.send(changes.prolong(flow, 4, seconds, 1, [member.timestamp]))
    expiry = time.monotonic() + 6
    connect(pair)
    if timeout_elsewhere == 120:
        for delay in (0.1, LINGER_TIME + 1):
            time.sleep(max(0, expiry + delay - time.monotonic()))
            assert holders() == [True, True]
    else:
        equal(holders, [False, False], within=TIMEOUT, what="the end")
        assert time.monotonic() > earliest_expiry - 0.1


@pytest.mark.parametrize("timeout", [30, 450, 600, 3600])
def test_a_flow_is_no_copy_after_a_datagram_whatever_its_timeout(pair, outside, timeout):
    node = pair[0]
    flow = RECORDS[4].pack(Protocol.UDP, CLIENT, 1024, VIP, 80, LOCAL, 1024, SERVER, 80, 0)
    for name in ("udp_timeout", "udp_timeout_stream"):
        node.namespace.sysctl(f"net.netfilter.nf_conntrack_{name}", timeout)
    node.add(flow)
    assert node.entries()[flow][:2] == (node.timestamp, True)
    outside.ip("addr add 10.1.0.2/32 dev out")
    with outside.call(socket.socket, type=socket.SOCK_DGRAM) as client:
        client.bind(("10.1.0.2", 1024))
        client.sendto(b"?", ("192.0.2.10", 80))
    equal(lambda: node.entries()[flow][:2], (node.timestamp, False), within=TIMEOUT, what="the flow")
    assert not node.namespace.run(node.table.read_events({VIP}))[0].opened


def test_the_first_packet_of_a_copy_opens_no_connection(pair, outside):
    """If it ended at once, it would pass for a short one, of whose end no member is told."""
    node = pair[0]
    node.add(records(1))
    send(outside, 1024, 1000, ACK)
    eventually(lambda: not node.entries()[records(1)].is_copy, within=TIMEOUT, what="the packet")
    assert not node.namespace.run(node.table.read_events({VIP}))[0].opened


def test_the_timestamp_of_a_connection_is_its_start_until_it_gets_another(pair):
    node, before = pair[0], time.monotonic()
    with connection(node):
        ((record, entry),) = node.entries().items()
        assert before - 0.01 < entry.timestamp < time.monotonic()
        node.namespace.call(node.table.restamp, {record: -1.5})
        assert node.entries()[record][:2] == (-1.5, False)


@pytest.mark.parametrize("newer", [0, 1])
def test_the_newer_of_two_copies_wins_on_both_nodes(pair, newer):
    pair[newer].add(records(3), Node.timestamp + 1)
    pair[1 - newer].add(records(3, server_port=81))
    connect(pair)
    equal(lambda: list(map(held, pair)), [decode_records(4, records(3))] * 2, within=TIMEOUT, what="copies")


@pytest.mark.parametrize("method", ["add", "compare"])
@pytest.mark.parametrize("translation", ["", "--dst-nat 10.3.0.9"])
def test_an_unanswered_syn_yields_only_to_a_later_connection(pair, method, translation):
    """The client has repeated it by another node. Its entry would take the packets that move back."""
    node = pair[0]
    syn = "conntrack -I -p tcp -s 10.1.0.2 -d 192.0.2.10 --sport 1024 --dport 80 -t 120 --state SYN_SENT"
    node.namespace.output(f"{syn} {translation}".split())
    node.start()
    for timestamp, stays in ((node.timestamp, True), (time.monotonic() + 1, False)):
        node.namespace.call(getattr(node.replicator._reconciler, method), 4, {records(1): timestamp})
        assert ("SYN_SENT" in node.namespace.output(["conntrack", "-L", "-d", "192.0.2.10"])) == stays
    assert held(node) == ([records(1)] if method == "add" else [])


@pytest.mark.parametrize("as_server", [False, True])
def test_a_copy_replaces_the_entry_that_a_packet_has_made_without_the_rules(pair, outside, as_server):
    buddy, node = pair
    buddy.namespace.output(["nft", f"flush chain inet {rules.NAME} prerouting"])
    send(outside, 1024, 1000, ACK, as_server=as_server)
    eventually(lambda: "=1024 " in buddy.namespace.output(["conntrack", "-L"]), within=TIMEOUT, what="it")
    node.add(records(1))
    connect(pair)
    assert held(buddy) == [records(1)]


def test_a_large_table_of_ipv6_is_copied(pair):
    first, second = pair
    first.settings = replace(first.settings, services=((VIP * 4, 6, 80),))
    flows = (Flow(6, CLIENT * 4, p, VIP * 4, 80, LOCAL * 4, p, SERVER * 4, 80) for p in range(1024, 3024))
    connect(pair)
    first.namespace.call(
        first.replicator._copy, {RECORDS[16].pack(*each, 3): first.timestamp for each in flows}
    )
    equal(lambda: second.count("received"), 2000, within=TIMEOUT, what="copies")


@pytest.mark.parametrize("port", [9, PORT])
@pytest.mark.parametrize(("family", "address"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_other_programs_get_their_datagrams_on_loopback_and_no_heartbeat(pair, family, address, port):
    space = pair[0].namespace
    space.ip("link set lo up")
    with (
        space.call(socket.socket, family, socket.SOCK_DGRAM) as listener,
        space.call(socket.socket, family, socket.SOCK_DGRAM) as sender,
        contextlib.closing(Heartbeat(1 << MARK_BIT, 4784, str(space.path))) as heartbeat,
    ):
        listener.bind((address, port))
        listener.settimeout(TIMEOUT)
        heartbeat.send()
        sender.sendto(b"?", (address, port))
        assert listener.recv(9) == b"?"
    assert space.output(["nft", f"list set inet {rules.NAME} expected"]).count("expires") == 2


def test_silent_connections_are_limited_and_keep_no_member_out(pair: Pair) -> None:
    first, second = pair
    first.start()
    second.namespace.ip("addr add 10.9.0.7/24 dev peer")
    with contextlib.ExitStack() as stack:
        silent = [
            stack.enter_context(
                second.namespace.call(socket.create_connection, (FIRST, PORT), 5, (source, 0))
            )
            for source in ("10.9.0.7", SECOND)
            for _ in range(50)
        ]

        def still_open() -> int:
            return len(silent) - len(select.select(silent, [], [], 0)[0])

        eventually(lambda: still_open() <= 2 * server.MAX_HANDSHAKES, within=TIMEOUT, what="the limit")
        assert still_open() > 0, "the time limit has ended them, and not the limit on their number"
        second.start()
        eventually(lambda: all(node.status().is_copied for node in pair), within=TIMEOUT, what="copies")
