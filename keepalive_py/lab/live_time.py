"""Measures the time in which this machine ran.

A virtual machine stands still while its host does not schedule it or writes to a slow disk. Time limits of
connections and daemons must not count that time.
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
    """Counts `seconds` in a thread, inside of its `with` block."""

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
    """Return the result of `work`. Cancels it and raises TimeoutError after `seconds` in which this event
    loop ran."""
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
