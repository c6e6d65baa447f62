"""What the observer's rules count and hold back, and what `KernelSource` reads. The kernel is a model."""

import asyncio
import struct
from functools import partial
from ipaddress import ip_address
from itertools import combinations, product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from nft_model import ACK, FIN, LOOPBACK, RST, SYN, Packet, Table, datagram_on_loopback, segment
from strategies import loaded

from keepalive_py.config.model import Forwarding
from keepalive_py.dataplane.table_reconciler import ManagedTable
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.lifecycle import start
from keepalive_py.kernel.codecs.nft_expressions import STATUS_SNAT
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint
from keepalive_py.kernel_resources import FORWARD, OUTPUT, POSTROUTING, PREROUTING, PROXIED, Hooks
from keepalive_py.net import Endpoint, Family
from keepalive_py.observer import kernel_source, rules
from keepalive_py.observer.kernel_source import KernelSource
from keepalive_py.observer.source import Reading
from keepalive_py.observer.targets import ForwardingMode, Members, Target, names_of
from keepalive_py.system import registry
from keepalive_py.wire import probes

VIP, SERVER, CLIENT, STRANGER = "192.0.2.1", "10.0.0.1", "198.51.100.7", "198.51.100.8"
LOCAL_ADDRESSES = "local_address_group pool {\n10.200.0.1\n}\n"


def address(text, version):
    return text if version == 4 else f"fd00::{text}"


def service(*lines, method="NAT", head=f"{VIP} 80", server=f"{SERVER} 8080", protocol="TCP"):
    settings = "\n".join((f"protocol {protocol}", "lvs_sched rr", f"lvs_method {method}", *lines))
    return f"virtual_server {head} {{\n{settings}\nreal_server {server} {{\n}}\n}}\n"


class Heartbeat:
    """Sends its datagram through the model, unless loopback is down."""

    def __init__(self, node, mark, port, _namespace):
        self._node = node
        self._packet = Packet(datagram_on_loopback(port), mark=mark, interface=LOOPBACK)
        node.heartbeats.append(self)

    def send(self):
        self._node.beats += 1
        if self._node.has_loopback:
            assert self._node.table.run(OUTPUT, self._packet) == "drop"

    def close(self):
        self._node.heartbeats.remove(self)


class Node:
    """A `KernelSource` with its kernel and clock. The methods send the packets of NAT by their hooks."""

    def __init__(self):
        self.table = Table()
        self.heartbeats = []  # that are open
        self.beats = 0
        self.has_loopback = True
        self.poll_cost = 0.0
        self.processor_time = 50.0
        self.rescheduled = []
        self.source = None

    async def start(self, text, dataplane="ipvs", version=4):
        self.dataplane = dataplane
        self.version = version
        self.source = KernelSource(
            dataplane, None, Mock(is_restoring_services=False), self.rescheduled.append
        )
        await self.reload(text)

    async def reload(self, text):
        self.config = loaded(text).config
        self.members = Members(start(self.config, 0)[0])
        self.rs = self.members.services[0].servers[0].rs
        self.mode, self.name = next(names_of(self.members.services[0], self.rs))
        await self.keep()

    async def keep(self, *released):
        await self.source.keep(self.config, self.members, set(released))

    async def sleep(self, seconds):
        self.table.now += seconds

    def thread_time(self):
        self.processor_time += self.poll_cost
        return self.processor_time

    async def poll_for(self, seconds):
        end = self.table.now + seconds
        while self.table.now < end - 0.01:
            await self.source.waiting()

    def target(self, port=8080):
        return Target(self.mode, encode_endpoint(self.rs.endpoint.address, port))

    def counts(self, port=8080):
        """Return the SYNs, the handshakes, and the SYNs and refusals of known clients."""
        return self.source.counts(self.target(port))[:4]

    def _ends(self, client, port, server_port):
        return (address(client, self.version), port), (address(SERVER, self.version), server_port)

    def arrive(self, vip=VIP, flags=SYN, port=1, **facts):
        ends = (address(CLIENT, self.version), port), (address(vip, self.version), 80)
        assert self.table.run(PREROUTING, Packet(segment(*ends, flags), **facts)) == "accept"

    def request(self, client=CLIENT, port=1, server_port=8080, flags=SYN, acknowledged=0, **facts):
        data = segment(*self._ends(client, port, server_port), flags, acknowledged=acknowledged)
        first_hook = OUTPUT if self.dataplane == "ipvs" or facts.get("is_from_this_host") else FORWARD
        for hook in (first_hook, POSTROUTING):
            assert self.table.run(hook, Packet(data, **facts)) == "accept"

    def answer(self, flags, client=CLIENT, port=1, server_port=8080, sequence=0, **facts):
        data = segment(*reversed(self._ends(client, port, server_port)), flags, sequence)
        return self.table.run(FORWARD, Packet(data, **facts))

    def connect(self, **ends):
        self.request(**ends)
        assert self.answer(SYN | ACK, **ends) == "accept"

    def reset(self, **ends):
        return self.answer(RST | ACK, **ends)

    def reject(self, client=CLIENT, port=1, server_port=8080, flags=SYN, kind=None, code=3, quoted=20):
        """Send an ICMP error that quotes so many bytes of TCP. By default the port is unreachable."""
        request = segment(*self._ends(client, port, server_port), flags)
        protocol, unreachable = (1, 3) if self.version == 4 else (58, 1)
        error = struct.pack(">BB6x", kind or unreachable, code) + request[: len(request) - 20 + quoted]
        ends = (ip_address(address(text, self.version)) for text in (SERVER, client))
        return self.table.run(FORWARD, Packet(probes.ip_packet(*ends, protocol, error)))


@pytest.fixture
async def node(monkeypatch):
    node = Node()
    replacements = {
        "ManagedTable": partial(ManagedTable, kind=lambda *_: node.table),
        "NamedTable": lambda *_: node.table,
        "Heartbeat": partial(Heartbeat, node),
        "is_conntrack_full": lambda: False,
        "asyncio": SimpleNamespace(sleep=node.sleep, to_thread=asyncio.to_thread),
        "time": SimpleNamespace(monotonic=lambda: node.table.now, thread_time=node.thread_time),
    }
    for name, value in replacements.items():
        monkeypatch.setattr(kernel_source, name, value)
    with registry.ProblemRegistry().use():
        yield node
        await node.source.close()
    assert (node.table.objects.chains, node.heartbeats) == ({}, [])
    assert (await node.source.waiting(), node.source.read_all()) == ({}, Reading({}, {}, {}))


@pytest.fixture(params=[("ipvs", 4), ("nftables", 6)], ids=str)
async def nat(request, node):
    """A node with redispatch, in each dataplane and family."""
    dataplane, version = request.param
    text = service(
        "redispatch", head=f"{address(VIP, version)} 80", server=f"{address(SERVER, version)} 8080"
    )
    await node.start(text, dataplane, version)
    return node


refusals = pytest.mark.parametrize("refuse", [Node.reset, Node.reject])


async def test_a_server_is_waited_for_until_it_answers(nat):
    nat.request()
    assert await nat.source.waiting() == {nat.target(): pytest.approx(0.05)}
    assert nat.counts() == (1, 0, 0, 0)
    for _ in range(2):  # a repeated answer does not count
        nat.answer(SYN | ACK)
    assert nat.counts() == (1, 1, 0, 0)
    nat.table.now -= 0.05  # so that the next poll comes directly after the answer
    assert await nat.source.waiting() == {}
    nat.table.now += 7
    assert nat.source.counts(nat.target()).idle == pytest.approx(7)


async def test_a_syn_is_a_suspicion_until_after_its_repetition_and_can_be_answered_for_eight_seconds(nat):
    nat.request(port=1)
    nat.request(port=2)
    nat.table.now += 1.35
    assert await nat.source.waiting() == {nat.target(): pytest.approx(1.4)}
    nat.table.now += 0.1
    assert await nat.source.waiting() == {}
    nat.table.now += 6.3
    nat.answer(SYN | ACK, port=1)
    nat.table.now += 0.3
    nat.answer(SYN | ACK, port=2)
    assert nat.counts() == (2, 1, 0, 0)


async def test_a_client_that_keeps_repeating_its_syn_stays_known_and_never_looks_new(nat):
    nat.request()
    for pause in (1, 2, 4):
        nat.table.now += pause
        nat.request()
    nat.table.now += 3
    assert [left_ms for _, left_ms in nat.table.expirations(f"pending_{nat.mode.name}")] == [4000]


async def test_only_the_syns_of_clients_to_this_server_count(nat):
    for flags in (ACK, SYN | ACK, SYN | RST, SYN | FIN):
        nat.request(flags=flags)
    nat.request(server_port=8081)
    nat.request(is_from_this_host=True)
    assert (nat.counts(), await nat.source.waiting()) == ((0, 0, 0, 0), {})


@refusals
async def test_a_client_is_known_for_a_minute_after_an_answer(nat, refuse):
    nat.connect()
    for seconds in (59.5, 1):
        nat.table.now += seconds
        for client in (CLIENT, STRANGER):
            nat.request(client, port=2)
            refuse(nat, client=client, port=2)
        assert nat.counts()[2:] == (1, 1)


@refusals
async def test_a_refusal_is_held_back_until_the_client_has_repeated_its_syn(nat, refuse):
    verdicts = [refuse(nat)]
    for seconds in (1.4, 0.2, 6.2, 0.4):
        await nat.poll_for(seconds)
        verdicts.append(refuse(nat))
    assert verdicts == ["drop", "drop", "accept", "accept", "drop"]
    assert refuse(nat, port=2) == "drop"
    assert refuse(nat, server_port=8081) == "accept"


@refusals
async def test_refusals_pass_a_second_after_the_daemon_hangs(nat, refuse):
    nat.table.now += 0.9
    assert refuse(nat, port=1) == "drop"
    nat.table.now += 0.2
    assert refuse(nat, port=2) == "accept"


@refusals
async def test_the_refusals_of_a_released_server_pass(nat, refuse):
    nat.connect()
    await nat.keep((nat.mode, nat.name))
    assert refuse(nat) == "accept"
    await nat.keep()
    assert refuse(nat) == "drop"
    assert nat.counts() == (1, 1, 0, 2)


async def test_only_the_refusal_of_a_syn_counts(nat):
    nat.connect()
    assert nat.reset(sequence=1) == nat.answer(RST) == nat.answer(ACK) == "accept"
    assert nat.reject(flags=ACK) == nat.reject(kind=11) == "accept"
    assert (nat.counts()[3], await nat.source.waiting()) == (0, {})
    assert nat.reject(quoted=8) == nat.reset() == "drop"
    assert (nat.counts()[3], list(await nat.source.waiting())) == (2, [nat.target()])


async def test_a_packet_of_an_established_connection_meets_only_one_rule_at_a_hook(nat):
    data = segment((address(CLIENT, nat.version), 1), (address(SERVER, nat.version), 8080), ACK | FIN)
    for hook in (PREROUTING, FORWARD, OUTPUT):
        nat.table.rules_run = 0
        assert (nat.table.run(hook, Packet(data)), nat.table.rules_run) == ("accept", 1)


async def test_a_packet_that_is_too_large_is_not_refused(nat):
    """Code 4 asks for smaller packets in IPv4, and is the unreachable port in IPv6."""
    assert nat.reject(code=4) == ("accept" if nat.version == 4 else "drop")


@refusals
async def test_without_redispatch_refusals_are_only_counted(node, refuse):
    await node.start(service("observe_clients"))
    node.connect()
    assert (refuse(node), node.counts()[3], node.heartbeats) == ("accept", 1, [])


@refusals
@pytest.mark.parametrize("protocol", ["TCP", "UDP"])
async def test_the_clients_of_a_service_without_redispatch_get_their_refusals(node, refuse, protocol):
    await node.start(service("redispatch") + service(head="192.0.2.2 80", protocol=protocol))
    node.arrive(VIP, port=1)
    assert refuse(node, port=1) == "drop"
    node.arrive("192.0.2.2", port=2)
    await node.poll_for(0.4)
    assert refuse(node, port=2) == ("accept" if protocol == "TCP" else "drop")
    assert refuse(node, client=STRANGER, port=2) == "drop"
    await node.poll_for(0.2)
    assert refuse(node, port=2) == "drop"


@pytest.mark.parametrize(("method", "refused"), [("FNAT", [0, 1, 2]), ("NAT", [0, 0, 1])])
async def test_with_fullnat_the_refusal_of_any_client_counts_once(node, method, refused):
    await node.start(LOCAL_ADDRESSES + service("redispatch", "laddr_group_name pool", method=method))
    node.connect()
    counts = []
    for client, status in ((STRANGER, 0), (STRANGER, STATUS_SNAT), (CLIENT, STATUS_SNAT)):
        node.reset(client=client, connection_status=status)
        counts.append(node.counts()[3])
    assert counts == refused


@pytest.mark.parametrize(
    ("dataplane", "methods", "hook"),
    [
        ("nftables", ["NAT"], Hooks.ARRIVED_TRACKED),
        ("ipvs", ["FNAT"], Hooks.ARRIVED_TRACKED),
        ("ipvs", ["FNAT", "NAT"], Hooks.ARRIVED),
        ("ipvs", ["NAT"], Hooks.ARRIVED),
    ],
)
async def test_the_cheap_hook_of_nat_needs_conntrack_for_all_services(node, dataplane, methods, hook):
    blocks = [
        service("observe_clients", "laddr_group_name pool", method=method, head=f"{VIP} {port}")
        for port, method in enumerate(methods, 80)
    ]
    await node.start(LOCAL_ADDRESSES + "".join(blocks), dataplane)
    assert node.table.objects.chains["arrive"].hook == hook


async def test_a_reading_has_the_syns_that_arrive_and_those_that_leave(nat):
    for flags in (SYN, SYN, SYN, ACK, SYN | ACK):
        nat.arrive(flags=flags)
    nat.arrive("192.0.2.2")
    nat.connect()
    nat.request(port=2)
    arrived, begun, completed = nat.source.read_all()
    assert [(key.endpoint, count) for key, count in arrived.items()] == [
        (nat.members.services[0].vs.endpoint, 3)
    ]
    assert (begun, completed) == ({nat.target(): 2}, {nat.target(): 1})


@pytest.mark.parametrize("has_proxy", [False, True])
async def test_the_syn_proxy_counts_no_client_twice_and_gets_its_refusals(node, has_proxy):
    await node.start(service("redispatch", "syn_proxy" * has_proxy))
    node.arrive()
    node.arrive(connection_mark=PROXIED)
    assert list(node.source.read_all().arrived.values()) == [1 if has_proxy else 2]
    node.request(port=1, acknowledged=4711)
    node.request(port=2)
    assert (node.reset(port=1), node.reset(port=2)) == ("accept" if has_proxy else "drop", "drop")


@pytest.mark.parametrize("dataplane", ["ipvs", "nftables"])
async def test_a_server_without_a_port_is_observed_on_those_that_it_has_served_within_a_day(node, dataplane):
    await node.start(service("redispatch", head="fwmark 7", server=f"{SERVER} 0"), dataplane)
    node.request(server_port=22)
    assert (await node.source.waiting(), node.reset(server_port=22)) == ({}, "accept")
    node.connect(server_port=443)
    node.request(server_port=443, port=2)
    assert list(await node.source.waiting()) == [node.target(443)]
    assert node.reset(server_port=443, port=2) == node.reject(server_port=443, port=2) == "drop"
    assert node.source.read_all().begun == {node.target(443): 1, node.target(0): 2}
    await node.keep((node.mode, node.name))
    assert node.reset(server_port=443, port=3) == "accept"
    for seconds, is_observed in ((24 * 3600 - 60, True), (120, False)):
        node.table.now += seconds
        node.request(server_port=443, port=4)
        assert bool(await node.source.waiting()) == is_observed


@pytest.mark.parametrize(
    ("method", "outer", "inner"),
    [
        ("DR", 4, 4),
        ("DR", 6, 6),
        ("TUN", 4, 4),
        ("TUN", 4, 6),
        ("TUN", 6, 4),
        ("TUN type gue port 5555", 6, 6),
        ("TUN type gre", 4, 4),
        ("TUN type gre csum", 4, 6),
    ],
)
async def test_with_dr_and_tun_the_ack_of_the_client_completes_a_handshake(node, method, outer, inner):
    server = address(SERVER, outer)
    virtual = address(VIP, inner)
    with_nat = service("redispatch", head="192.0.2.2 80")
    await node.start(
        service("redispatch", method=method, head=f"{virtual} 80", server=f"{server} 80") + with_nat
    )
    target = Target(node.mode, ip_address(server).packed + encode_endpoint(ip_address(virtual), 80))

    def send(flags, client=CLIENT, port=1, virtual_port=80):
        data = segment((address(client, inner), port), (virtual, virtual_port), flags)
        if method != "DR":
            source = Endpoint(ip_address(address("10.0.0.254", outer)), 4000)
            data = probes.encapsulated(data, source, ip_address(server), node.rs.tunnel)
        packet = Packet(data, next_hop=server, is_from_this_host=method != "DR")
        assert node.table.run(OUTPUT, packet) == "accept"

    send(SYN)
    send(SYN, virtual_port=81)
    send(ACK, port=257)
    send(ACK, client=STRANGER)
    send(RST | ACK)
    assert list(await node.source.waiting()) == [target]
    assert node.source.counts(target)[:4] == (1, 0, 0, 0)
    for _ in range(2):
        send(ACK | FIN)
    assert await node.source.waiting() == {}
    assert node.source.counts(target)[:4] == (1, 1, 0, 0)


@pytest.mark.parametrize(("cost", "pause"), [(0, 0.05), (0.002, 0.1), (1, 0.25)])
async def test_polls_take_a_fiftieth_of_a_processor_and_come_four_to_twenty_times_a_second(node, cost, pause):
    await node.start(service("observe_clients"))
    node.poll_cost = cost
    await node.source.waiting()
    began = node.table.now
    await node.source.waiting()
    assert node.table.now - began == pytest.approx(pause)


async def test_the_heart_beats_about_four_times_a_second_also_with_another_mark(node):
    await node.start(service("redispatch"))
    await node.reload("global_defs {\nmark_bit 12\n}\n" + service("redispatch"))
    node.beats = 0
    await node.poll_for(6)
    assert 20 <= node.beats <= 24
    assert (len(node.heartbeats), node.reset()) == (1, "drop")
    for mark, port in ((1 << 11, 9), (1 << 12, 10)):
        assert (
            node.table.run(OUTPUT, Packet(datagram_on_loopback(port), mark, interface=LOOPBACK)) == "accept"
        )


async def test_a_heartbeat_that_is_not_heard_is_an_error_unless_something_else_explains_it(node, monkeypatch):
    node.has_loopback = False
    with pytest.raises(KeepaliveError, match="redispatch needs UDP"):
        await node.start(service("redispatch"))
    for owner, name, value in (
        (node.table, "repair", lambda: True),
        (kernel_source, "is_conntrack_full", lambda: True),
        (registry.current(), "overload", registry.Overload(is_table_full=True)),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, value)
            await node.keep()


async def test_the_heartbeat_goes_on_while_new_rules_are_written(node, monkeypatch):
    await node.start(service("redispatch"))
    write, open_meanwhile = ManagedTable.write, []

    async def write_and_look(*arguments):
        open_meanwhile.append(len(node.heartbeats))
        await write(*arguments)

    monkeypatch.setattr(ManagedTable, "write", write_and_look)
    await node.reload(service("redispatch", server="10.0.0.2 8080"))
    assert open_meanwhile == [1]


async def test_the_packets_of_dpvs_cannot_be_observed(node):
    with pytest.raises(KeepaliveError, match="does not see the packets of the dataplane dpvs"):
        await node.start(service("redispatch"), "dpvs")


async def test_with_ipvs_a_late_answer_passes_until_its_client_has_gone_to_another_server(node):
    await node.start(service("redispatch") + service("redispatch", head=f"{VIP} 81", server=f"{SERVER} 8081"))
    client = encode_endpoint(ip_address(CLIENT), 1)
    node.request()
    node.table.add("awaited_nat4", client, 1)
    node.table.add("abandoned_nat4", client + node.target().key, 130)
    assert node.answer(SYN | ACK) == "accept"
    node.request(server_port=8081)
    assert node.answer(SYN | ACK) == "drop"
    node.request()  # it gets the first server again
    assert node.answer(SYN | ACK) == "accept"


async def test_only_the_clients_of_nat_with_redispatch_lose_their_entries_of_conntrack(node, monkeypatch):
    deletions = []

    def find_entries(handshakes, services, exempt, *, in_ipvs):
        deletions.append(({target: list(map(str, keys)) for target, keys in services.items()}, exempt))
        return []

    monkeypatch.setattr(kernel_source.waiting_clients, "find_entries", find_entries)
    monkeypatch.setattr(kernel_source.flows, "delete", list)
    await node.start(service("redispatch") + service(head="192.0.2.2 80") + service(head="fwmark 7"))
    direct = Target(node.mode._replace(method=Forwarding.DR), bytes(12))
    await node.source.move_clients([direct], 0.25)
    await node.source.move_clients([node.target(), direct], 0.5)
    assert node.rescheduled == [0.25, 0.5]
    ((services, exempt),) = deletions
    assert services == {node.target(): ["TCP 192.0.2.1:80"]}
    assert list(map(str, exempt)) == ["TCP 192.0.2.2:80", "FWM 7"]


@pytest.mark.parametrize("method", [Forwarding.NAT, Forwarding.DR, Forwarding.TUN])
def test_a_table_with_other_servers_equals_a_new_one(method):
    mode = ForwardingMode(method, Family.INET, Family.INET)
    options = rules.Options(True, False, False, False, True)
    hosts = [ip_address(SERVER) + offset for offset in range(2)]
    names = [host.packed for host in hosts] + [encode_endpoint(host, 80) for host in hosts]
    pools = [pool for size in (1, 2, 3) for pool in combinations(names, size)]
    tables = {pool: rules.table({mode: pool}, (), options) for pool in pools}
    for before, after in product(pools, pools):
        has_same_rules = set(map(len, before)) == set(map(len, after))
        assert rules.with_servers(tables[before], {mode: after}) == (
            tables[after] if has_same_rules else None
        )
