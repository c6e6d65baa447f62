"""Additions to asyncio: tasks that report failures, reliable cancellation, and DNS lookups in threads."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from keepalive_py.system import log, registry
from keepalive_py.system.interruption import PROCESS_END
from keepalive_py.system.threads import require_memory, start_thread

RETRY_INTERVAL: Final = 0.05  # s
RESTART_PAUSE: Final = 1.0  # s


def start_task(work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
    """Start a task that no other task awaits.

    If it raises, the status shows a problem until a task of this name is started again. asyncio itself would
    not report the exception for as long as a reference to the task exists.
    """

    def on_done(task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            log.hold_failure(name, error, start_task)

    # A failure is identified by its name and an owner. This function only serves as that key.
    log.end_failure(name, start_task)
    task = asyncio.get_running_loop().create_task(work, name=name)
    task.add_done_callback(on_done)
    return task


def start_loop(work: Callable[[], Coroutine[Any, Any, None]], name: str) -> asyncio.Task[None]:
    """Start a task that runs `work` until that returns or is cancelled.

    If it raises, even MemoryError, the error is reported as a problem, and `work` is called again after
    RESTART_PAUSE.
    """

    async def repeat() -> None:
        while True:
            try:
                return await work()
            except Exception as error:
                registry.current().note_error(name, type(error).__name__)
                log.hold_failure(name, error, start_task)
            try:
                await asyncio.sleep(RESTART_PAUSE)
            finally:
                log.end_failure(name, start_task)

    return start_task(repeat(), name)


async def cancel_and_wait(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel the tasks and wait for them. Their exceptions are discarded.

    One cancellation is not enough: `asyncio.wait_for` of Python 3.11 loses it if its own result arrives at
    the same moment, and a task that calls it in a loop would go on for ever.
    """
    running = {task for task in tasks if not task.done()}
    while running:
        for task in running:
            task.cancel()
        done, running = await asyncio.wait(running, timeout=RETRY_INTERVAL)
        for task in done:
            if not task.cancelled():
                task.exception()  # keeps asyncio from logging "exception was never retrieved"


class LookupLoop(asyncio.SelectorEventLoop):
    """An event loop that looks up each name in a thread of its own.

    getaddrinfo(3) waits half a minute and more for a silent name server (resolv.conf(5): timeout, attempts),
    and cannot be cancelled. In the usual thread pool it would delay other work, such as a reload, and the end
    of the daemon.
    """

    async def shutdown_default_executor(self, *timeout: Any) -> None:
        """Wait for the pool's threads, and abort their long reads, whose results are no longer needed."""
        with PROCESS_END.active():
            await super().shutdown_default_executor(*timeout)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        """Raise MemoryError if the pool might hang while it starts a thread."""
        require_memory()
        return super().run_in_executor(executor, func, *args)

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        future: asyncio.Future[Any] = self.create_future()

        def finish(addresses: Any, error: Exception | None) -> None:
            if future.done():  # the caller was cancelled
                return
            if error is None:
                future.set_result(addresses)
            else:
                future.set_exception(error)

        def look_up() -> None:
            addresses = None
            failure = None
            try:
                addresses = socket.getaddrinfo(host, port, **options)
            except Exception as error:
                failure = error
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(finish, addresses, failure)

        start_thread(look_up, "lookup")
        return await future
