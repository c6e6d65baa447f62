"""Fail a test that waits for virtual time which nobody advances, instead of letting it hang.

A timer of the loop would wait for virtual time too. So this hooks into the loop's wait for its sockets, which
takes real time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

__all__ = ["Standstill"]

TIMEOUT: Final = 10.0  # real seconds for a sleep, or for a request to a daemon
# Any other wait may be for real work that cannot be seen from here, such as a database's. It gets this many
# times as long.
PATIENCE: Final = 30
CLIENT: Final = "keepalive_py.library.control."
SLEEPS: Final = "asyncio.sleep() never ends on the virtual clock: write `await lb.advance(seconds)` instead"
WAITS: Final = (
    "the test waits, and nothing advances the virtual clock: write `await virtual_clock.run(...)` around "
    "what waits for the daemon, such as a reload through `Control`"
)


class Standstill:
    """Watches a loop until `close`. `has_threads` tells whether a call in a thread has yet to return."""

    def __init__(self, loop: Any, has_threads: Callable[[], bool]) -> None:
        self._loop = loop
        self._has_threads = has_threads
        self._selector = loop._selector
        self._real_select = self._selector.select
        self._awaited: asyncio.Future[Any] | None = None  # by the test, at the last look
        self._virtual_time = 0.0  # at the last look
        self._since = 0.0  # the real time since which neither has changed
        self._selector.select = self._select

    def close(self) -> None:
        del self._selector.select

    def _select(self, timeout: float | None = None) -> Any:
        if timeout == 0:  # the loop has work
            return self._real_select(0)
        events = self._real_select(min(timeout or TIMEOUT, TIMEOUT / 10))
        self._look(has_traffic=bool(events))
        return events

    def _look(self, *, has_traffic: bool) -> None:
        tasks = list(_test_and_awaited_tasks(self._loop))
        awaited = tasks[-1]._fut_waiter if tasks else None
        functions = list(_waiting_functions(tasks[-1])) if tasks else []
        is_sleep = functions[-1:] == ["asyncio.tasks.sleep"]
        has_process = any(name.startswith("asyncio.subprocess.") for name in functions)
        may_end = not is_sleep and (has_traffic or has_process or self._has_threads())
        if may_end or awaited is not self._awaited or self._loop.time() != self._virtual_time:
            self._awaited, self._virtual_time, self._since = awaited, self._loop.time(), time.monotonic()
        elif awaited is not None and not awaited.done():
            limit = TIMEOUT if is_sleep or _has_request(self._loop) else TIMEOUT * PATIENCE
            if time.monotonic() - self._since > limit:
                awaited.set_exception(RuntimeError(SLEEPS if is_sleep else WAITS))


def _has_request(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether a task waits in a method of `Control`."""
    return any(
        name.startswith(CLIENT) for task in asyncio.all_tasks(loop) for name in _waiting_functions(task)
    )


def _test_and_awaited_tasks(loop: asyncio.AbstractEventLoop) -> Iterator[Any]:
    """Yield the task for which the loop runs, the task that it awaits, and so on."""
    tasks: set[Any] = asyncio.all_tasks(loop)
    for task in tasks:
        if any(
            getattr(call, "__name__", "") == "_run_until_complete_cb" for call, _ in task._callbacks or ()
        ):
            while isinstance(task, asyncio.Task):
                yield task
                task = task._fut_waiter  # type: ignore[attr-defined]
            return


def _waiting_functions(task: asyncio.Task[Any]) -> Iterator[str]:
    """Yield the names of the coroutines in which a task waits, from the outside in."""
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        coroutine = coroutine.cr_await
