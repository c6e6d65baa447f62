"""Run blocking work beside the event loop, and measure it, so that a periodic task can pace itself."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

from keepalive_py.kernel.namespaces import run_in
from keepalive_py.system.switch_interval import short_switch_interval

T = TypeVar("T")


async def timed_in_thread(namespace: str | None, work: Callable[[], T]) -> tuple[T, float]:
    """Return the result of `work` in that network namespace, and the processor time that it took."""

    def timed() -> tuple[T, float]:
        began = time.thread_time()
        return work(), time.thread_time() - began

    with short_switch_interval():
        return await asyncio.to_thread(run_in, namespace, timed)
