"""Track the calls that an event loop runs in threads, so that the virtual clock can wait for them."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any

from keepalive_py.testing.sandbox import current_sandbox, inside

__all__ = ["Threads"]


class Threads:
    """Replaces `run_in_executor` of a loop. `pending` has the calls that have not returned.

    A daemon's calls stay in its sandbox. With `is_inline` they run at once and without a thread, so that the
    order of events does not depend on the load of the machine."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.pending: set[asyncio.Future[Any]] = set()
        self.is_inline = False
        self._loop = loop
        self._run_in_executor = loop.run_in_executor

    @classmethod
    def of(cls, loop: Any) -> Threads:
        """Return the loop's instance, and install one at the first call."""
        if not isinstance(loop.run_in_executor, cls):
            loop.run_in_executor = cls(loop)
        threads: Threads = loop.run_in_executor
        return threads

    def __call__(
        self, executor: Executor | None, function: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        if (sandbox := current_sandbox()) is not None:
            if self.is_inline:
                writes = sandbox.disk.writes
                result = self._call_inline(function, *args)
                if sandbox.disk.delay and sandbox.disk.writes != writes:
                    return self._loop.create_task(_after(sandbox.disk.delay, result))
                return result
            # `run_in_executor` does not pass context variables on, so carry the sandbox into the thread.
            args = (function, *args)
            function = contextvars.copy_context().run
        # The pool may start a thread now, which later runs the test's calls too. So it must not inherit the
        # sandbox.
        with inside(None):
            future = self._run_in_executor(executor, function, *args)
        self.pending.add(future)
        future.add_done_callback(self.pending.discard)
        return future

    def _call_inline(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self._loop.create_future()
        try:
            future.set_result(function(*args))
        except Exception as error:  # the caller gets it, as from a thread
            future.set_exception(error)
        return future


async def _after(seconds: float, result: asyncio.Future[Any]) -> Any:
    error = result.exception()  # fetched first, so that asyncio does not log it if the caller gives up
    await asyncio.sleep(seconds)
    if error is not None:
        raise error
    return result.result()
