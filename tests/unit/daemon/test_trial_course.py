"""A whole trial on a virtual clock: what it reads of the node, for how long, and what it answers."""

import asyncio
from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from strategies import loaded

from keepalive_py.control.reloads import TrialResult
from keepalive_py.daemon.trial import traffic, trial
from keepalive_py.daemon.trial.node_reader import Changes, ServiceReader, compare
from keepalive_py.daemon.trial.services import ConfiguredServices, find_unaffected
from keepalive_py.daemon.trial.traffic import Traffic
from keepalive_py.daemon.trial.trial import NodeTrial, TrialParts
from keepalive_py.daemon.trial.views import ServerView, ServiceView
from keepalive_py.diagnosis.handshakes import Handshakes
from keepalive_py.diagnosis.server_probes import ProbeResult
from keepalive_py.health.checker_state import CheckState
from keepalive_py.health.lifecycle import start
from keepalive_py.health.service_state import Ejection
from keepalive_py.health.verdict import PASSED, Failed, Reason
from keepalive_py.net import Protocol
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.model import Session
from keepalive_py.system import disk

VIP = ip_address("192.0.2.1")
WEB = "TCP 192.0.2.1:80"
CLIENTS = [ip_address(f"203.0.113.{number}") for number in range(3)]


def service(*lines, hosts=(1, 2), head="192.0.2.1 80", method="NAT", port=80, each=""):
    servers = "".join(f"real_server 10.0.0.{host} {port} {{\n{each}\n}}\n" for host in hosts)
    settings = "\n".join(("protocol TCP", "lvs_sched rr", f"lvs_method {method}", *lines))
    return f"virtual_server {head} {{\n{settings}\n{servers}}}\n"


def services_of(*texts):
    return ConfiguredServices(loaded("".join(texts)).config)


def names(members):
    return [f"{key.endpoint.port} {endpoint}" for key, endpoint in members]


# ---------------------------------------------------------------- two configurations


@pytest.mark.parametrize(
    ("head", "port", "virtual", "expected"),
    [
        ("192.0.2.1 80", 8080, ("192.0.2.1", 80), "10.0.0.1:8080"),
        ("192.0.2.1 80", 8080, ("192.0.2.1", 81), None),
        ("192.0.2.1 80", 8081, ("192.0.2.1", 80), None),
        ("192.0.2.1 0", 0, ("192.0.2.1", 8080), "10.0.0.1:0"),
        ("fwmark 7", 8080, ("192.0.2.9", 80), "10.0.0.1:8080"),
        ("fwmark 7", 8080, ("9.0.0.9", 80), "10.0.0.1:8080"),
        ("fwmark 7", 8080, ("10.0.0.1", 8080), None),  # a health check
        ("10.0.0.1 8080", 8080, ("10.0.0.1", 8080), "10.0.0.1:8080"),
    ],
)
def test_the_server_of_a_connection(head, port, virtual, expected):
    services = services_of(service("persistence_timeout 9", head=head, port=port))
    ends = (ip_address(virtual[0]).packed, virtual[1], b"", 0, bytes([10, 0, 0, 1]), 8080)
    member = services.member_of(Session(Protocol.TCP, CLIENTS[0].packed, 1, *ends, "ESTABLISHED", 60))
    assert (member and str(member[1])) == expected


@pytest.mark.parametrize("rest", ["", "global_defs {\nrouter_id other\n}\n"])
def test_changed_servers_are_probed_first_and_other_services_only_for_a_change_outside_of_services(rest):
    other = service(head="192.0.2.1 443", hosts=(9,))
    old = services_of(other, service(hosts=(1,)))
    new = services_of(rest, other, service(hosts=(1, 2)))
    assert names(new.affected_since(old)) == ["80 10.0.0.2:80", "80 10.0.0.1:80"] + [
        "443 10.0.0.9:80"
    ] * bool(rest)


@pytest.mark.parametrize(("method", "is_changed"), [("FNAT", True), ("NAT", False)])
def test_local_addresses_are_part_of_the_path_only_with_fullnat(method, is_changed):
    text = service("laddr_group_name pool", method=method)
    old, new = (services_of(f"local_address_group pool {{\n10.200.0.{last}\n}}\n", text) for last in (1, 2))
    assert bool(new.changed_since(old)) == is_changed


@pytest.mark.parametrize(
    ("edited", "ports"),
    [
        (service(each="weight 2"), {443}),
        (service() + service(head="192.0.2.1 81"), {80, 443}),
        ("", {443}),
        (service(), set()),
        (service() + service(head="192.0.2.2 80"), set()),
        (service() + "global_defs {\nrouter_id other\n}\n", set()),
        (service() + "local_address_group pool {\n10.0.0.1\n}\n", set()),
    ],
)
def test_the_services_that_an_edit_cannot_affect(edited, ports):
    other = service(head="192.0.2.1 443")
    before, after = (loaded(text + other).config for text in (service(), edited))
    assert {key.endpoint.port for key in find_unaffected(before, after)} == ports


@pytest.mark.parametrize(
    ("before", "after", "lowered"),
    [
        (service(), service("max_connections 9"), ["max_connections"]),
        (service("max_connection_rate 10"), service("max_connection_rate 1"), ["max_connection_rate"]),
        (service("max_connections 9"), service("max_connections 90"), []),
        (service("max_connections 9"), service(), []),
        (service(each="uthreshold 90"), service(each="uthreshold 9"), ["uthreshold"]),
    ],
)
def test_only_a_lower_limit_is_evaluated(before, after, lowered):
    assert list(compare(services_of(before), services_of(after), {}).lowered_limits.values()) == [lowered]


def test_only_the_clients_that_a_list_newly_denies_count_as_denied():
    def with_list(*denied):
        text = "deny_address_group bad {\n" + "".join(f"{client}\n" for client in denied) + "}\n"
        return services_of(
            text,
            service("daddr_group_name bad"),
            service(head="192.0.2.1 443", hosts=range(1, len(denied) + 1)),
        )

    old = with_list(CLIENTS[0])
    web, tls = old.blocks
    changes = compare(old, with_list(*CLIENTS[:2]), {web: CLIENTS, tls: CLIENTS})
    assert (changes.services, changes.access_lists) == ({web, tls}, {web})
    assert {key: list(denied) for key, denied in changes.denied.items()} == {web: [CLIENTS[1]]}


# ---------------------------------------------------------------- the view of a service


class Reading:
    """One service with two servers, as a `ServiceReader` sees it."""

    def __init__(self, text):
        self.services = services_of(text)
        (self.key,) = self.services.blocks
        (self.state,), _ = start(self.services.config, 0)
        self.traffic = Traffic("ipvs")
        self.reader = ServiceReader(self.traffic, {self.key: CLIENTS})

    async def view(self, changes=None, unchecked=()):
        return (await self.reader.read(self.services, [self.state], changes or Changes(), unchecked, {}))[
            self.key
        ]


async def test_a_quiet_service_has_the_default_view():
    view = await Reading(service()).view()
    assert view == ServiceView(servers=view.servers, clients=frozenset(CLIENTS))
    assert [server == ServerView(path=server.path) for server in view.servers.values()] == [True, True]


async def test_the_view_has_changes_traffic_and_pending_checks():
    reading = Reading(service())
    reading.traffic.connections.update(reading.services.members([reading.key]))
    reading.state.suspended = True
    view = await reading.view(Changes([reading.key], [reading.key]), [reading.state])
    assert (view.is_changed, view.has_new_access_list, view.connections == 2, view.is_suspended) == (
        True,
    ) * 4
    assert not view.is_checked


@pytest.mark.parametrize(
    ("weights", "closed", "is_up"), [((0, 1), False, True), ((0, 0), False, False), ((1, 1), True, False)]
)
async def test_a_service_is_up_if_a_server_gets_connections(weights, closed, is_up):
    reading = Reading(service())
    reading.state.closed = closed
    for server, weight in zip(reading.state.servers, weights, strict=True):
        server.change(weight=weight)
    view = await reading.view()
    assert (view.is_up, view.is_emptied) == (is_up, False)
    assert (await Reading(service(each="weight 0")).view()).is_emptied


@pytest.mark.parametrize(
    ("quorum", "retried", "fails"), [(1, 1, False), (1, 2, True), (2, 1, True), (2, 0, False)]
)
async def test_a_quorum_can_rest_on_retries(quorum, retried, fails):
    reading = Reading(service(f"quorum {quorum}", each="TCP_CHECK {\nretry 9\n}"))
    for server in reading.state.servers[:retried]:
        server.checkers[0].take(PASSED)
        server.checkers[0].last = Failed(Reason.REFUSED)
        server.checkers[0].take(Failed(Reason.REFUSED))
    assert (await reading.view(unchecked=[reading.state])).is_about_to_fail == fails


async def test_a_server_that_has_left_the_pool_is_remembered_with_its_reason():
    reading = Reading(service(each="TCP_CHECK {\n}"))
    first, second = reading.state.servers
    second.set_ejection(Ejection(Reason.REFUSED, 1, 0, 0))
    await reading.view()
    first.change(failed=1)
    first.checkers[0].state = CheckState.DOWN
    first.checkers[0].last = second.checkers[0].last = Failed(Reason.REFUSED)
    servers = (await reading.view()).servers.values()
    assert [(view.is_in_pool, view.was_in_pool, view.is_ejected, view.check_failure) for view in servers] == [
        (False, True, False, "TCP_CHECK refused"),
        (False, False, True, ""),
    ]
    first.checkers[0].last = Failed(Reason.REFUSED, "by a firewall")
    assert next(iter((await reading.view()).servers.values())).check_failure == "TCP_CHECK by a firewall"
    first.checkers[0].last = PASSED
    assert next(iter((await reading.view()).servers.values())).check_failure == ""


# ---------------------------------------------------------------- the course of a trial


class Node:
    """Takes the place of the reloader, the balancer, the health checks and the kernel."""

    def __init__(self, clock):
        self.clock = clock
        self.lock = asyncio.Lock()
        self.options = None
        self.go_back = AsyncMock()
        self.engine = SimpleNamespace(clock=lambda: clock.elapsed)
        self.writer = SimpleNamespace(
            dataplane=SimpleNamespace(name="ipvs", counters=AsyncMock(return_value={}))
        )
        self.checks = Mock(start=AsyncMock(), waiting_services=self._waiting_services)
        self.checks_end_at = 0.0
        self.addresses = []
        self.problems = []
        self.withdrawals = []
        self.probed = []  # the addresses of the servers, for each call
        self.probe_result = ProbeResult(is_answered=True)
        self.written = None
        self.run(service())

    def run(self, text):
        result = loaded(text)
        self.running = SimpleNamespace(loaded=result, config=result.config, written=result.config)
        self.services, _ = start(result.config, 0)

    def load_config(self, _options):
        return SimpleNamespace(config=self.written and loaded(self.written).config)

    def _waiting_services(self):
        return set(self.services) if self.clock.elapsed < self.checks_end_at else set()

    def probe_servers(self, _config, _dataplane, targets):
        self.probed.append([server.endpoint.address.packed[3] for _, server in targets])
        return {(service.key, server.endpoint): self.probe_result for service, server in targets}

    async def begin(self, written=None, had_quorum=()):
        """Begin a trial, and reload."""
        self.written = written
        parts = TrialParts(
            reloader=self,
            balancer=self,
            addresses=lambda: self.addresses,
            problems=lambda: self.problems,
            handshakes=Handshakes,
            describe_limits=lambda _: {},
            forget_withdrawals=self.withdrawals.append,
            look_up=None,
            open_gateway=None,
            find_owners=lambda _: {},
        )
        self.trial = NodeTrial(parts)
        await self.clock.run(self.trial.begin(had_quorum))
        if written:
            self.run(written)

    async def watch(self, seconds):
        """Return the result, and the seconds until it came."""
        began = self.clock.elapsed
        result = await self.clock.run(self.trial.watch(seconds))
        return result, self.clock.elapsed - began


@pytest.fixture
async def node(virtual_clock, monkeypatch):
    async def at_once(work, *arguments, **options):
        return work(*arguments, **options)

    async def at_no_cost(_namespace, work):
        return work(), 0.0

    node = Node(virtual_clock)
    monkeypatch.setattr(trial, "PendingChecks", lambda _: node.checks)
    monkeypatch.setattr(asyncio, "to_thread", at_once)
    monkeypatch.setattr(disk, "run_reader", at_once)
    monkeypatch.setattr(traffic, "timed_in_thread", at_no_cost)
    monkeypatch.setattr(traffic.ConnectionReader, "read", lambda *_, **__: (row for row in ()))
    monkeypatch.setattr(traffic, "probe_servers", node.probe_servers)
    return node


def about(seconds):
    """A trial looks at the node five times a second."""
    return pytest.approx(seconds + 0.1, abs=0.11)


@pytest.mark.parametrize(("checks_take", "waited"), [(0, 0), (2.5, 2.5), (99, 10)])
async def test_a_trial_begins_after_the_first_checks_or_ten_seconds(node, checks_take, waited):
    node.checks_end_at = checks_take
    await node.begin()
    assert (node.clock.elapsed, node.trial.with_quorum()) == (about(waited), [WEB])


@pytest.mark.sampled
@pytest.mark.parametrize(("checks_take", "lasts", "remarks"), [(0, 1.5, 0), (4.5, 4.5, 0), (99, 61.5, 1)])
async def test_a_trial_lasts_its_time_and_up_to_a_minute_more_for_new_checks(
    node, checks_take, lasts, remarks
):
    await node.begin()
    node.checks_end_at = checks_take
    unverified = (f"{WEB}: has new health checks that have not ended (no result after 62 s)",) * remarks
    assert await node.watch(1.5) == (TrialResult(unverified=unverified), about(lasts))
    assert node.checks.start.await_count == 2  # at the beginning, and at the first look


async def test_the_servers_in_the_pool_are_probed_once_before_and_once_after_the_change(node):
    await node.begin(service(hosts=(1, 2, 3, 4), method="DR"))
    node.services[0].servers[3].change(failed=1)
    result, _ = await node.watch(0)
    assert (node.probed, result.failure) == ([[1, 2], [1, 2, 3]], "")
    assert "its servers answer probes" in result.unverified[-1]


@pytest.mark.parametrize(
    ("dataplane", "limit", "probed", "remarks"),
    [("ipvs", 1, [[1], [1]], 1), ("ipvs", 2, [[1, 2]] * 2, 0), ("dpvs", 1, [], 0)],
)
async def test_a_trial_says_that_it_has_not_probed_all_servers(
    node, monkeypatch, dataplane, limit, probed, remarks
):
    monkeypatch.setattr(trial, "MAX_PROBED", limit)
    node.writer.dataplane.name = dataplane
    await node.begin(service(method="DR"))
    result, _ = await node.watch(1)
    assert (node.probed, result.unverified[1:]) == (
        probed,
        ("only 1 of 2 real servers were probed",) * remarks,
    )


@pytest.mark.slow
async def test_servers_are_probed_again_when_the_node_has_begun_to_announce_their_address(node):
    node.addresses = [HeldAddress(VIP, AddressState.UNFIT)]
    await node.begin(service(method="DR"))
    asyncio.get_running_loop().call_later(1, node.addresses.append, HeldAddress(VIP, AddressState.SERVING))
    await node.watch(10)
    assert node.probed == [[1, 2]] * 3


async def test_a_stalled_disk_leaves_out_only_the_earlier_probes(node, monkeypatch):
    monkeypatch.setattr(disk, "run_reader", AsyncMock(side_effect=disk.DiskStalled.__new__(disk.DiskStalled)))
    await node.begin(service(method="DR"))
    await node.watch(0)
    assert node.probed == [[1, 2]]


async def test_a_failure_ends_the_trial_at_once_and_can_be_undone(node):
    await node.clock.advance(3)
    await node.begin(service(method="DR"))
    node.probe_result = ProbeResult(failure=Problem("server_silent", "no answer"))
    result, seconds = await node.watch(30)
    assert seconds == pytest.approx(0.2)
    assert result.failure.endswith(f'add `expected_problem handshakes_fail "{WEB}"` to global_defs')
    await node.trial.undo(node.go_back)
    node.go_back.assert_awaited_once_with()
    assert node.withdrawals == [3]


@pytest.mark.parametrize(("had_quorum", "fails"), [([], False), ([WEB], True)])
async def test_a_quorum_from_before_an_interrupted_trial_counts(node, had_quorum, fails):
    node.services[0].quorum_up = False
    await node.begin(had_quorum=had_quorum)
    result, _ = await node.watch(0)
    assert (node.trial.with_quorum(), "has lost its quorum" in result.failure) == (had_quorum, fails)


async def test_an_address_that_bgp_still_announces_is_not_lost_with_its_vrrp_instance(node):
    announced = HeldAddress(VIP, AddressState.SERVING)
    node.addresses = [announced]
    await node.begin()
    node.addresses = [announced, HeldAddress(VIP, AddressState.UNFIT, True, "a script fails")]
    assert (await node.watch(3))[0] == TrialResult()


@pytest.mark.parametrize(("count", "more"), [(9, ""), (10, ""), (11, "and 1 more. "), (23, "and 13 more. ")])
async def test_ten_failures_are_shown(node, count, more):
    await node.begin()
    node.problems = [
        Problem(f"kind{number}", "it fails", severity=Severity.CRITICAL) for number in range(count)
    ]
    result, _ = await node.watch(0)
    assert result.failure.count("it fails") == result.failure.count("expected_problem") == min(count, 10)
    assert (
        f": . {more}If this is meant, repeat with `--accept`, or add `expected_problem kind0` and"
        in result.failure
    )


@pytest.mark.parametrize(("count", "named"), [(10, 10), (11, 0)])
async def test_the_line_that_allows_a_failure_names_up_to_ten_places(node, count, named):
    await node.begin()
    problem = Problem("no_route", "it fails", severity=Severity.CRITICAL)
    node.problems = [replace(problem, where=f"place {number}") for number in range(count)]
    result, _ = await node.watch(0)
    assert result.failure.count('"place ') == named
