"""An engine with a third of the CPU time that its checks need, in virtual time."""

import pytest

from keepalive_py.health.verdict import PASSED, Failed, Reason

SERVERS, INTERVAL, COST = 1500, 5.0, 0.01  # a round takes 15 s
ROUND = SERVERS * COST


@pytest.fixture
def overloaded(virtual):
    rig = virtual()
    rig.dead = set()

    def probe_of(name):
        def probe():
            rig.loop.now += COST
            return Failed(Reason.REFUSED) if name in rig.dead else PASSED
            yield

        return probe

    for name in range(SERVERS):
        rig.listen(name, probe_of(name), every=INTERVAL, first_in=name * INTERVAL / SERVERS, retry=2)
    return rig


def run(rig, seconds):
    """The clock of the loop stops at the end of a run, and the probes move it, too."""
    end = rig.loop.now + seconds
    while rig.loop.now < end:
        timer = min((each for each in rig.loop.timers if each.callback), key=lambda each: each.when)
        rig.loop.timers.remove(timer)
        rig.loop.now = max(rig.loop.now, timer.when)
        timer.callback()


@pytest.mark.slow
def test_retries_are_on_time_and_then_wait_like_all_checks(overloaded):
    overloaded.dead.add(700)

    run(overloaded, 4 * ROUND)

    first, second, third, fourth, *_ = overloaded.times(700)
    assert second - first < INTERVAL + 1
    assert third - second < INTERVAL + 1
    assert fourth - third > ROUND - 1


@pytest.mark.slow
def test_no_check_starves_and_the_lag_is_known(overloaded):
    run(overloaded, 3 * ROUND)

    assert min(len(overloaded.times(name)) for name in range(0, SERVERS, 50)) >= 2
    assert overloaded.engine.lag() == pytest.approx(ROUND - INTERVAL, abs=1)
