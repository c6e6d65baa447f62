"""Keep a file up to date with state that has already taken effect."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from keepalive_py.system.conditions import next_pause
from keepalive_py.system.tasks import start_task

__all__ = ["Saver"]


class Saver:
    """Writes in a task of its own, so that no caller's end cancels a write. Changes that come during a write
    share the next one, and a write that has failed is repeated.

    `prepare` takes a copy of the state, and returns the function that writes it. That runs in a thread, and
    returns whether it has worked.
    """

    def __init__(self, name: str, prepare: Callable[[], Callable[[], bool]]) -> None:
        self.has_failed = False
        self.on_turn: Callable[[], None] = lambda: None  # called when `has_failed` has changed
        self._name = name
        self._prepare = prepare
        self._is_due = False
        self._newest: asyncio.Task[None] | None = None
        self._retry: asyncio.TimerHandle | None = None
        self._pause = 0.0

    def save_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._newest = start_task(self._write_after(self._newest), self._name)

    async def wait(self) -> bool:
        """Return whether the changes so far are on the disk."""
        if self._newest is not None and not self._newest.done():
            await asyncio.wait([self._newest])
        return not self.has_failed

    async def flush(self) -> bool:
        """Like `wait`, but repeat a failed write at once."""
        if self.has_failed:
            self.save_soon()
        return await self.wait()

    async def close(self) -> None:
        await self.flush()
        self._cancel_retry()

    async def _write_after(self, earlier: asyncio.Task[None] | None) -> None:
        if earlier is not None and not earlier.done():
            await asyncio.wait([earlier])
        self._is_due = False
        had_failed = self.has_failed
        self.has_failed = not await asyncio.to_thread(self._prepare())
        if self.has_failed != had_failed:
            self.on_turn()
        self._cancel_retry()
        self._pause = next_pause(self._pause) if self.has_failed else 0.0
        if self.has_failed:
            self._retry = asyncio.get_running_loop().call_later(self._pause, self.save_soon)

    def _cancel_retry(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
