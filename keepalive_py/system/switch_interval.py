"""Keep long work from delaying the event loop, whether it runs in a thread or in a task.

A thread that wants the interpreter lock (GIL) gets it only after `sys.getswitchinterval()` seconds, usually 5
ms, and even later if another thread is in a long call of C code. So a thread that parses a configuration or
imports a module delays the event loop by 5 ms again and again. `short_switch_interval` reduces that delay.

A task uses a `TimeSlice` to let other tasks run at regular times.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterator
from typing import Final

SHORT_INTERVAL: Final = 0.0005  # seconds
SLICE_TIME: Final = 0.003  # s that one task may work until others run
SMALL_STEPS: Final = 32  # between two looks at the clock

_previous_intervals: list[float] = []  # one for each caller; the first is the normal interval


@contextlib.contextmanager
def short_switch_interval() -> Iterator[None]:
    """Shorten the switch interval while any caller is in the body. Not thread-safe."""
    _previous_intervals.append(_previous_intervals[0] if _previous_intervals else sys.getswitchinterval())
    sys.setswitchinterval(min(SHORT_INTERVAL, _previous_intervals[0]))
    try:
        yield
    finally:
        before = _previous_intervals.pop()
        if not _previous_intervals:
            sys.setswitchinterval(before)


class TimeSlice:
    """Measures how long a task has worked since other tasks could run. The task calls `checkpoint` after
    every small step."""

    def __init__(self) -> None:
        self._end = time.perf_counter() + SLICE_TIME
        self._steps = 0

    async def after_small_step(self) -> bool:
        """Like `checkpoint`, for steps that take microseconds.

        It reads the clock only every SMALL_STEPS calls, because on some kernels that costs more than a step.
        """
        self._steps += 1
        return self._steps % SMALL_STEPS == 0 and await self.checkpoint()

    async def checkpoint(self) -> bool:
        """Let other tasks run if the slice is over, and return whether it was."""
        if time.perf_counter() < self._end:
            return False
        await asyncio.sleep(0)
        self._end = time.perf_counter() + SLICE_TIME
        return True
