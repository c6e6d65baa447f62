"""A virtual clock for an event loop of asyncio.

It replaces the time of the loop: timeouts, sleeps, intervals of checks, retries of the table writer and
hold-down times of the announcer all wait for `advance`. That jumps from one deadline to the next, and runs
all that is due before it continues. No real time is spent on a timer.

    run the ready callbacks -> wait for sockets and threads -> jump to the next deadline -> repeat
    |-------------------- `settle` -----------------------|

Sockets and threads do not follow the clock, so before each jump it waits in real time for their work:

- Each function in `busy` returns the work that is in progress. Work that takes longer than IDLE_TIMEOUT is
  assumed to wait for virtual time, and is not waited for again.
- Calls in the loop's threads are such work too. Within `run`, and after a timer has fired, they get the
  longer THREAD_TIMEOUT.

Runs are reproducible for two reasons. The clock always starts at the same number, so deadlines are rounded in
the same way. And timers of the same moment fire in the order in which they were set.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections.abc import Awaitable, Callable, Hashable, Iterable
from typing import Any, Final, TypeVar

from keepalive_py.system import clocks
from keepalive_py.testing.loops import require_loop
from keepalive_py.testing.standstill import Standstill
from keepalive_py.testing.threads import Threads

T = TypeVar("T")

IDLE_TIMEOUT: Final = 1.0  # real seconds
THREAD_TIMEOUT: Final = 30.0  # real seconds
# The first value of the clock, 48 days. It must stay below 2**24, from where a float is coarser than the
# nanosecond that asyncio needs.
START: Final = 2.0**22
# The loop counts as idle after this many iterations in a row without a ready callback.
IDLE_ITERATIONS: Final = 3
POLL_INTERVAL: Final = 0.0005  # real seconds

Busy = Callable[[], Iterable[Hashable]]


class VirtualClock:
    """The virtual time of the running event loop.

    `now` is the time of the loop in seconds, and `elapsed` the seconds since the clock was created.

    If a reload or stop has to wait, as for a drain, it advances the clock by that time. Pass other work that
    waits for the daemon to `run`, such as a reload through `Control`. A test that sleeps or waits for
    `Control` fails after 10 s in which nothing happens, and any other after five minutes.

    Before it moves on, the clock waits for real work: up to 30 s for `asyncio.to_thread`, and up to a second
    for a MISC_CHECK, for the reply to a check, mail or webhook, and for a thread that the test itself has
    left running. It does not wait for an application that asks another process, such as a database: test that
    in real time.

    The daemon's time of day follows the clock, so a drain with a duration ends in virtual time. The module
    `time` stays as it is.
    """

    def __init__(self) -> None:
        """Stop the time of the running loop. Raises RuntimeError if the loop is not one of asyncio's own."""
        loop: Any = asyncio.get_running_loop()
        if not hasattr(loop, "_ready") or isinstance(getattr(loop, "time", None), _VirtualTime):
            raise RuntimeError("a virtual clock needs a loop of asyncio's own, without another one on it")
        self.loop = loop
        self.now: float = START
        self.began = self.now
        self.busy: list[Busy] = []
        self.before_close: list[Callable[[], Awaitable[None]]] = []  # see `aclose`
        self._abandoned_work: set[Hashable] = set()  # work in progress that is no longer waited for
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []  # a heap, by time and `_timer_count`
        self._timer_count = 0
        self._followers: list[asyncio.Event] | None = None  # a list while a task is in `_run_callbacks`
        self._real_call_at: Callable[..., asyncio.TimerHandle] = loop.call_at
        self._threads = Threads.of(loop)
        # A daemon's calls of `run_in_executor` now run at once and without a thread, so that their order is
        # reproducible. Other calls, such as the test's own, still use threads, and are `pending` meanwhile.
        self._threads.is_inline = True
        # Patch the loop. These instance attributes shadow its methods until `close` deletes them.
        self._move_timers(START - loop.time())
        loop.time = _VirtualTime(self)
        loop.call_at = self._record_timer
        self._standstill = Standstill(loop, lambda: bool(self._threads.pending))
        clocks.use(_VirtualClocks(self))

    async def aclose(self) -> None:
        """Stop the daemons on this clock while it still runs, then close it."""
        try:
            while self.before_close:
                await self.before_close.pop()()
        finally:
            self.close()

    @property
    def is_closed(self) -> bool:
        return getattr(self.loop.time, "clock", None) is not self

    def close(self) -> None:
        """Give the loop its own time back."""
        if not self.is_closed:
            del self.loop.time, self.loop.call_at
            clocks.use(time)
            self._standstill.close()
            self._threads.is_inline = False
            self._move_timers(self.loop.time() - self.now)

    def _move_timers(self, seconds: float) -> None:
        """Shift the loop's timers when its time jumps by `seconds`, so that each keeps its remaining time."""
        for handle in self.loop._scheduled:
            handle._when += seconds

    @property
    def elapsed(self) -> float:
        """The seconds since the clock was created."""
        return float(self.now - self.began)

    async def advance(self, seconds: float) -> None:
        """Let `seconds` pass. Runs all that is due, in its order, and returns when nothing is left to do."""
        await self.advance_until(lambda: False, seconds)

    async def advance_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Advance to the first moment at which `condition` holds, by `seconds` at most. Return whether it
        does."""
        if seconds < 0:
            raise ValueError("time goes forward")
        end = self.now + seconds
        await self.settle()
        while not condition():
            due = self.next_due()
            if due is None or due > end:
                self.now = max(self.now, end)  # another task may have advanced further
                await self.settle()
                return condition()
            self.now = due
            await self._settle(THREAD_TIMEOUT)
        return True

    async def settle(self) -> None:
        """Run all that is possible without time passing."""
        await self._settle(IDLE_TIMEOUT)

    async def _settle(self, thread_timeout: float) -> None:
        require_loop(self.loop)
        await self._run_callbacks()
        began = time.monotonic()
        while in_progress := self._work_in_progress():
            has_threads = not in_progress.isdisjoint(self._threads.pending)
            timeout = thread_timeout if has_threads else IDLE_TIMEOUT
            if time.monotonic() - began > timeout:
                self._abandoned_work |= in_progress
                return
            time.sleep(POLL_INTERVAL)  # noqa: ASYNC251 - for the kernel and other processes
            await self._run_callbacks()

    async def run(self, work: Awaitable[T]) -> T:
        """Return the result of `work`. Time passes while it waits for a deadline."""
        task = asyncio.ensure_future(work)
        while not task.done() and not self.is_closed:
            await self._settle(THREAD_TIMEOUT)
            if not task.done():
                due = self.next_due()
                if due is None:
                    return await task  # it waits for a thread or a process
                self.now = due
        return await task

    def next_due(self) -> float | None:
        """Return the time of the next timer, if there is one."""
        while self._timers:
            when, _, handle = self._timers[0]
            if when > self.now and not handle.cancelled():
                return when
            heapq.heappop(self._timers)
        return None

    def _work_in_progress(self) -> set[Hashable]:
        work: set[Hashable] = set(self._threads.pending)
        for busy in self.busy:
            work.update(busy())
        # Forget abandoned work that has ended, so that it is waited for if it begins again.
        self._abandoned_work &= work
        return work - self._abandoned_work

    async def _run_callbacks(self) -> None:
        """Return when the loop is idle. Two tasks that did so together would keep each other busy for ever,
        so a second one follows: the first wakes it, and then waits for its further work too."""
        if self._followers is not None:
            is_idle = asyncio.Event()
            self._followers.append(is_idle)
            await is_idle.wait()
            return
        followers: list[asyncio.Event] = []
        self._followers = followers
        try:
            await self._wait_idle()
            while followers:
                followers.pop(0).set()
                await self._wait_idle()
        finally:
            self._followers = None
            for follower in followers:
                follower.set()

    async def _wait_idle(self) -> None:
        idle = 0
        while idle < IDLE_ITERATIONS:
            await asyncio.sleep(0)
            idle = 0 if self.loop._ready else idle + 1

    def _record_timer(self, when: float, callback: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Replaces `loop.call_at`. It also records the timer, so that `next_due` knows it."""
        self._timer_count += 1
        handle = self._real_call_at(_Deadline(when, self._timer_count), callback, *args, **options)
        heapq.heappush(self._timers, (when, self._timer_count, handle))
        return handle


def running_clock() -> VirtualClock | None:
    """Return the clock that has stopped the time of the running loop, if there is one."""
    time_of_loop: object = asyncio.get_running_loop().time
    return time_of_loop.clock if isinstance(time_of_loop, _VirtualTime) else None


class _Deadline(float):
    """The time of a timer. Among equal times the lower `number` is first: asyncio leaves their order open."""

    number: int

    def __new__(cls, when: float, number: int) -> _Deadline:
        deadline = super().__new__(cls, when)
        deadline.number = number
        return deadline

    def __lt__(self, other: float) -> bool:
        if isinstance(other, _Deadline) and self == other:
            return self.number < other.number
        return float(self) < float(other)


class _VirtualClocks:
    """The daemon's clocks. They are real again once the loop has ended, even if nobody closes `clock`."""

    def __init__(self, clock: VirtualClock) -> None:
        self._clock = clock
        # Whole seconds, so that times are rounded in the same way in each run.
        self._first_time = math.floor(time.time())
        self._first_monotonic = math.floor(time.monotonic())

    def time(self) -> float:
        return time.time() if self._clock.loop.is_closed() else self._first_time + self._clock.elapsed

    def monotonic(self) -> float:
        if self._clock.loop.is_closed():
            return time.monotonic()
        return self._first_monotonic + self._clock.elapsed


class _VirtualTime:
    """Replaces the method `time` of the loop."""

    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock

    def __call__(self) -> float:
        return self.clock.now
