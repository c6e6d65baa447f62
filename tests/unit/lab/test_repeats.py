"""Only a measured stall lets a test or a trial run again, and only for what depends on time."""

import pytest
from lab import stalls
from lab.reloads import laws
from lab.reloads.host import Reading


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (AssertionError("no answer within 1 s"), True),
        (TimeoutError(), True),
        (KeyError("pid"), False),
        (stalls.WrongState("the table differs"), False),
        (AssertionError("no answer\nTraceback (most recent call last):"), False),
    ],
)
def test_failures_that_a_stall_can_explain(error, expected):
    assert stalls.may_come_from_a_stall(error) == expected


@pytest.mark.parametrize(
    ("fact", "stall", "counts"), [("mail", 0.01, True), ("mail", 0.5, False), ("address", 0.5, True)]
)
def test_a_difference_in_the_first_run_of_a_reload(fact, stall, counts, monkeypatch):
    def run(waiting, _hosts):
        while waiting:
            trial, route = waiting.popleft()
            trial.readings[route] = [Reading(stall=stall)]
            yield trial

    monkeypatch.setattr(laws, "_run", run)
    monkeypatch.setattr(laws.Trial, "violations", lambda trial: [f"`{fact}` is missing"] * (trial.runs == 1))
    ((_, found),) = laws.judge([laws.Trial("trial", [], [(0,)])], 1)
    assert bool(found) == counts
