"""The detector alone, call by call: its stages, and the conditions of a pause."""

import asyncio
import math
import random
from collections import Counter, defaultdict

import pytest
from strategies import loaded

from keepalive_py.health.lifecycle import start
from keepalive_py.health.verdict import PASSED, Failed, Reason
from keepalive_py.observer.detector import TRANSITIONS, FailureDetector, Stage, Step, Trigger
from keepalive_py.observer.source import Counts
from keepalive_py.observer.targets import Members, Target, names_of
from keepalive_py.observer.watch import Pools, Watch
from keepalive_py.system import registry

REFUSED = Failed(Reason.REFUSED)
POLL_INTERVAL = 0.05


class Pool:
    """One service, its detector, and what its servers do. They are numbered from 0."""

    def __init__(self, *lines, size=2):
        servers = "".join(f"real_server 10.0.0.{number + 1} 80 {{\n}}\n" for number in range(size))
        settings = "\n".join(("protocol TCP", "lvs_method NAT", "redispatch", *(lines or ["lvs_sched rr"])))
        (self.service,), _ = start(
            loaded(f"virtual_server 192.0.2.1 80 {{\n{settings}\n{servers}}}\n").config, 0
        )
        self.targets = [Target(*next(names_of(self.service, server.rs))) for server in self.service.servers]
        self.now = 0.0
        self.treats_clients = dict.fromkeys(range(size), "serves")  # or "refuses", "ignores"
        self.answers_probes = dict.fromkeys(range(size), PASSED)
        self.pauses = []
        self._counters = defaultdict(Counter)
        self._served_at = {}
        self.detector = FailureDetector(random.Random(0).sample)
        self.call(self.detector.configure, Members([self.service]))

    def counts(self, target):
        return Counts(**self._counters[target], idle=self.now - self._served_at.get(target, -math.inf))

    def call(self, method, *arguments):
        """Return the probes that the detector asks for."""
        step = Step(self.now, self.counts)
        method(step, *arguments)
        self.pauses += [
            event.pause for event in step.events.get(self.service, ()) if getattr(event, "pause", 0)
        ]
        return step.probes

    def poll(self):
        """Send a client to each server in the pool, and return the probes."""
        self.now += POLL_INTERVAL
        waiting = {}
        for number, target in enumerate(self.targets):
            if not self.service.servers[number].is_usable:
                continue
            self._counters[target].update(begun=1, known=1)
            if self.treats_clients[number] == "serves":
                self._counters[target]["completed"] += 1
                self._served_at[target] = self.now
            else:
                self._counters[target]["refused"] += self.treats_clients[number] == "refuses"
                waiting[target] = 0.0
        return self.call(self.detector.on_poll, waiting)

    def answer(self, probe):
        verdict = self.answers_probes[self.targets.index(probe.target)]
        return self.call(self.detector.on_result, probe.target, verdict, 0.0)

    def run(self, seconds):
        for _ in range(round(seconds / POLL_INTERVAL)):
            probes = self.poll()
            while probes:
                probes += self.answer(probes.pop(0))

    def ejected(self):
        return [number for number, server in enumerate(self.service.servers) if server.ejection]

    def stage(self, number):
        return self.detector._states[self.targets[number]].stage


def test_the_table_has_every_stage_and_only_a_second_failure_ejects():
    assert set(TRANSITIONS) == set(Stage)
    ways_in = [
        (stage, trigger)
        for stage, transitions in TRANSITIONS.items()
        for trigger, after in transitions.items()
        if after is Stage.FAILED
    ]
    assert ways_in == [(Stage.PROBING_AGAIN, Trigger.PROBE_FAILED)]


def test_another_server_passes_between_the_two_failures():
    pool = Pool()
    pool.treats_clients[0] = "refuses"
    pool.answers_probes[0] = REFUSED
    assert pool.poll() == []  # one poll may only have caught a handshake under way
    (probe,) = pool.poll()
    history = []
    for _ in range(3):
        history.append((pool.stage(0), pool.targets.index(probe.target), pool.ejected()))
        probe = next(iter(pool.answer(probe)), None)
    assert history == [(Stage.PROBING, 0, []), (Stage.PROBING_OTHERS, 1, []), (Stage.PROBING_AGAIN, 0, [])]
    assert (pool.stage(0), pool.ejected()) == (Stage.FAILED, [0])


def test_no_server_is_ejected_if_all_refuse_this_node():
    pool = Pool()
    pool.treats_clients = dict.fromkeys(range(2), "refuses")
    pool.answers_probes = dict.fromkeys(range(2), REFUSED)
    pool.run(3)
    assert pool.ejected() == []
    assert set(pool.detector.stuck) == set(pool.targets)


@pytest.mark.slow
def test_a_pause_doubles_up_to_five_minutes_until_a_client_is_served():
    pool = Pool()
    pool.treats_clients[0] = "refuses"
    pool.run(630)
    assert pool.pauses == pytest.approx([5, 10, 20, 40, 80, 160, 300, 300])
    pool.treats_clients[0] = "serves"
    pool.run(300)
    pool.treats_clients[0] = "refuses"
    pool.run(2)
    assert pool.pauses[8:] == pytest.approx([5])


def test_a_server_that_refuses_only_some_clients_gets_no_pause_for_a_minute():
    pool = Pool()
    for behaviour, seconds in (("refuses", 0.3), ("serves", 0.3), ("refuses", 58)):
        pool.treats_clients[0] = behaviour
        pool.run(seconds)
    assert pool.pauses == []
    pool.run(3)
    assert pool.ejected() == [0]


@pytest.mark.parametrize(
    ("lines", "sees_all_answers", "ejected"),
    [
        (["lvs_sched rr"], True, [0]),
        (["lvs_sched mh"], True, []),
        (["lvs_sched rr", "persistence_timeout 60"], True, []),
        (["lvs_sched rr"], False, []),
    ],
)
def test_ignored_syns_count_only_if_no_client_can_aim_them_and_all_answers_are_seen(
    lines, sees_all_answers, ejected
):
    pool = Pool(*lines)
    pool.detector.sees_all_answers = sees_all_answers
    pool.treats_clients[0] = "ignores"
    pool.run(3)
    assert pool.ejected() == ejected


def test_a_paused_server_returns_to_make_room_for_a_dead_one():
    pool = Pool("lvs_sched rr", "depool_threshold 50%", size=3)
    pool.treats_clients[0] = "refuses"
    pool.run(1)
    assert pool.ejected() == [0]
    pool.treats_clients = {0: "serves", 1: "refuses", 2: "serves"}
    pool.answers_probes[1] = REFUSED
    pool.run(1)
    assert pool.ejected() == [1]


@pytest.mark.parametrize(
    ("overload", "probed"),
    [
        (registry.Overload(), {"10.0.0.1", "10.0.0.2"}),
        (registry.Overload(is_table_full=True), set()),
        (registry.Overload(servers_without_ports=frozenset({(bytes([10, 0, 0, 1]), 80)})), {"10.0.0.2"}),
    ],
)
async def test_no_server_is_suspected_whose_clients_this_node_drops(overload, probed):
    pool = Pool()
    connected = set()

    class Source:
        counts = staticmethod(pool.counts)

        async def waiting(self):
            return dict.fromkeys(pool.targets, 0.0)

        async def connect(self, target, rs):
            connected.add(str(target.server))
            return PASSED

    with registry.ProblemRegistry().use():
        registry.current().overload = overload
        watch = Watch(Source(), Pools(lambda: [pool.service], lambda *_: None, None), lambda: None)
        watch.configure(Members([pool.service]), sees_all_answers=True)
        await watch.poll()
        await watch.poll()
        await asyncio.sleep(0)  # the probes begin
        await watch.close()
    assert connected == probed
