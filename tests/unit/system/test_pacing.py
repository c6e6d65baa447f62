"""The pauses of background work."""

import time

import pytest

from keepalive_py.system.pacing import Budget, BusyPeriod, Pace, ProcessorClock, last_tick_within


def test_a_job_alone_keeps_to_its_interval_and_its_share():
    pace = Pace(Budget(0.5), share=0.1, interval=2)
    assert [pace.after(cost) for cost in (0, 0.1, 1)] == [2, 2, 10]


def test_a_job_is_due_after_its_longest_pause(monkeypatch):
    monkeypatch.setattr(time, "monotonic", lambda: 100)
    pace = Pace(Budget(0.5), share=0.1, interval=2, max_pause=30)
    assert pace.is_due
    pace.after(50)
    assert (pace.remaining, pace.is_due) == (30, False)
    monkeypatch.setattr(time, "monotonic", lambda: 131)
    assert (pace.remaining, pace.is_due) == (0, True)


def test_costly_jobs_share_the_budget_and_a_cheap_one_keeps_its_interval():
    budget = Budget(0.02)
    costs = {Pace(budget, share=0.01, interval=100): cost for cost in (0.01, 5, 20, 20, 300)}
    for _ in range(2):
        pauses = [pace.after(cost) for pace, cost in costs.items()]
    assert pauses[0] == 100
    assert sum(cost / pace.pause for pace, cost in costs.items()) == pytest.approx(0.02)


def test_a_job_that_has_ended_leaves_its_share(monkeypatch):
    budget = Budget(0.1)
    first, second = (Pace(budget, share=1, interval=0) for _ in range(2))
    assert (first.after(1), second.after(1)) == (10, 20)
    later = time.monotonic() + 21
    monkeypatch.setattr(time, "monotonic", lambda: later)
    assert second.after(1) == 10


def test_a_stopped_clock_leaves_out_that_processor_time(monkeypatch):
    used = [1]
    monkeypatch.setattr(time, "process_time", lambda: sum(used))
    clock = ProcessorClock()
    with clock.stopped():
        used.append(8)
        assert clock.read() == 1
    used.append(2)
    assert clock.read() == 3


@pytest.mark.parametrize(("cause", "seconds"), [(0, 0), (10, 11), (120, 80)])
def test_a_busy_period_ends_after_its_cause_and_leaves_a_third_of_each_minute(monkeypatch, cause, seconds):
    busy_period = BusyPeriod()
    history = []
    monkeypatch.setattr(time, "monotonic", lambda: len(history))
    for second in range(120):
        if second < cause:
            busy_period.prolong()
        history.append(busy_period.is_on)
    assert sum(history) == seconds


@pytest.mark.parametrize(
    ("now", "pause", "end"),
    [(10.7, 5, 15), (10.7, 1, 11.5), (11.5, 1, 12.5), (10.99, 2, 12), (10.25, 0.5, 10.75)],
)
def test_a_pause_ends_at_a_shared_tick_and_never_late(now, pause, end):
    assert last_tick_within(now, pause) == end
