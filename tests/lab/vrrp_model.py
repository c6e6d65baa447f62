"""A model of an event loop, on which the VRRP code of the daemon runs in virtual time.

Unlike asyncio's loop it can pause and kill single processes. The model of Linux is that of the test kit.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import types

from keepalive_py.testing.kernel import MachineKernel

DELAYS = (0.0, 0.0, 0.001, 0.004, 0.03)  # s, of a request or a notification


class Clock:
    """The timers of all processes."""

    def __init__(self):
        self.now = 1.0
        self.steps = 0
        self.tasks = set()
        self._timers = []
        self._order = itertools.count()

    def add(self, timer):
        heapq.heappush(self._timers, (timer.at, next(self._order), timer))
        return timer

    def close(self):
        for task in self.tasks:
            task.close()

    def run(self, seconds):
        end, timers = self.now + seconds, self._timers
        while timers and timers[0][0] <= end:
            at, _, timer = heapq.heappop(timers)
            loop = timer.loop
            if timer.function is None or loop.is_dead:
                continue
            self.now = max(self.now, at)
            if loop.held is not None:
                loop.held.append(timer)
            else:
                self.steps += 1
                timer.function(*timer.arguments)
        self.now = end


class Timer:
    __slots__ = ("arguments", "at", "function", "loop")

    def __init__(self, loop, at, function, arguments):
        self.loop, self.at, self.function, self.arguments = loop, at, function, arguments

    def when(self):
        return self.at

    def cancel(self):
        self.function = None

    def cancelled(self):
        return self.function is None


class Loop:
    """The event loop of one process. `held` has the timers that are due while it is paused."""

    def __init__(self, clock):
        self.clock = clock
        self.is_dead = False
        self.held = None

    def time(self):
        return self.clock.now

    def call_at(self, when, function, *arguments):
        return self.clock.add(Timer(self, when, function, arguments))

    def call_later(self, delay, function, *arguments):
        return self.call_at(self.clock.now + delay, function, *arguments)

    def create_task(self, coroutine, name=""):
        self.clock.tasks.add(coroutine)
        self.call_later(0.0, self._step, coroutine)
        return coroutine

    def _step(self, coroutine):
        try:
            self.call_later(coroutine.send(None), self._step, coroutine)
        except StopIteration:
            self.clock.tasks.remove(coroutine)

    def enter(self, function, *arguments):
        """Call a function that asks asyncio for its loop."""
        asyncio._set_running_loop(self)
        try:
            return function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    def resume(self):
        for timer in self.held or ():
            self.clock.add(timer)
        self.held = None


@types.coroutine
def sleep(seconds):
    yield seconds


class ModelKernel(MachineKernel):
    """Each request takes a random time, in which anything can happen."""

    def __init__(self, machine, loop, random):
        super().__init__(machine, lambda function: loop.call_later(self._delay(), function))
        self.random = random

    def _delay(self):
        return DELAYS[int(self.random.random() * len(DELAYS))]

    async def pause(self):
        if delay := self._delay():
            await sleep(delay)
