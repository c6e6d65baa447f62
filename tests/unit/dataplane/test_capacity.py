"""The component that watches conntrack, second by second, on a table in memory.

tests/namespaces/test_load.py and tests/kernel/test_load_ipvs.py have the same with the real kernel."""

import struct
from ipaddress import ip_address

import pytest
from lab.chain import LOCAL, POOLS, SERVERS, VIP, service

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.dataplane import flows
from keepalive_py.dataplane.capacity import component, entries, growth, kernel
from keepalive_py.dataplane.capacity.scan_schedule import ScanSchedule
from keepalive_py.dataplane.session_rules.timeouts import TCP_DEFAULTS
from keepalive_py.kernel import conntrack
from keepalive_py.kernel.codecs.conntrack import ASSURED, OFFLOADED, TCP_STATES, Flow, decode, decode_details
from keepalive_py.kernel.codecs.netlink import attribute
from keepalive_py.net import NFTABLES
from keepalive_py.plan.fwmarks import NO_MARKS
from keepalive_py.sessions import kernel as sessions
from keepalive_py.sessions.owners import Owners
from keepalive_py.sessions.port_usage import AddressUsage
from keepalive_py.system import registry

TCP, UDP = 6, 17
CLIENT, VIRTUAL, LOCAL_ADDRESS, SERVER = (
    ip_address(address).packed for address in ("10.1.0.2", VIP[4], LOCAL[4], SERVERS["a"][4])
)
SERVICES = service(4, 80) + service(4, 5432) + service(4, 53, protocol="UDP")
WEB, DATABASE, DNS = f"TCP {VIP[4]}:80", f"TCP {VIP[4]}:5432", f"UDP {VIP[4]}:53"
FIVE_DAYS = 432_000


def encode(flow, state, seconds_left, status=ASSURED):
    """Return an entry as the kernel lists it."""

    def ends(kind, source, source_port, destination, destination_port):
        addresses = attribute(1, attribute(1, source) + attribute(2, destination))
        ports = attribute(2, source_port.to_bytes(2)) + attribute(3, destination_port.to_bytes(2))
        return attribute(kind, addresses + attribute(2, attribute(1, bytes([flow.protocol])) + ports))

    raw = ends(1, flow.client, flow.client_port, flow.virtual, flow.virtual_port)
    raw += ends(2, flow.server, flow.server_port, flow.local, flow.local_port)
    raw += attribute(3, struct.pack(">I", status)) + attribute(7, struct.pack(">I", seconds_left))
    if state:
        raw += attribute(4, attribute(1, attribute(1, bytes([TCP_STATES.index(state)]))))
    return raw


def flow_to(protocol, port, number=2000):
    return Flow(protocol, CLIENT, number, VIRTUAL, port, LOCAL_ADDRESS, number, SERVER, 7000)


def configuration(text):
    return load("/lb.conf", Documents({"/lb.conf": POOLS + text}), ReadOptions(), REGISTRY).config


class Node:
    """A `Capacity` whose kernel and clock the test controls."""

    def __init__(self):
        self.now = 1000.0
        self.limit = 100
        self.table = {}
        self.failures = {"drop": 0, "insert_failed": 0, "early_drop": 0}
        self.limits = {}
        self.capacity = component.Capacity(None, NFTABLES, lambda: NO_MARKS, self._shorten)
        self._next_port = 2000

    def _shorten(self, limits):
        self.limits = {str(key): seconds for key, seconds in limits.items()}

    def read_number(self, name):
        numbers = {"count": len(self.table), "max": self.limit, "buckets": self.limit}
        return (numbers | {"udp_timeout": 30, "udp_timeout_stream": 120})[name]

    def delete(self, deleted):
        for flow in deleted:
            del self.table[flow]

    def add(self, count, protocol, port, state, seconds_left, status=ASSURED, first_port=None):
        for number in range(count):
            self._next_port += 1
            flow = flow_to(protocol, port, self._next_port)
            if first_port:
                flow = flow._replace(local_port=first_port + number)
            self.table[flow] = encode(flow, state, seconds_left, status)

    def count(self, port):
        return sum(flow.virtual_port == port for flow in self.table)

    async def configure(self, *settings, services=SERVICES):
        lines = "\n".join(("conntrack_memory 0", *settings))
        await self.capacity.configure(configuration(f"global_defs {{\n{lines}\n}}\n{services}"))
        await self.capacity._condition.pause()  # the test calls each round

    async def tick(self, seconds=1):
        """Return the problems after so many seconds, by kind."""
        self.now += seconds
        problems = await self.capacity._check() + self.capacity._ended_connections.problems
        return {problem.kind: problem for problem in problems}


@pytest.fixture
async def node(monkeypatch):
    with registry.ProblemRegistry().use():
        made = Node()

        async def at_no_cost(namespace, work):
            return work(), 0.0

        monkeypatch.setattr(component, "timed_in_thread", at_no_cost)
        monkeypatch.setattr(component, "time", type("Clock", (), {"monotonic": lambda: made.now}))
        monkeypatch.setattr(conntrack, "read_number", made.read_number)
        monkeypatch.setattr(conntrack, "read_failures", lambda: dict(made.failures))
        monkeypatch.setattr(sessions, "conntrack_entries", lambda: (len(made.table), made.limit))
        monkeypatch.setattr(sessions, "entries", lambda *_, **__: (raw for raw in list(made.table.values())))
        monkeypatch.setattr(sessions, "copy_time", lambda: 0)
        monkeypatch.setattr(kernel, "read_tcp_settings", lambda: TCP_DEFAULTS)
        monkeypatch.setattr(flows, "delete", made.delete)
        monkeypatch.setattr(growth, "write_setting", lambda path, _: pytest.fail(f"{path} is the host's"))
        await made.configure()
        yield made
        await made.capacity.close(keep_table=True)


def classify(raw, services=SERVICES):
    timeouts = {(TCP, "ESTABLISHED"): [300, FIVE_DAYS], (TCP, "TIME_WAIT"): [62], (UDP, "UDP"): [30, 300]}
    owners = Owners.of_config(configuration(services), NO_MARKS)
    return entries.Classifier(owners, timeouts, frozenset({LOCAL_ADDRESS})).classify(raw)


@pytest.mark.parametrize(
    ("flow", "state", "seconds_left", "status", "kind", "idle_time"),
    [
        (flow_to(TCP, 80), "ESTABLISHED", FIVE_DAYS - 1000, ASSURED, "ESTABLISHED", 1000),
        (flow_to(TCP, 80), "ESTABLISHED", 290, ASSURED, "ESTABLISHED", 10),
        (flow_to(TCP, 80), "ESTABLISHED", FIVE_DAYS + 1, ASSURED, "ESTABLISHED", 0),
        (flow_to(TCP, 80), "ESTABLISHED", 86_400, ASSURED | OFFLOADED, "PROTECTED", 0),
        (flow_to(TCP, 80), "TIME_WAIT", 40, ASSURED, "TRANSIENT", 22),
        (flow_to(TCP, 80), "SYN_RECV", 40, 0, "TRANSIENT", 0),
        (flow_to(TCP, 80), "CLOSE_WAIT", 1, ASSURED, "PROTECTED", 0),
        (flow_to(TCP, 80), "FIN_WAIT", 1, ASSURED, "PROTECTED", 0),
        (flow_to(TCP, 80)._replace(server=VIRTUAL, server_port=80), "TIME_WAIT", 1, 0, "PROTECTED", 0),
        (flow_to(TCP, 81), "TIME_WAIT", 1, ASSURED, "PROTECTED", 0),
        (flow_to(UDP, 53), "", 30, 0, "TRANSIENT", 0),
        (flow_to(UDP, 53), "", 31, ASSURED, "TRANSIENT", 269),
    ],
)
def test_what_an_entry_is(flow, state, seconds_left, status, kind, idle_time):
    raw = encode(flow, state, seconds_left, status)
    assert decode(raw, 0, untranslated=True) == flow
    entry = classify(raw)
    assert (entry.kind.name, entry.idle_time, entry.is_replaceable) == (kind, idle_time, not status & ASSURED)


@pytest.mark.parametrize(
    ("services", "owner"),
    [
        (service(4, 80) + service(head="fwmark 1"), [WEB]),
        (service(4, 0, "persistence_timeout 9"), [f"TCP {VIP[4]}:0"]),
        (service(head="fwmark 1") + service(head="fwmark 2", to_port=0), ["FWM 1"]),
        (service(head="fwmark 1") + service(head="fwmark 2"), ["FWM 1", "FWM 2"]),
        (service(head="fwmark 1", to_port=0), []),  # its servers keep the port, and this entry does not
        (service(4, 80, protocol="UDP"), []),
    ],
)
def test_the_service_of_an_entry(services, owner):
    entry = classify(encode(flow_to(TCP, 80), "TIME_WAIT", 1), services)
    assert [str(key) for key in entry.service or ()] == owner


@pytest.mark.parametrize(("port", "size"), [(1, 511), (511, 511), (512, 424), (1023, 424), (1024, 64_512)])
def test_privileged_ports_have_small_ranges_of_their_own(port, size):
    assert entries.port_range_of(flow_to(UDP, 53, port)).size == size


async def test_the_trend_warns_of_delays_long_before_anything_is_shortened(node):
    kinds = []
    node.add(44, TCP, 80, "TIME_WAIT", 40)
    for _ in range(4):
        node.add(2, TCP, 80, "TIME_WAIT", 40)
        kinds.append(list(problems := await node.tick()))
    assert kinds == [[], [], ["conntrack_full"], ["conntrack_full"]]
    assert "no room in a minute" in problems["conntrack_full"].evidence
    assert "delays" in problems["conntrack_full"].evidence
    assert (node.limits, node.count(80)) == ({}, 52)
    await node.tick(10)
    assert await node.tick(10) == {}


@pytest.mark.parametrize(("count", "kinds"), [(79, []), (80, ["conntrack_full"])])
async def test_a_level_use_warns_from_four_fifths(node, count, kinds):
    node.add(count, TCP, 5432, "ESTABLISHED", 1000)
    assert list(await node.tick()) == kinds


async def test_the_noisy_service_pays_until_there_is_room_again(node):
    node.add(10, TCP, 5432, "ESTABLISHED", 1000)
    node.add(5, TCP, 80, "TIME_WAIT", 35)
    node.add(50, UDP, 53, "", 200)
    node.add(30, UDP, 53, "", 299)
    problems = await node.tick()
    assert (node.count(5432), node.count(80), node.count(53)) == (10, 5, 30)
    assert node.limits == {DNS: 60}
    assert problems["timeouts_shortened"].where == DNS
    assert f"{DNS} has 84% of them" in problems["conntrack_full"].evidence
    assert {problem.severity.value for problem in problems.values()} == {"warning"}
    status = node.capacity.status()
    assert status["evicted_sessions"] == {"conntrack": 50, "local_ports": 0}
    assert status["shortened_timeouts"] == [{"service": DNS, "seconds": 60}]

    await node.tick(20)
    assert node.limits == {DNS: 60}
    node.table.clear()
    assert await node.tick(20) == {}
    assert node.limits == {}


async def test_closed_connections_of_all_ages_lose_the_oldest_half_first(node):
    for seconds_left in range(1, 63, 2):
        node.add(3, TCP, 80, "TIME_WAIT", seconds_left)
    await node.tick()
    assert node.limits == {WEB: 30}
    assert min(decode_details(raw, 0, len(raw))[1] for raw in node.table.values()) == 33

    node.add(50, TCP, 80, "TIME_WAIT", 29)  # new ones, which have the shorter timeout
    await node.tick()
    assert node.limits == {WEB: 15}
    assert sum(decode_details(raw, 0, len(raw))[1] == 29 for raw in node.table.values()) == 50


async def test_a_reload_without_the_service_ends_its_shorter_timeout(node):
    node.add(95, UDP, 53, "", 200)
    await node.tick()
    await node.configure(services=service(4, 80))
    assert "timeouts_shortened" not in await node.tick()
    assert node.limits == {}


async def test_replaced_entries_are_no_dropped_connections(node):
    node.add(20, TCP, 5432, "ESTABLISHED", 1000)
    node.add(80, UDP, 9, "", 1, status=0)
    await node.tick()
    node.failures["early_drop"] = 500
    problem = (await node.tick())["conntrack_full"]
    assert problem.severity.value == "warning"
    assert "traffic that belongs to no service has 80% of them" in problem.evidence
    assert "replacing" in problem.evidence
    assert len(node.table) == 100
    assert node.capacity.status()["dropped_connections"] == {"conntrack": 0, "local_ports": 0}
    assert registry.current().overload == registry.Overload()


async def test_dropped_connections_are_critical_for_five_seconds(node):
    node.add(100, TCP, 5432, "ESTABLISHED", FIVE_DAYS - 10)
    await node.tick()
    node.failures["drop"] = 7
    severities = [(await node.tick())["conntrack_full"].severity.value for _ in range(5)]
    assert severities == ["critical"] * 5
    assert registry.current().overload.concerns(SERVER, 1)
    assert (await node.tick())["conntrack_full"].severity.value == "warning"
    assert not registry.current().overload.concerns(SERVER, 1)
    assert node.capacity.status()["dropped_connections"] == {"conntrack": 7, "local_ports": 0}
    assert len(node.table) == 100


@pytest.mark.parametrize(
    ("settings", "idle_time", "left"),
    [
        ([], 901, 90),
        ([], 900, 100),
        (["keep_idle_connections"], 100_000, 100),
        (["lvs_timeouts tcp 7200"], 7200, 100),
        (["lvs_timeouts tcp 60"], 900, 100),
    ],
)
async def test_when_established_connections_end(node, settings, idle_time, left):
    await node.configure(*settings)
    node.add(100, TCP, 5432, "ESTABLISHED", FIVE_DAYS - idle_time)
    await node.tick()
    assert len(node.table) == 100
    node.failures["drop"] = 1
    await node.tick()
    problems = await node.tick()  # without a new drop, no further ones end
    assert len(node.table) == left
    assert ("idle_connections_ended" in problems) == (left < 100)
    if left < 100:
        ended = problems["idle_connections_ended"]
        assert (ended.where, ended.severity.value) == (DATABASE, "critical")


async def test_a_race_of_two_datagrams_is_no_shortage(node):
    node.add(10, UDP, 53, "", 200)
    await node.tick()
    node.failures.update(drop=3, insert_failed=3)
    assert await node.tick() == {}
    assert node.capacity.status()["dropped_connections"] == {"conntrack": 0, "local_ports": 0}


@pytest.mark.slow
async def test_drops_in_a_range_that_no_sample_shows_are_counted_and_concern_only_its_server(node):
    node.limit = 100_000
    node.add(3000, TCP, 5432, "ESTABLISHED", 1000)
    node.add(511, TCP, 80, "ESTABLISHED", FIVE_DAYS, first_port=1)
    assert await node.tick() == {}
    node.failures.update(drop=3, insert_failed=3)
    problem = (await node.tick())["local_address_full"]
    assert (problem.where, problem.severity.value) == (f"local address {LOCAL[4]}", "critical")
    assert "100% of its ports" in problem.evidence
    assert f"below 1024; {WEB} has 100% of them" in problem.evidence
    assert node.capacity.status()["dropped_connections"] == {"conntrack": 0, "local_ports": 3}
    assert registry.current().overload == registry.Overload(False, frozenset({(SERVER, 7000)}))
    assert node.capacity.port_usage()["full"][0]["busiest_sessions"] == 511


async def test_drops_just_before_a_remedy_are_counted(node):
    node.limit = 100_000
    node.add(511, UDP, 53, "", 200, first_port=1)
    await node.tick()
    assert not node.table
    node.failures.update(drop=64, insert_failed=64)
    await node.tick()
    assert node.capacity.status()["dropped_connections"] == {"conntrack": 0, "local_ports": 64}


@pytest.mark.slow
async def test_ports_that_fill_quickly_are_freed_without_a_count_of_all_entries(node, monkeypatch):
    monkeypatch.setattr(kernel, "scan_all", lambda _: pytest.fail("the ports run out meanwhile"))
    monkeypatch.setattr(sessions, "_sweep", lambda family: None)
    node.limit = 1_000_000
    node.add(54_000, UDP, 53, "", 200)
    await node.tick()
    assert node.limits == {}
    node.add(5000, UDP, 53, "", 300)
    await node.tick()
    assert (node.limits, len(node.table)) == ({DNS: 60}, 5000)


@pytest.mark.slow
@pytest.mark.parametrize("counted_before", [False, True])
async def test_crowded_ports_are_counted_soon_after_a_burst(node, monkeypatch, counted_before):
    async def at_a_cost(namespace, work):
        return work(), 1.5 if work.func is kernel.scan_all else 0.2

    monkeypatch.setattr(component, "timed_in_thread", at_a_cost)
    monkeypatch.setattr(sessions, "_sweep", lambda family: None)
    node.limit = 1_000_000
    node.add(54_000, TCP, 80, "ESTABLISHED", FIVE_DAYS)
    await node.tick()
    if counted_before:  # the next count is then not due at the first sample after the burst
        await node.tick(101)
        assert node.capacity._scan.is_exact
    node.add(5000, TCP, 80, "ESTABLISHED", FIVE_DAYS)
    await node.tick()
    assert not node.capacity._scan.is_exact

    for _ in range(45):
        await node.tick()
    assert node.capacity._scan.is_exact
    assert node.capacity.port_usage()["full"][0]["busiest_sessions"] == 59_000

    monkeypatch.setattr(kernel, "scan_sample", lambda *_, **__: pytest.fail("nothing has changed"))
    await node.tick(30)


def test_a_sample_is_urgent_when_the_new_entries_can_have_crowded_a_range():
    schedule = ScanSchedule()
    schedule.note_sample(100, cost=0.1, entries=80_000, used_ports=40_000)
    assert not schedule.may_run_out_of_ports(90_000)
    assert schedule.may_run_out_of_ports(92_000)
    schedule.note_sample(101, cost=0.1, entries=110_000, used_ports=55_000)
    assert not schedule.may_run_out_of_ports(110_100)


def test_a_postponed_exact_scan_causes_no_sample_before_it_is_due():
    schedule = ScanSchedule()
    schedule.note_exact_scan(100, cost=2)
    schedule.note_sample(110, cost=0.1, entries=5000)
    schedule.postpone_exact_scan()
    assert not schedule.is_sample_due(139, 5000, is_urgent=False)
    assert schedule.is_sample_due(140, 5000, is_urgent=False)


def test_a_nearly_empty_table_is_sampled_rarely_until_it_grows():
    schedule = ScanSchedule()
    schedule.note_sample(100, cost=0.01, entries=50)
    assert not schedule.is_sample_due(129, 60, is_urgent=False, has_room=True)
    assert schedule.is_sample_due(130, 60, is_urgent=False, has_room=True)
    assert schedule.is_sample_due(101, 2000, is_urgent=False, has_room=True)
    assert schedule.is_sample_due(110, 60, is_urgent=False, has_room=False)


def test_a_reading_is_followed_by_a_pause_in_proportion_to_its_cost():
    schedule = ScanSchedule()
    assert schedule.is_sample_due(0, 0, is_urgent=False)
    schedule.note_sample(100, cost=0.1, entries=5000)
    for entries_now, is_urgent, pause in ((5000, False, 50), (7000, False, 5), (5000, True, 0.4)):
        assert not schedule.is_sample_due(100 + 0.99 * pause, entries_now, is_urgent=is_urgent)
        assert schedule.is_sample_due(100 + 1.01 * pause, entries_now, is_urgent=is_urgent)
    schedule.note_exact_scan(100, cost=2)
    for is_urgent, pause in ((False, 40), (True, 8)):
        assert not schedule.is_exact_scan_due(99 + pause, is_urgent=is_urgent)
        assert schedule.is_exact_scan_due(100 + pause, is_urgent=is_urgent)
    schedule.forget()
    assert schedule.is_sample_due(100, 5000, is_urgent=False)
    assert schedule.is_exact_scan_due(100, is_urgent=False)


@pytest.mark.parametrize(
    ("server", "port"), [(SERVER, 80), (bytes([255] * 4), 80), (VIRTUAL, 79), (VIRTUAL, 81)]
)
def test_another_address_or_another_port_is_a_translation(server, port):
    flow = flow_to(TCP, 80)._replace(server=server, server_port=port)
    assert classify(encode(flow, "TIME_WAIT", 1)).kind is entries.Kind.TRANSIENT


def test_a_health_check_belongs_to_no_firewall_mark():
    check = flow_to(TCP, 7000)._replace(virtual=SERVER)
    assert classify(encode(check, "TIME_WAIT", 1), service(head="fwmark 1")).service is None


def test_each_address_and_mark_of_a_group_is_a_service():
    group = f"virtual_server_group web {{\n{VIP[4]} 80\n{VIP[4]} 443\nfwmark 1\n}}\n"
    assert len(Owners.of_config(configuration(group + service(head="group web")), NO_MARKS).servers) == 3


def test_shorter_timeouts_concern_only_transient_entries():
    possible = {
        (TCP, "ESTABLISHED"): [300],
        (TCP, "FIN_WAIT"): [120],
        (TCP, "CLOSE"): [10],
        (UDP, "UDP"): [30, 300],
    }
    assert entries.with_short_timeouts(possible, [15, 60]) == possible | {(UDP, "UDP"): [15, 30, 60, 300]}


async def test_the_entries_of_other_programs_are_never_deleted(node):
    node.add(15, UDP, 9, "", 200)
    node.add(5, TCP, 22, "ESTABLISHED", 1000)
    node.add(80, UDP, 53, "", 200)
    await node.tick()
    assert (node.count(9), node.count(22), node.count(53)) == (15, 5, 0)


async def test_many_entries_are_deleted_in_batches_while_the_table_is_read(node, monkeypatch):
    batches = []
    monkeypatch.setattr(flows, "delete", lambda batch: batches.append(len(batch)))
    node.limit = 500
    node.add(500, UDP, 53, "", 200, first_port=1)  # the table and their range of ports both need a remedy
    await node.tick()
    assert batches == [200, 200, 100]


@pytest.mark.parametrize(("count", "size"), [(5000, 2000), (1_000_099, 10_000), (9_000_000, 20_000)])
def test_a_sample_has_one_entry_in_a_hundred_within_bounds(monkeypatch, count, size):
    sizes = []
    monkeypatch.setattr(sessions, "conntrack_entries", lambda: (count, 10**7))
    monkeypatch.setattr(sessions, "sample_entries", lambda size, must_sweep: sizes.append(size) or ([], 2.0))
    assert kernel.scan_sample(entries.Classifier(None, {}, frozenset())).table.limit == 10**7
    assert sizes == [size]


@pytest.mark.parametrize(("count", "is_swept"), [(179_999, False), (180_000, True)])
def test_expired_entries_are_freed_before_a_table_counts_as_under_pressure(monkeypatch, count, is_swept):
    sweeps = []
    monkeypatch.setattr(sessions, "conntrack_entries", lambda: (count, 200_000))
    monkeypatch.setattr(
        sessions, "sample_entries", lambda _, must_sweep: sweeps.append(must_sweep) or ([], 2.0)
    )
    kernel.scan_sample(entries.Classifier(None, {}, frozenset()))
    assert sweeps == [is_swept]


async def test_a_copy_from_another_node_and_an_entry_with_an_earlier_timeout_are_not_idle(node, monkeypatch):
    monkeypatch.setattr(sessions, "copy_time", lambda: 777)
    possible = kernel.read_possible_timeouts(configuration(SERVICES), None, {(UDP, "UDP"): [45]})
    assert (possible[TCP, "ESTABLISHED"], 45 in possible[UDP, "UDP"]) == ([300, 777, FIVE_DAYS], True)
    assert [state for protocol, state in possible if protocol == TCP] == list(TCP_STATES[1:9])


@pytest.mark.parametrize(
    ("forwarder", "services", "is_watched"),
    [
        (NFTABLES, service(method="NAT"), True),
        (NFTABLES, "", False),
        ("ipvs", service(method="NAT"), False),
        ("ipvs", service(4, 80, "laddr_group_name pool4", method="NAT"), False),
        ("ipvs", service(), True),
        (component.PATCHED, service(), True),
        (component.PATCHED, service(method="NAT"), False),
        ("dpvs", service(), False),
    ],
)
async def test_only_a_node_whose_services_use_conntrack_or_local_ports_is_watched(
    node, monkeypatch, virtual_clock, forwarder, services, is_watched
):
    readings = []
    capacity = component.Capacity(None, forwarder, lambda: NO_MARKS, dict)

    async def check():
        readings.append(virtual_clock.elapsed)

    monkeypatch.setattr(
        capacity, "_check_patched_kernel" if forwarder == component.PATCHED else "_check", check
    )
    await capacity.configure(configuration(services))
    await virtual_clock.advance(2.5)
    await capacity.close(keep_table=True)
    assert (readings, capacity.status()) == (pytest.approx([0, 1, 2] * is_watched), {})


@pytest.mark.parametrize("is_crowded", [False, True])
async def test_the_ports_of_a_patched_kernel_are_read_every_ten_seconds_if_any_can_be_crowded(
    node, monkeypatch, is_crowded
):
    usage = AddressUsage(ip_address(LOCAL[4]), 1, 6, "a server", 6, 7)
    monkeypatch.setattr(sessions, "local_ports", lambda: 7)
    monkeypatch.setattr(sessions, "services", list)
    monkeypatch.setattr(sessions, "read", list)
    monkeypatch.setattr(kernel, "may_be_crowded", lambda *_: is_crowded)
    readings = [[usage], []]
    monkeypatch.setattr(kernel, "address_usage", lambda *_: readings.pop(0))
    for seconds, is_full in ((0, is_crowded), (9, is_crowded), (1, False)):
        node.now += seconds
        problems = await node.capacity._check_patched_kernel()
        assert [problem.severity.value for problem in problems] == ["warning"] * is_full
        assert [row["ports_used_ratio"] for row in node.capacity.port_usage()["full"]] == [0.8571] * is_full


@pytest.mark.parametrize(("count", "is_read"), [(49, False), (50, True), (51, True)])
async def test_without_local_addresses_the_entries_are_read_only_in_a_half_full_table(node, count, is_read):
    await node.configure(services=service(method="NAT"))
    node.add(count, TCP, 80, "ESTABLISHED", 1000)
    await node.tick()
    assert (node.capacity._scan is not None) == is_read


async def test_ended_connections_are_a_problem_for_two_minutes(virtual_clock, node):
    node.add(100, TCP, 5432, "ESTABLISHED", 1000)
    await node.tick()
    node.failures["drop"] = 1
    assert "conntrack_memory" in (await node.tick())["idle_connections_ended"].remedy
    for seconds, is_reported in ((119.5, True), (1, False)):
        await virtual_clock.advance(seconds)
        assert ("idle_connections_ended" in await node.tick()) == is_reported


@pytest.mark.parametrize(
    ("protocol", "port", "state", "left", "limits"),
    [(TCP, 80, "TIME_WAIT", 20, {}), (UDP, 53, "", 260, {DNS: 60})],
)
async def test_tcp_and_udp_return_to_their_own_usual_timeouts(node, protocol, port, state, left, limits):
    node.add(95, protocol, port, state, left)
    await node.tick()
    assert list(node.limits.values()) == [30]
    node.add(20, protocol, port, state, 30)
    await node.tick(20)
    assert node.limits == limits
