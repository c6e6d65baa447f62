"""Run an accepted request to its end, whether or not its caller stays.

A change has several steps, such as etcd, memory and the disk. If a caller that hangs up could cancel it
between two of them, it would be in force and never saved, or missing on one node. So the API runs each
writing request in a task of its own, which the caller only watches.

A request that has changed nothing yet should not take effect long after its caller has given up. So code
marks such a wait with `droppable`. A caller that leaves cancels the request there, and nowhere else.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeVar

__all__ = ["AcceptedRequests", "droppable", "turn_at"]

T = TypeVar("T")


@dataclass(slots=True)
class _Request:
    caller: str
    task: asyncio.Task[Any] | None = None
    is_droppable: bool = False
    is_abandoned: bool = False  # its caller has left


_current: Final[ContextVar[_Request | None]] = ContextVar("request", default=None)


@contextlib.contextmanager
def droppable() -> Iterator[None]:
    """Raise CancelledError in this block if the request's caller has left, or leaves during a wait.

    The block must not wait in the middle of a change. Outside a request, it has no effect.
    """
    request = _current.get()
    if request is None or request.task is not asyncio.current_task():  # other tasks inherit the variable
        yield
        return
    if request.is_abandoned:
        raise asyncio.CancelledError
    was_droppable, request.is_droppable = request.is_droppable, True
    try:
        yield
    finally:
        request.is_droppable = was_droppable


@contextlib.asynccontextmanager
async def turn_at(lock: asyncio.Lock) -> AsyncIterator[None]:
    """Hold a lock. A request can be dropped while it waits for it."""
    with droppable():
        await lock.acquire()
    try:
        yield
    finally:
        lock.release()


class AcceptedRequests:
    """The requests that one server runs."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[Any], _Request] = {}

    def count_abandoned(self, caller: str) -> int:
        return sum(request.is_abandoned and request.caller == caller for request in self._running.values())

    async def run(
        self, work: Callable[[], Awaitable[T]], caller: str, on_unheard: Callable[[BaseException], None]
    ) -> T:
        """Return the result of `work`. If this call is cancelled, `on_unheard` gets an error of `work`."""
        request = _Request(caller)

        async def serve() -> T:
            _current.set(request)
            return await work()

        def report(ended: asyncio.Task[T]) -> None:
            if not ended.cancelled() and (error := ended.exception()) is not None:
                on_unheard(error)

        task = asyncio.create_task(serve(), name="request")
        request.task = task
        self._running[task] = request
        task.add_done_callback(self._running.pop)
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError:
            request.is_abandoned = True
            task.add_done_callback(report)
            if request.is_droppable:
                task.cancel()
            raise
        return task.result()

    async def wait(self, timeout: float) -> None:
        """Wait until all requests have ended, but at most `timeout` seconds."""
        if self._running:
            await asyncio.wait(self._running, timeout=timeout)
