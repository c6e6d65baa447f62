"""A pause, a stalled disk or a lack of memory on this node is not blamed on a server."""

import pytest

from keepalive_py.checkers.operations import Run
from keepalive_py.config.schema.value_types import Script
from keepalive_py.health.verdict import PASSED, Failed, Reason, Unknown

TRUE = Script(("/bin/true",), "/bin/true")
TIMEOUT = Failed(Reason.TIMEOUT, "")


class Scripts:
    """Stands for the launcher. Each script ends when the test says so."""

    def __init__(self, rig):
        self.rig = rig
        self.ends = []
        rig.engine.launcher = self

    def launch(self, script, timeout, on_exit):
        self.ends.append(on_exit)
        return self

    def cancel(self):
        pass

    def end(self, verdict, *, runs, paused=0.0):
        self.rig.loop.run(runs)
        self.rig.loop.now += paused
        self.ends.pop()(verdict)
        self.rig.engine.run_once()


def reports_outcome():
    return (yield Run(TRUE, 5.0))


@pytest.mark.parametrize(
    ("failure", "runs", "paused", "is_repeated"),
    [
        (TIMEOUT, 5.0, 0.0, False),
        (TIMEOUT, 4.5, 0.6, False),
        (TIMEOUT, 0.4, 8.0, True),
        (TIMEOUT, 3.5, 1.5, True),
        (TIMEOUT, 0.02, 0.9, True),
        (Failed(Reason.FAULT, "exit status 28"), 0.4, 8.0, True),
        (Failed(Reason.FAULT, "exit status 1"), 0.02, 0.9, False),
        (Failed(Reason.REFUSED, ""), 0.02, 8.0, False),
    ],
)
def test_a_failure_that_a_pause_explains_is_repeated(virtual, failure, runs, paused, is_repeated):
    rig = virtual()
    scripts = Scripts(rig)
    rig.listen("a", reports_outcome, every=100.0)
    scripts.end(failure, runs=runs, paused=paused)
    if is_repeated:
        scripts.end(PASSED, runs=0.1)
    assert rig.verdicts() == [PASSED if is_repeated else failure]


def test_the_sleep_of_an_idle_engine_is_no_pause(virtual):
    rig = virtual()
    scripts = Scripts(rig)
    rig.listen("a", reports_outcome, every=100.0, first_in=60.0)
    scripts.end(TIMEOUT, runs=65.0)
    assert rig.verdicts() == [TIMEOUT]


def test_a_node_that_keeps_pausing_has_no_result(virtual):
    rig = virtual()
    scripts = Scripts(rig)
    rig.listen("a", reports_outcome, every=100.0)
    for _ in range(3):
        scripts.end(TIMEOUT, runs=0.1, paused=8.0)
    assert [type(each) for each in rig.verdicts()] == [Unknown]


def test_a_node_that_is_late_in_every_run_finds_a_dead_server(virtual):
    rig = virtual()
    scripts = Scripts(rig)
    rig.listen("a", reports_outcome, every=100.0)
    for _ in range(3):
        scripts.end(TIMEOUT, runs=3.5, paused=1.5)
    assert rig.verdicts() == [TIMEOUT]
    while not scripts.ends:
        rig.loop.run(0.5)
    scripts.end(TIMEOUT, runs=3.5, paused=1.5)
    assert rig.verdicts() == [TIMEOUT] * 2


@pytest.mark.parametrize("where", ["the generator's creation", "an operation"])
def test_a_check_runs_again_after_any_exception(virtual, monkeypatch, where):
    def fail(*_):
        raise MemoryError

    rig = virtual()
    monkeypatch.setattr(rig.engine.launcher, "launch", fail)
    rig.listen("a", reports_outcome if where == "an operation" else fail)
    rig.loop.run(2.5)
    assert rig.verdicts() == [Unknown(Reason.BUG, "MemoryError: ")] * 3
    assert rig.engine.statistics.in_flight == rig.engine.reactor.timed_runs == 0
