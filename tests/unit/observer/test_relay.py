"""The way of a check through the relay and its rules. The kernel and the raw sockets are models."""

import asyncio
import contextlib
import socket
import struct
from functools import partial
from ipaddress import ip_address
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from nft_model import ACK, LOOPBACK, RST, SYN, Packet, Table, datagram_on_loopback, segment
from strategies import loaded

from keepalive_py.dataplane.table_reconciler import ManagedTable
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.verdict import PASSED, Failed, Reason, Unknown
from keepalive_py.kernel.packet_queue import Queued
from keepalive_py.kernel_resources import DISCARD_PORT, POSTROUTING, PREROUTING, RELAYED_PRIORITY
from keepalive_py.observer import relay as module
from keepalive_py.observer.relay import MISSED, Relay
from keepalive_py.observer.relay_flows import Segment
from keepalive_py.system import registry

IPV4 = ("10.0.0.254", "10.0.0.1", "192.0.2.1")  # this node, the server, and the virtual address
IPV6 = ("fd00::fe", "fd00::1", "2001:db8::1")
REFUSED = Failed(Reason.REFUSED)


def service(addresses=IPV4, method="DR", keyword="check_via_service", check="TCP_CHECK {\n}"):
    _, server, virtual = addresses
    settings = f"protocol TCP\nlvs_sched rr\nlvs_method {method}\n{keyword}"
    return f"virtual_server {virtual} 80 {{\n{settings}\nreal_server {server} 80 {{\n{check}\n}}\n}}\n"


def ends_of(packet):
    decoded = Segment.decode(packet)
    return str(ip_address(decoded.source)), str(ip_address(decoded.destination))


class RawSocket(contextlib.AbstractContextManager):
    """Its packets pass the rules once more, with its mark."""

    def __init__(self, node, family, kind, protocol):
        assert (kind, protocol) == (socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW)
        self._node = node
        self._family = family
        self._mark = 0
        node.sockets.append(self)

    def __exit__(self, *_):
        self._node.sockets.remove(self)

    def setsockopt(self, _level, _option, value):
        (self._mark,) = struct.unpack("=I", value)

    def sendto(self, data, destination):
        assert (":" in destination[0], destination[1]) == (self._family == socket.AF_INET6, 0)
        self._node.resent.append(Packet(data, mark=self._mark, next_hop=destination[0]))


class Node:
    """A `Relay` with its kernel."""

    def __init__(self):
        self.table = Table()
        self.sockets = []
        self.resent = []
        self.lack = ""
        self.handle = None  # of queued packets
        self.engine = SimpleNamespace(clock=lambda: self.table.now)

    async def start(self, text, addresses=IPV4, dataplane="ipvs"):
        self.own, self.server, self.virtual = addresses
        self.relay = Relay(dataplane, SimpleNamespace(lack=lambda _: self.lack), Mock(), self.engine)
        config = loaded(text).config
        self.rs = config.virtual_servers[0].real_servers[0]
        self.check = self.rs.checks[0]
        await self.relay.configure(config)

    def add_reader(self, _descriptor, _serve, handle):
        self.handle = handle

    def passes(self, hook, packet):
        """Return what goes on after the hook, or None."""
        if self.table.run(hook, packet) != "queue":
            return packet.data
        return self.handle(Queued(hook, packet.mark, packet.data))

    def announce(self, port=5000, ticket=None):
        data = datagram_on_loopback(DISCARD_PORT, port.to_bytes(2) + (ticket or self.check.ticket()))
        assert self.passes(POSTROUTING, Packet(data, priority=RELAYED_PRIORITY, interface=LOOPBACK)) is None

    def send(self, flags=SYN, port=5000, priority=RELAYED_PRIORITY):
        """Return the packet as it leaves the node."""
        packet = Packet(segment((self.own, port), (self.server, 80), flags), priority=priority)
        data = self.passes(POSTROUTING, packet)
        if self.resent:
            assert data is None
            packet = self.resent.pop()
            assert packet.next_hop == self.server
            data = self.passes(POSTROUTING, packet)
        assert packet.priority == 0
        return data

    def destination(self, **options):
        return ends_of(self.send(**options))[1]

    def receive(self, source, port=5000):
        """Return the source of an answer as the socket sees it."""
        data = segment((source, 80), (self.own, port), SYN | ACK, acknowledged=1001)
        return ends_of(self.passes(PREROUTING, Packet(data)))[0]

    def run_check(self, verdict, *, takes_path):
        """Return the verdict that counts."""
        self.table.now += 1
        started = self.table.now
        if takes_path:
            self.announce()
            self.send()
        return self.engine.review(self.check, verdict, started)


@pytest.fixture
async def node(monkeypatch):
    node = Node()
    loop = SimpleNamespace(add_reader=node.add_reader, remove_reader=lambda _: None)
    replacements = {
        "ManagedTable": partial(ManagedTable, kind=lambda *_: node.table),
        "PacketQueue": lambda: MagicMock(number=7),
        "asyncio": SimpleNamespace(**vars(asyncio) | {"get_running_loop": lambda: loop}),
        "socket": SimpleNamespace(**vars(socket) | {"socket": partial(RawSocket, node)}),
    }
    for name, value in replacements.items():
        monkeypatch.setattr(module, name, value)
    node.table.owner_flags = None
    with registry.ProblemRegistry().use():
        yield node
        await node.relay.close(keep_table=True)
    assert (node.table.objects.chains, node.sockets, node.relay.problems()) == ({}, [], [])


@pytest.mark.parametrize("addresses", [IPV4, IPV6])
async def test_an_announced_check_of_dr_talks_to_the_virtual_address(node, addresses):
    await node.start(service(addresses) + service(IPV6 if addresses is IPV4 else IPV4), addresses)
    node.announce()
    assert node.destination(flags=ACK) == node.server  # the end of an earlier connection from that port
    assert node.destination() == node.virtual
    assert node.receive(node.virtual) == node.server
    assert node.destination(flags=ACK) == node.virtual
    assert node.destination(flags=RST, priority=0) == node.virtual


async def test_a_check_of_tun_goes_through_the_tunnel(node):
    await node.start(service(method="TUN"))
    node.announce()
    outer = node.send()
    assert ends_of(outer) == (node.own, node.server)
    assert ends_of(outer[20:]) == (node.own, node.virtual)


async def test_other_connections_stay_as_they_are(node):
    await node.start(service())
    node.announce(port=5000)
    node.announce(port=5001, ticket=b"a stranger")
    assert node.destination(port=5000, priority=0) == node.server
    assert node.destination(port=5001) == node.server
    assert node.receive(node.virtual, port=5001) == node.receive(node.virtual, port=5002) == node.virtual


async def test_announcements_without_a_connection_do_not_pile_up(node, monkeypatch):
    monkeypatch.setattr(module, "MAX_ANNOUNCED", 2)
    await node.start(service())
    for port in (1, 2, 3, 4):
        node.announce(port)
    assert [node.destination(port=port) for port in (2, 3, 4)] == [node.server, node.virtual, node.virtual]


async def test_a_probe_is_carried_only_while_it_lasts(node):
    await node.start(service(keyword="observe_clients"))
    for port in (5000, 5001):
        probe = Mock(getsockname=Mock(return_value=(node.own, port)))
        with node.relay.carrying(probe, ip_address(node.virtual), node.rs):
            probe.setsockopt.assert_called_once_with(socket.SOL_SOCKET, socket.SO_PRIORITY, RELAYED_PRIORITY)
            if port == 5000:
                assert node.destination(port=port) == node.virtual
    assert node.destination(port=5001) == node.server


@pytest.mark.parametrize(
    ("text", "dataplane", "lack"),
    [
        (service(method="NAT"), "ipvs", ""),
        (service(keyword=""), "ipvs", ""),
        (service(), "nftables", ""),
        (service(), "ipvs", "the kernel has no queue"),
    ],
)
async def test_without_need_or_means_there_is_no_relay(node, text, dataplane, lack):
    node.lack = lack
    await node.start(text, dataplane=dataplane)
    assert (node.table.objects.chains, node.sockets) == ({}, [])
    assert node.run_check(REFUSED, takes_path=False) == REFUSED
    with (
        pytest.raises(KeepaliveError, match="probes cannot reach"),
        node.relay.carrying(Mock(), None, node.rs),
    ):
        pass


async def test_probes_cannot_be_carried_into_another_namespace(node):
    await node.start("net_namespace_ipvs apart\n" + service())
    with (
        pytest.raises(KeepaliveError, match="probes cannot reach"),
        node.relay.carrying(Mock(), None, node.rs),
    ):
        pass


async def test_a_check_that_misses_its_path_removes_no_server_and_adds_one_at_its_second_miss(node):
    await node.start(service())
    assert node.run_check(REFUSED, takes_path=True) == REFUSED
    verdicts = [node.run_check(verdict, takes_path=False) for verdict in (PASSED, REFUSED, PASSED)]
    assert verdicts == [MISSED, MISSED, PASSED]
    (problem,) = node.relay.problems()
    assert (problem.kind, "misses its path" in problem.what) == ("check_not_via_service", True)
    unknown = Unknown(Reason.LOCAL_ERROR, "no descriptors")
    assert node.run_check(unknown, takes_path=False) == unknown
    assert (node.run_check(PASSED, takes_path=True), node.relay.problems()) == (PASSED, [])


async def test_the_first_miss_is_logged_once_and_does_not_add_a_server(node, monkeypatch):
    await node.start(service())
    monkeypatch.setattr(module, "log", Mock())
    assert [node.run_check(PASSED, takes_path=False) for _ in range(2)] == [MISSED, PASSED]
    assert module.log.condition.call_count == 1


async def test_a_python_check_without_sockets_of_python_keeps_its_verdicts(node):
    await node.start(service())
    ticket = node.check.ticket()
    node.check = Mock(KIND="PYTHON_CHECK", ticket=lambda: ticket)
    assert node.run_check(REFUSED, takes_path=False) == REFUSED
    assert "opens no TCP connection" in node.relay.problems()[0].evidence
    node.announce()
    assert node.run_check(REFUSED, takes_path=False) == MISSED


async def test_the_checks_of_the_old_file_keep_their_path_until_the_reload_is_over(node):
    await node.start(service())
    node.run_check(PASSED, takes_path=False)
    new = loaded(service(("", "10.0.0.2", "192.0.2.2"))).config
    await node.relay.prepare(new)
    node.announce()
    assert (node.destination(), len(node.relay.problems()), len(node.sockets)) == (node.virtual, 1, 1)
    await node.relay.configure(new)
    assert (node.run_check(REFUSED, takes_path=False), node.relay.problems()) == (REFUSED, [])


async def test_a_check_with_a_mark_of_its_own_is_reported(node):
    await node.start(service(check="TCP_CHECK {\nfwmark 3\n}"))
    assert [problem.evidence for problem in node.relay._unrelayed_checks.problems] == [
        "TCP_CHECK has a fwmark of its own"
    ]
