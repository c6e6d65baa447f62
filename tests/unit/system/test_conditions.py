"""The registry of conditions, on a virtual clock."""

import asyncio
import errno
from itertools import pairwise

import pytest
from structlog.testing import capture_logs

from keepalive_py.problem import Problem
from keepalive_py.system import log, registry
from keepalive_py.system.conditions import Condition

FAILURE = Problem("file_unusable", "cannot read it", "key")
FINDING = Problem("no_route", "there is no route", "server")


class Job:
    def __init__(self, outcome):
        self.outcome, self.times = outcome, []

    async def __call__(self):
        self.times.append(asyncio.get_running_loop().time())
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome


def shown():
    return [str(each) for each in registry.current().problems()]


async def test_a_failure_is_held_logged_once_and_retried_until_it_works(virtual_clock):
    condition, job = Condition(), Job(OSError(errno.ENOENT, "No such file", "/k"))
    with capture_logs() as lines:
        await condition.keep(job, FAILURE)
        await virtual_clock.advance(24)
        assert shown() == ["key: cannot read it (/k: No such file)"]
        job.outcome = None
        await virtual_clock.advance(100)
    assert shown() == []
    assert [b - a for a, b in pairwise(job.times)] == pytest.approx([0.5, 1, 2, 4, 8, 8, 8], abs=0.01)
    assert [(line["log_level"], line["problem"]) for line in lines] == [
        ("warning", "file_unusable"),
        ("info", "file_unusable"),
    ]
    await condition.end()


async def test_findings_stay_while_they_cannot_be_examined_and_end_with_their_owner(virtual_clock):
    condition, job = Condition(), Job([FINDING])
    await condition.keep(job, FAILURE, every=60)
    job.outcome = ValueError("bug")
    condition.wake()
    await virtual_clock.advance(3)
    await condition.pause()
    attempts = len(job.times)
    await virtual_clock.advance(100)
    assert shown() == [str(FINDING), "key: cannot read it (ValueError: bug)"]
    assert len(job.times) == attempts
    await condition.end()
    assert shown() == []


async def test_a_problem_without_a_visible_end_lasts_from_its_last_report(virtual_clock):
    condition = Condition()
    for _ in range(3):
        condition.report(FINDING, lasts=10)
        await virtual_clock.advance(9)
        assert shown() == [str(FINDING)]
    await virtual_clock.advance(2)
    assert shown() == []


async def test_a_retry_ends_with_its_reason(virtual_clock):
    condition, calls = Condition(), []
    condition.report(FINDING)
    condition.retry(lambda: calls.append(1))
    await virtual_clock.advance(1)
    condition.retry(lambda: calls.append(2))
    condition.retain(["another"])
    await virtual_clock.advance(100)
    assert (calls, shown()) == ([1], [])


def test_a_guarded_exception_is_a_problem_of_its_own_daemon():
    other = registry.ProblemRegistry()
    with other.use(), log.guard("the table"):
        raise KeyError
    assert [(each.kind, each.where) for each in other.problems()] == [("internal_error", "the table")]
    assert shown() == []
