"""The event loop of a worker, which knows the run that each callback belongs to, and measures delays.

A *worker* is the child process that runs Python checks, and a *run* is one call of a check's function. The
runs share the loop, so one function can delay all others. `concurrent_runs` uses two measurements of that:

| measurement | example | purpose |
|---|---|---|
| a callback *blocks* | `time.sleep` in an `async def` | to have the worker of a harmful function replaced |
| the loop *stalls* | the same, or a stopped process | not to blame a server for the worker's own delay |

The tasks, timers and threads of a run inherit the context variable CURRENT. So the loop knows whose callback
has blocked, and can adjust the connections that any library makes for the run:

- An audit hook binds each socket that goes to the server as `run.source` says (`bindto`, `bind_if`, `fwmark`,
  `service_path`). The source ANYWHERE has none of these.
- For our own clients with TLS, `WorkerLoop` also sets the server's address and the `sni_name`.
"""

from __future__ import annotations

import asyncio
import os
import resource
import selectors
import sys
import time
from collections.abc import Callable
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, TypeVarTuple

from keepalive_py.checkers.operations import ANYWHERE
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.probing.sockets import set_source
from keepalive_py.python_checks.calling import call, count_threads, timed_out
from keepalive_py.python_checks.importing import CheckFunction
from keepalive_py.python_checks.messages import HEARTBEAT, Run

__all__ = ["MIN_STALL", "Running", "WorkerLoop", "perform"]

MIN_STALL: Final = 0.25  # s without polling the sockets, from which the loop counts as stalled
MIN_SLEEP: Final = 0.005  # s from which a callback that sleeps counts as blocking
MIN_WORK: Final = 0.04  # the same for a callback that computes, or may have waited for the GIL

Ts = TypeVarTuple("Ts")


@dataclass(slots=True)
class Running:
    """A run in progress.

    `blocked` are the seconds for which its own callbacks have blocked the loop. `local_error` is set if one
    of its sockets could not be bound; the verdict is then unknown.
    """

    run: Run
    blocked: float = 0.0
    local_error: LocalProbeError | None = None


CURRENT: Final[ContextVar[Running | None]] = ContextVar("run", default=None)


async def perform(function: CheckFunction, running: Running) -> Verdict:
    """Make `running` the run of the current task, and return its verdict."""
    run = running.run
    began = time.monotonic()
    CURRENT.set(running)
    if run.source != ANYWHERE:
        _install_audit_hook_once()
    try:
        verdict = await call(function, run)
    except (Exception, asyncio.CancelledError) as error:  # the daemon waits for a verdict
        return Unknown(Reason.LOCAL_ERROR, f"the run could not be evaluated: {type(error).__name__}")
    if running.local_error is not None:
        return Unknown(running.local_error.reason, running.local_error.detail)
    # A function that blocks the loop also keeps its timeout from firing, so check the time afterwards.
    is_late = running.blocked > run.timeout or time.monotonic() - began > run.timeout + MIN_STALL
    return timed_out(run) if is_late else verdict


@cache
def _install_audit_hook_once() -> None:
    sys.addaudithook(_set_source)


def _set_source(event: str, arguments: tuple[Any, ...]) -> None:
    """Bind a socket that is about to reach the server, unless the function has bound it. An audit hook."""
    if event not in ("socket.connect", "socket.sendto"):
        return
    running = CURRENT.get()
    if running is None:
        return
    sock, address = arguments
    run = running.run
    # The slice compares the host, and is simply unequal for the path of a Unix socket.
    if address[:1] != (run.address,) or run.source == ANYWHERE:
        return
    local_port = sock.getsockname()[1]
    if not local_port:
        try:
            set_source(sock, run.source)
        except LocalProbeError as error:
            running.local_error = error  # recorded, because the function may catch the exception
            raise


class StallClock(selectors.EpollSelector):
    """A selector that adds up the *stalls*: times of MIN_STALL or more without a poll, whatever the cause."""

    _stalled_seconds = 0.0
    _woken_at = 0.0

    def __init__(self) -> None:
        super().__init__()
        self._usage = resource.getrusage(resource.RUSAGE_THREAD)

    def stalled(self) -> float:
        """Return the total seconds of all stalls so far, including one that is in progress."""
        busy = time.monotonic() - self._woken_at if self._woken_at else 0.0
        return self._stalled_seconds + (busy if busy >= MIN_STALL else 0.0)

    def blocking_part(self, seconds: float) -> float:
        """Return how many of the `seconds` of the last callback are its own fault, and not a busy host's.

        | the loop's thread | what counts | result for 20 ms |
        |---|---|---|
        | has not slept | its processor time, if at least MIN_WORK | 0 |
        | has slept as the only thread, so in a blocking call | all the time | 20 ms |
        | has slept beside others, perhaps for the GIL | all the time, if at least MIN_WORK | 0 |
        """
        before = self._usage
        now = resource.getrusage(resource.RUSAGE_THREAD)
        self._usage = now
        has_slept = now.ru_nvcsw != before.ru_nvcsw  # the count of voluntary context switches
        if not has_slept:
            processor_time = now.ru_utime + now.ru_stime - before.ru_utime - before.ru_stime
            seconds = min(seconds, processor_time)
        elif count_threads() == 1:
            return seconds
        return seconds if seconds >= MIN_WORK else 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._stalled_seconds = self.stalled()
        began = time.monotonic()
        ready = super().select(timeout)
        # Use the time at which the poll should have ended, so that a late wakeup counts as a stall, as when
        # the process was stopped.
        self._woken_at = time.monotonic() if timeout is None else min(time.monotonic(), began + timeout)
        self._usage = resource.getrusage(resource.RUSAGE_THREAD)
        return ready


class WorkerLoop(asyncio.SelectorEventLoop):
    """An event loop that times its callbacks.

    `on_blocked` gets the seconds of each callback that has blocked. `on_progress` is called at each HEARTBEAT
    while callbacks run, also within a long turn of the loop.
    """

    def __init__(self) -> None:
        self.clock = StallClock()
        self.on_blocked: Callable[[float], None] = lambda seconds: None
        self.on_progress: Callable[[], None] = lambda: None
        self._progress_due = 0.0
        super().__init__(self.clock)

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        return super().call_soon(self._run_and_measure, callback, args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return super().call_at(when, self._run_and_measure, callback, args, context=context)

    def _run_and_measure(self, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        began = time.monotonic()
        modules = len(sys.modules)
        try:
            callback(*args)
        except (SystemExit, KeyboardInterrupt):  # in a task of the function
            os._exit(1)
        ended = time.monotonic()
        if ended - began >= MIN_SLEEP:
            seconds = self.clock.blocking_part(ended - began)
            running = CURRENT.get()
            # A callback that has imported a module is not blamed, because that happens only once.
            if seconds and running and len(sys.modules) == modules:
                running.blocked += seconds
                self.on_blocked(seconds)
        if ended >= self._progress_due:
            self._progress_due = ended + HEARTBEAT
            self.on_progress()

    # The client libraries have a single argument for both the address to connect to and the name in the
    # certificate. These two methods set them separately for our own checks with TLS.

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        running = CURRENT.get()
        if running and running.run.function.tls:
            tls = running.run.function.tls
            if host:  # otherwise the library passes a connected socket
                host = running.run.address
            if options.get("ssl"):
                options["server_hostname"] = tls.server_name or ""
        return await super().create_connection(protocol_factory, host, port, **options)

    async def start_tls(self, *arguments: Any, **options: Any) -> Any:
        running = CURRENT.get()
        if running and running.run.function.tls:
            options["server_hostname"] = running.run.function.tls.server_name
        return await super().start_tls(*arguments, **options)
