"""Only a measured stall lets a test run again, and only for what depends on time."""

import pytest
from lab import stalls
from lab.reloads.command import failure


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


@pytest.mark.parametrize(("facts", "expected"), [(["mail"], True), (["mail", "address"], False), ([], False)])
def test_differences_after_a_reload_that_a_stall_can_explain(facts, expected):
    assert stalls.may_come_from_a_stall(failure([f"`{each}` is missing" for each in facts])) == expected
