"""The observer on a virtual clock, with a source that the test controls."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from strategies import loaded

from keepalive_py.dataplane.capabilities import HANDSHAKE_RULES, OBSERVING
from keepalive_py.health.lifecycle import start
from keepalive_py.health.verdict import PASSED, Failed, Reason, Unknown
from keepalive_py.observer import component
from keepalive_py.observer.component import Observer
from keepalive_py.observer.source import Counts, Reading
from keepalive_py.observer.targets import Target, names_of
from keepalive_py.observer.totals import service_keys
from keepalive_py.observer.watch import Pools
from keepalive_py.system import pacing, registry


def service(hosts=(1, 2), keyword="redispatch", number=1, method="NAT"):
    servers = "".join(f"real_server 10.0.0.{host} 80 {{\n}}\n" for host in hosts)
    settings = f"protocol TCP\nlvs_sched rr\nlvs_method {method}\n{keyword}"
    return f"virtual_server 192.0.2.{number} 80 {{\n{settings}\n{servers}}}\n"


class Node:
    """An `Observer`, for which it is also the source. Servers are named by the last byte of their address."""

    def __init__(self, clock):
        self.clock = clock
        self.services = []
        self.lacks = []
        self.history = []
        self.failing = {}  # the verdict of each server at which clients wait
        self.error = None  # of the counters
        self.released = None
        self.moves = []
        self.hurried = []
        self.probe_times = {}
        self.readings = 0
        self.reading_cost = 0.0
        self.loses_syns = self.has_limit = self.has_local_servers = False
        self._processor_time = 50.0
        capabilities = SimpleNamespace(lack=lambda feature: "it lacks" * (feature in self.lacks))
        pools = Pools(lambda: self.services, lambda *_: None, AsyncMock())
        self.observer = Observer(
            self._create, capabilities, pools, AsyncMock(return_value={}), lambda _: self.has_limit
        )

    async def configure(self, *texts):
        self.config = loaded("".join(texts)).config
        self.services, _ = start(self.config, 0)
        await self.observer.configure(self.config)

    async def problems(self, after):
        await self.clock.advance(after)
        held = [problem for owner in registry.current().owners() for problem in owner.problems]
        return [(problem.kind, problem.evidence or problem.remedy) for problem in held]

    def thread_time(self):
        self._processor_time += self.reading_cost
        return self._processor_time

    def _create(self):
        self.history.append("create")
        return self

    async def close(self):
        self.history.append("close")

    async def keep(self, _config, _members, released):
        self.released = {name[3] for _, name in released}

    async def waiting(self):
        await asyncio.sleep(0.25)
        names = (
            name for pool in self.services for server in pool.servers for name in names_of(pool, server.rs)
        )
        return {Target(mode, name): 0.0 for mode, name in names if name[3] in self.failing}

    async def local_waits(self, _usual_wait):
        return []

    def counts(self, _target):
        if self.error:
            raise self.error
        return Counts(completed=1)

    def read_all(self):
        self.readings += 1
        (key,) = service_keys(self.services[0].vs, self.config)
        return Reading({key: 10 * self.readings * self.loses_syns}, {}, {})

    def is_local(self, _rs):
        return self.has_local_servers

    async def connect(self, target, _rs):
        await asyncio.sleep(self.probe_times.get(target.host[3], 0.01))
        return self.failing.get(target.host[3], PASSED)

    async def move_clients(self, targets, waited, hurried):
        self.hurried += [target.host[3] for target in hurried()]
        self.moves.append(([target.host[3] for target in targets], round(waited, 3)))


@pytest.fixture
async def node(virtual_clock, monkeypatch):
    monkeypatch.setattr(pacing, "time", SimpleNamespace(monotonic=lambda: virtual_clock.elapsed))
    monkeypatch.setattr(
        component, "ROUTINE", pacing.Budget(pacing.ROUTINE.share)
    )  # without other tests' jobs
    with registry.ProblemRegistry().use():
        node = Node(virtual_clock)
        monkeypatch.setattr(component, "time", node)
        yield node
        await node.observer.release(keep_table=False)
        assert await node.problems(0) == []


@pytest.mark.parametrize(
    ("texts", "released"),
    [
        ([service()], set()),
        ([service((1,))], {1}),
        ([service((1,)), service(number=2)], set()),
        ([service((1,), "observe_clients")], set()),
        ([service(), service((2, 3), "observe_clients", 2)], {3}),
        (
            [service(), service((3, 4), "observe_clients", 2), service((4, 5), "observe_clients", 3)],
            {3, 4, 5},
        ),
    ],
)
async def test_refusals_pass_where_no_service_has_another_server_for_them(node, texts, released):
    await node.configure(*texts)
    assert node.released == released


async def test_a_server_is_released_as_soon_as_its_check_leaves_it_alone(node):
    await node.configure(service())
    for failed, released in ((1, {2}), (0, set())):
        node.services[0].servers[0].change(failed=failed)
        node.observer.on_events([])
        await node.clock.advance(0.01)
        assert node.released == released


@pytest.mark.parametrize(("keyword", "moves"), [("redispatch", [([1], 0.03)]), ("observe_clients", [])])
async def test_only_redispatch_moves_the_clients_of_an_ejected_server(node, keyword, moves):
    await node.configure(service((3, 4), keyword, 2), service(keyword=keyword))
    node.failing[1] = Failed(Reason.REFUSED)
    assert await node.problems(1.1) == []
    assert (node.moves, node.released) == (moves, set())
    assert [problem.kind for problem in node.observer.problems()] == ["server_ejected"]


@pytest.mark.parametrize(
    ("keyword", "verdict", "probe_time", "hurried"),
    [
        ("", Failed(Reason.REFUSED), 0.02, [1, 2]),
        ("", PASSED, 0.1, [1]),
        ("depool_threshold 75%", Failed(Reason.REFUSED), 0.02, []),
    ],
    ids=["ejected", "cleared", "stuck"],
)
async def test_hurrying_waits_for_a_second_suspect(node, keyword, verdict, probe_time, hurried):
    await node.configure(service((1, 2, 3, 4), f"redispatch\n{keyword}"))
    node.failing = {1: Failed(Reason.REFUSED), 2: verdict}
    node.probe_times = {2: probe_time}
    await node.clock.advance(0.535)
    assert (len(node.moves), node.hurried) == (1, [])
    node.failing = {1: Failed(Reason.REFUSED)} | ({} if verdict is PASSED else {2: verdict})
    await node.clock.advance(1.5)
    assert sorted(node.hurried) == hurried


async def test_a_server_that_cannot_be_ejected_is_reported_and_released_at_once(node):
    await node.configure(service(keyword="redispatch\ndepool_threshold 100%"))
    node.failing[1] = Failed(Reason.REFUSED)
    assert (await node.problems(0.6), node.released) == ([("clients_fail", "refused")], {1})
    node.services[0].servers[0].change(failed=1)
    assert await node.problems(1.1) == []


async def test_a_probe_that_fails_on_this_node_is_a_problem_for_ten_seconds(node):
    await node.configure(service())
    node.failing[1] = Unknown(Reason.LOCAL_ERROR, "no descriptors")
    await node.clock.advance(0.6)
    node.failing = {}
    assert await node.problems(9.8) == [("clients_unobserved", "no descriptors")]
    assert await node.problems(0.2) == []


async def test_an_examination_begins_anew_after_its_counters_could_not_be_read(node):
    await node.configure(service())
    node.failing[1] = Failed(Reason.REFUSED)
    await node.clock.advance(0.525)
    node.error = OSError("no counters")
    assert await node.problems(0.1) == [("clients_unobserved", "no counters")]
    node.error = None
    await node.clock.advance(0.1)
    assert node.services[0].ejected == 0
    await node.clock.advance(0.1)
    assert node.services[0].ejected == 1


@pytest.mark.parametrize(
    ("facts", "problems"),
    [
        ({}, [("syns_lost", "0 of the last 10 left this node")]),
        ({"has_limit": True}, []),
        ({"has_local_servers": True}, [("clients_unobserved", "rely on its checks")]),
    ],
)
async def test_lost_syns_are_reported_unless_something_explains_them(node, facts, problems):
    vars(node).update(facts, loses_syns=True)
    await node.configure(service())
    assert await node.problems(3.9) == []
    assert await node.problems(0.2) == problems
    await node.observer.configure(node.config)
    assert list(node.observer.totals.lost) == node.services


async def test_a_tunnel_with_remcsum_is_reported_and_loses_no_syns(node):
    node.loses_syns = True
    await node.configure(service(method="TUN type gue port 5555 remcsum"))
    assert await node.problems(4.1) == [("clients_unobserved", "use csum or nocsum")]


async def test_reading_all_counters_takes_a_250th_of_a_processor(node):
    node.reading_cost = 1 / 32
    await node.configure(service())
    for seconds, readings in ((6.9, 1), (0.2, 2)):
        await node.clock.advance(seconds)
        assert node.readings == readings


async def test_the_source_changes_with_what_the_kernel_can_do(node):
    histories = []
    for lacks in ([], [], [HANDSHAKE_RULES], [HANDSHAKE_RULES], [], [OBSERVING]):
        node.lacks = lacks
        node.history = []
        await node.configure(service())
        histories.append(node.history)
    assert histories == [[], [], ["close", "create"], [], ["close", "create"], ["close"]]


@pytest.mark.slow
@pytest.mark.parametrize(("failing", "is_read"), [(9, True), (10, False)])
async def test_the_counters_are_not_read_while_many_servers_are_being_ejected(node, failing, is_read):
    await node.configure(service(range(1, 41)))
    node.failing = dict.fromkeys(range(1, failing + 1), Failed(Reason.REFUSED))
    await node.clock.advance(1)
    node.readings = 0
    for first in range(2, 12):  # each second, one server returns and another fails
        node.failing = dict.fromkeys(range(first, first + failing), Failed(Reason.REFUSED))
        await node.clock.advance(1)
    assert bool(node.readings) == is_read
    await node.clock.advance(5)
    assert node.readings


@pytest.mark.parametrize(("cost", "readings"), [(0, 2), (0.5, 1)])
async def test_a_reload_does_not_repeat_a_costly_reading(node, cost, readings):
    node.reading_cost = cost
    for hosts in ((1, 2), (1, 2, 3)):
        await node.configure(service(hosts))
        await node.clock.advance(0.5)
    assert node.readings == readings
