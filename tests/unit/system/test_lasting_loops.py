"""Loops and retries go on after any exception."""

import asyncio

import pytest

from keepalive_py.problem import Problem
from keepalive_py.system import registry, tasks
from keepalive_py.system.conditions import Condition

FAILURE = Problem("file_not_written", "cannot be written")


def failing_twice(done):
    failures = [MemoryError(), ValueError()]

    def attempt():
        if failures:
            raise failures.pop()
        done.set()

    return attempt


async def test_a_loop_begins_anew(monkeypatch):
    monkeypatch.setattr(tasks, "RESTART_PAUSE", 0.0)
    done = asyncio.Event()
    attempt = failing_twice(done)

    async def work():
        attempt()

    with registry.ProblemRegistry().use():
        await asyncio.wait_for(tasks.start_loop(work, "a loop"), 30)
        assert done.is_set()
        assert registry.current().held() == []
        assert [each.where for each in registry.current().problems()] == ["a loop"]


@pytest.mark.slow
async def test_a_condition_keeps_retrying(short_back_off):
    acted, retried = asyncio.Event(), asyncio.Event()
    with registry.ProblemRegistry().use():
        Condition().do(failing_twice(acted), FAILURE)
        condition = Condition()
        condition.report(FAILURE)
        condition.retry(failing_twice(retried))
        await asyncio.wait_for(asyncio.gather(acted.wait(), retried.wait()), 30)
