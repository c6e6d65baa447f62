"""Live time: a clock that counts only the time in which this machine ran.

A virtual machine stands still while its host does not schedule it or writes to a slow disk. Time limits of
connections and daemons must not count that time. So time is counted in short ticks, and a tick that took much
too long counts only as MAX_TICK.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Coroutine
from typing import Any, Final, TypeVar

T = TypeVar("T")

TICK: Final = 0.05  # seconds
MAX_TICK: Final = 3 * TICK  # seconds that one tick counts at most


class LiveClock:
    """Counts live time in `seconds`, by a thread that runs during the `with` block."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.stalls: list[tuple[float, float]] = []  # when the thread should have run, and when it did
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._count, name="live clock", daemon=True)

    def __enter__(self) -> LiveClock:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _count(self) -> None:
        last = time.monotonic()
        while not self._stopped.wait(TICK):
            now = time.monotonic()
            self.seconds += min(now - last, MAX_TICK)
            if now - last > MAX_TICK:
                self.stalls.append((last + TICK, now))
            last = now


async def within(seconds: float, work: Coroutine[Any, Any, T]) -> T:
    """Return the result of `work`, or cancel it and raise TimeoutError after `seconds` of live time.

    It counts waits of one TICK, so a stall of the event loop uses up only one of them.
    """
    task = asyncio.ensure_future(work)
    try:
        for _ in range(round(seconds / TICK)):
            await asyncio.wait({task}, timeout=TICK)
            if task.done():
                return task.result()
        raise TimeoutError
    finally:
        if not task.done():
            task.cancel()
            await asyncio.wait({task})
