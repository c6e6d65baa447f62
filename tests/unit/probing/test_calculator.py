"""The thread for calculations: its order, its rest, and calculations that are not wanted any more."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import pytest

from keepalive_py.checkers.operations import Calculate, Probe
from keepalive_py.health.verdict import Passed, Unknown
from keepalive_py.probing.calculator import MAX_WAITING, PENALTY_CPU_SHARE
from keepalive_py.probing.errno_map import LocalProbeError


async def submit(real: Any, names: list[str], name: str, penalty: int = 0, seconds: float = 0.0) -> None:
    """Wait for a calculation that notes its name."""
    done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def work() -> None:
        time.sleep(seconds)
        names.append(name)

    real.engine.calculator.submit(Calculate(work, penalty), done.set_result)
    await done


async def test_a_check_with_a_penalty_waits_for_the_others(real: Any) -> None:
    names: list[str] = []
    free = threading.Event()
    real.engine.calculator.submit(Calculate(free.wait), lambda result: None)
    penalties = {"a": 2, "b": 1, "c": 0, "d": 0}
    waiting = asyncio.gather(*(submit(real, names, name, penalty) for name, penalty in penalties.items()))
    await asyncio.sleep(0)
    free.set()
    await asyncio.wait_for(waiting, 10)
    assert names == ["c", "d", "b", "a"]


@pytest.mark.slow
async def test_the_thread_rests_after_a_calculation_with_a_penalty_but_not_for_others(real: Any) -> None:
    names: list[str] = []
    began = time.monotonic()
    await submit(real, names, "slow", 1, 0.1)
    await asyncio.gather(submit(real, names, "slow again", 1), submit(real, names, "well-behaved"))
    assert names == ["slow", "well-behaved", "slow again"]
    assert time.monotonic() - began >= 0.1 / PENALTY_CPU_SHARE


async def test_an_exception_reaches_the_checker(real: Any) -> None:
    def probe() -> Probe:
        try:
            yield Calculate(lambda: 1 // 0)
        except ZeroDivisionError:
            return Passed(str((yield Calculate(lambda: 6 * 7))))
        return Unknown(None)  # type: ignore[arg-type]

    assert await real.run(probe) == Passed("42")


async def test_a_probe_that_is_ended_drops_its_calculation(real: Any) -> None:
    free, begun = threading.Event(), threading.Event()

    def wait() -> None:
        begun.set()
        free.wait()

    def probe() -> Probe:
        yield Calculate(wait)
        raise AssertionError("nothing may come back")

    subscription = real.engine.add(real.scripted(probe), lambda *_: 1.0, first_in=0.0)
    assert await asyncio.to_thread(begun.wait, 10)
    real.engine.remove(subscription)
    free.set()
    await submit(real, [], "next")
    assert (real.engine.statistics.aborted, real.engine.statistics.passed) == (1, 0)


async def test_of_too_many_those_with_a_penalty_are_given_up(real: Any) -> None:
    free, enough, results = threading.Event(), asyncio.Event(), list[tuple[int, Any]]()

    def submit_one(penalty: int) -> None:
        def on_result(result: Any) -> None:
            results.append((penalty, result))
            if len(results) == 10:
                enough.set()

        real.engine.calculator.submit(Calculate(lambda: None, penalty), on_result)

    real.engine.calculator.submit(Calculate(free.wait), lambda result: None)
    for _ in range(MAX_WAITING):
        submit_one(1)
    for _ in range(10):
        submit_one(0)
    await asyncio.wait_for(enough.wait(), 10)
    assert {(penalty, type(result)) for penalty, result in results} == {(1, LocalProbeError)}
    free.set()


async def test_without_a_thread_the_server_stays_as_it_is(real: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    def probe() -> Probe:
        yield Calculate(lambda: None)
        return Passed()

    monkeypatch.setattr(threading.Thread, "start", start)
    assert isinstance(await real.run(probe), Unknown)
    monkeypatch.undo()
    assert isinstance(await real.run(probe), Passed)
