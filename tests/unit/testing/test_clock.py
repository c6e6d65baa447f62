"""Time that stands still until it is told to go on."""

from __future__ import annotations

import asyncio
import time

import pytest

from keepalive_py.node.drains import Drains
from keepalive_py.testing import VirtualClock
from keepalive_py.testing import clock as clock_room


async def test_an_hour_takes_no_time(virtual_clock: VirtualClock) -> None:
    began = time.monotonic()
    sleeper = asyncio.create_task(asyncio.sleep(3600))
    await virtual_clock.advance(3599.9)
    assert not sleeper.done()
    await virtual_clock.advance(0.2)
    assert sleeper.done()
    assert virtual_clock.elapsed == pytest.approx(3600.1)
    assert time.monotonic() - began < 60


async def test_everything_happens_in_its_order_and_at_its_time(virtual_clock: VirtualClock) -> None:
    story: list[tuple[str, float]] = []

    async def every(name: str, seconds: float) -> None:
        while True:
            await asyncio.sleep(seconds)
            story.append((name, round(virtual_clock.elapsed, 6)))

    tasks = [asyncio.create_task(every("two", 2)), asyncio.create_task(every("three", 3))]
    await virtual_clock.advance(6.5)
    assert story == [("two", 2), ("three", 3), ("two", 4), ("three", 6), ("two", 6)]
    for task in tasks:
        task.cancel()


async def test_timeouts_are_virtual_too(virtual_clock: VirtualClock) -> None:
    async def never() -> None:
        async with asyncio.timeout(30):
            await asyncio.Event().wait()

    task = asyncio.create_task(never())
    await virtual_clock.advance(29)
    assert not task.done()
    await virtual_clock.advance(1)
    with pytest.raises(TimeoutError):
        await task


async def test_run_jumps_over_idle_time(virtual_clock: VirtualClock) -> None:
    async def work() -> str:
        await asyncio.sleep(86400)
        return "done"

    assert await virtual_clock.run(work()) == "done"
    assert virtual_clock.elapsed == pytest.approx(86400)


async def test_run_waits_for_a_thread(virtual_clock: VirtualClock) -> None:
    assert await virtual_clock.run(asyncio.to_thread(lambda: "done")) == "done"


async def test_real_work_is_waited_for_and_given_up_once(
    virtual_clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clock_room, "IDLE_TIMEOUT", 0.05)
    asked = 0

    def busy() -> list[str]:
        nonlocal asked
        asked += 1
        return ["stuck"]

    virtual_clock.busy.append(busy)
    await virtual_clock.settle()
    assert asked > 1
    asked = 0
    await virtual_clock.advance(5)
    assert asked == 2  # it outlasted our patience: nobody waits for it again


async def test_the_loop_gets_its_own_time_back() -> None:
    loop = asyncio.get_running_loop()
    before = loop.time()
    clock = VirtualClock()
    await clock.advance(1e6)
    assert loop.time() == clock.began + 1e6
    with pytest.raises(RuntimeError, match="without another one"):
        VirtualClock()
    clock.close()
    clock.close()
    assert before <= loop.time() < before + 1e5
    await asyncio.sleep(0.001)


async def test_time_does_not_go_backwards(virtual_clock: VirtualClock) -> None:
    with pytest.raises(ValueError, match="forward"):
        await virtual_clock.advance(-1)


@pytest.mark.slow
async def test_time_stands_while_a_thread_works(virtual_clock, monkeypatch):
    monkeypatch.setattr(clock_room, "IDLE_TIMEOUT", 0.01)
    ends = []

    async def work_later():
        await asyncio.sleep(1)
        await asyncio.to_thread(time.sleep, 0.1)
        ends.append(virtual_clock.elapsed)

    task = asyncio.create_task(work_later())
    await virtual_clock.run(asyncio.to_thread(time.sleep, 0.1))
    assert virtual_clock.elapsed == 0
    await virtual_clock.advance(5)
    assert (ends, task.done()) == ([1], True)


@pytest.mark.slow
async def test_a_start_and_a_reload_take_no_time_however_slow_their_threads_are(mock_daemon, monkeypatch):
    monkeypatch.setattr(Drains, "_read_files", lambda self, directory: time.sleep(0.1) or {})
    lb = await mock_daemon(
        "bgp_announcer {\n prefix 192.0.2.0/24\n}\nvirtual_server 192.0.2.10 80 {\n lb_algo rr\n lb_kind DR\n"
        " protocol TCP\n alpha\n delay_loop 2\n real_server 10.0.0.1 80 {\n TCP_CHECK {\n }\n }\n}\n"
    )
    assert await lb.reload()
    assert lb.clock.elapsed == 0
    lb.fail("10.0.0.1:80", "timeout")
    await lb.advance(60)
    await lb.expect_no_event("server_up")


async def test_timers_of_one_moment_fire_in_the_order_in_which_they_were_set(virtual_clock):
    fired = []
    for number in range(50):
        asyncio.get_running_loop().call_later(1, fired.append, number)
    await virtual_clock.advance(1)
    assert fired == list(range(50))


async def test_a_timer_keeps_the_time_that_it_has_left():
    fired = asyncio.Event()
    asyncio.get_running_loop().call_later(600, fired.set)
    clock = VirtualClock()
    await clock.advance(300)
    assert not fired.is_set()
    await clock.advance(300)
    assert fired.is_set()
    asyncio.get_running_loop().call_later(0.01, fired.clear)
    clock.close()
    await asyncio.sleep(0.05)
    assert not fired.is_set()
