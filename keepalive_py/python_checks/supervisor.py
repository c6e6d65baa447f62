"""One worker of Python checks, as the daemon sees it: its imports, its runs, and its end.

A *worker* is a child process that imports the functions of checks, and a *run* is one call of a function.
`workers` creates a `Supervisor` for each worker. Its base class `WorkerProcess` starts the process, restarts
it whenever it ends, and calls `_on_start`, `_on_message` and `_on_close`. So killing a worker replaces it,
unless `is_stopping` is set. A *retry* is not such a restart: after a failed import, `workers` tries the same
functions in a second `Supervisor`.

At first all runs of a worker share one event loop. A function that harms the other runs is *isolated*: the
next worker forks for each run (`Setup.forks`). That happens when the function first stalls the loop, and at
its second crash, leak or silence within RELAPSE_TIME. The next worker repeats the interrupted runs. If a
worker that already forks fails, its runs end as INTERRUPTED instead.

    daemon                         worker
    Setup                    ->
                             <-    "importing" for each function, and "unusable" if that fails
    sets `is_ready`          <-    "ready"
    Request                  ->
    finishes the Ticket      <-    "verdict"
    resets the watchdog      <-    any message, such as "alive"
    replaces the worker      <-    "stalled" or "exhausted"; also a crash, or silence
    None, from `retire`      ->    ends
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from keepalive_py.checkers.called.common import Function
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.printable import printable
from keepalive_py.probing import Engine
from keepalive_py.problem import Problem
from keepalive_py.python_checks.calling import CLEAN_UP_TIME
from keepalive_py.python_checks.importing import changed_at
from keepalive_py.python_checks.messages import (
    HEARTBEAT,
    IMPORT_TIMEOUT,
    MAX_RUNNING,
    Request,
    Run,
    Setup,
    decode_verdict,
)
from keepalive_py.python_checks.vetting import unattended
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.tasks import start_task
from keepalive_py.system.worker import WorkerProcess

__all__ = ["Supervisor", "Ticket"]

MODULE: Final = "keepalive_py.python_checks.worker"
MAX_SILENCE: Final = 1.75  # s until a worker with runs counts as blocked
# Seconds within which a second crash or leak isolates the function. A single one is tolerated, because it can
# be an operator's kill or a very slow leak.
RELAPSE_TIME: Final = 600.0
CTIME_STEP: Final = 10**9  # ns; the coarsest times of file systems
MAX_WAIT: Final = 60.0  # s of a run in the queue
INTERRUPTED: Final = Unknown(Reason.LOCAL_ERROR, "the worker was blocked or has ended during the check")
BLOCKS: Final = "blocks the event loop"
CRASHES: Final = "crashes its worker"
STALL_REMEDY: Final = (
    "define a function that waits with `def` instead of `async def`, end its loops, and reload"
)
END_REMEDY: Final = "correct the function, and reload; keepalive-ctl checks try shows its output"


class Ticket:
    """One requested run, until its verdict.

    Cancelling only discards the verdict. A run that has begun goes on, so that it closes its session cleanly.
    """

    __slots__ = ("_engine", "_on_result", "_timer", "is_cancelled", "run")

    def __init__(self, run: Run, engine: Engine, on_result: Callable[[Verdict], None]) -> None:
        self.run = run
        self.is_cancelled = False
        self._engine = engine
        self._on_result = on_result
        self._timer: asyncio.TimerHandle | None = None

    def cancel(self) -> None:
        self.is_cancelled = True

    def set_timer(self, timer: asyncio.TimerHandle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def finish(self, verdict: Verdict) -> None:
        self.set_timer(None)
        # The probing engine takes results from outside only in its next round.
        self._engine.run_soon(lambda: None if self.is_cancelled else self._on_result(verdict))


class Supervisor(WorkerProcess):
    """One worker process, and the queue of its runs.

    The constructor starts the process. The owner waits for `imported`, calls `submit` for each run, and in
    the end `retire`.

    `errors` has the functions that cannot be used, with the reason. The texts of the files that the worker
    has read are added to `setup`, so that a restart continues with the code that the last reload has
    accepted. `on_error` is called if an import fails at a restart.
    """

    def __init__(self, name: str, setup: Setup, on_error: Callable[[], None]) -> None:
        super().__init__(f"Check worker of {name}", MODULE, self._on_message, self._on_start)
        self.loads = json.loads  # decodes the worker's messages; not pickle, since its code is not trusted
        self.tick = HEARTBEAT
        self.on_tick = lambda: bool(self._running)  # a worker with runs sends "alive" unasked
        self.name = name
        self._on_error = on_error
        self.setup = setup
        self.errors: dict[Function, str] = {}
        self.imported = asyncio.Event()  # set once the first worker is ready or has failed
        self.is_ready = False
        self.waiting: dict[Ticket, None] = {}  # the runs that are not sent yet, as an ordered set
        self._isolation = Condition()  # has a problem once each run gets its own process
        self._loop = asyncio.get_running_loop()
        # The runs that the worker has got, by the number of their request.
        self._numbers = itertools.count(1)
        self._running: dict[int, Ticket] = {}
        self._idle = asyncio.Event()  # tells `retire` that the last of these runs has ended
        # The import in progress, and its timeout.
        self._importing: Function | None = None
        self._import_timer: asyncio.TimerHandle | None = None
        self._imports_began_at = 0  # ns of Unix time, to compare with the ctime of files
        self._files: set[str] = set()  # the paths on which its imports depend
        self._replaced_at: float | None = None  # when the worker was last replaced
        self._starting = start_task(self.start(), self.title)

    async def start(self) -> None:
        await super().start()
        if not self.is_connected:  # the process could not be started
            self.imported.set()

    # Runs.

    def submit(self, ticket: Ticket) -> None:
        self.waiting[ticket] = None
        self._send_waiting()
        if ticket in self.waiting:
            ticket.set_timer(self._loop.call_later(MAX_WAIT, self._on_queue_timeout, ticket))

    def _on_queue_timeout(self, ticket: Ticket) -> None:
        del self.waiting[ticket]
        ticket.finish(Unknown(Reason.LOCAL_ERROR, f"{self.title} was not free for {MAX_WAIT:g} s"))

    def _send_waiting(self) -> None:
        while self.waiting and self.is_ready and len(self._running) < MAX_RUNNING:
            ticket = next(iter(self.waiting))
            del self.waiting[ticket]
            error = self.errors.get(ticket.run.function)
            if error or ticket.is_cancelled:
                ticket.finish(Unknown(Reason.LOCAL_ERROR, error or ""))
                continue
            number = next(self._numbers)
            self._running[number] = ticket
            ticket.set_timer(None)
            self.send(Request(number, ticket.run))
            self.watch()

    def _finish(self, number: int, verdict: Verdict) -> None:
        self._running.pop(number).finish(verdict)
        self._send_waiting()
        if not self._running:
            self._idle.set()

    # Failures of the worker.

    def on_hang(self) -> None:
        """Replace a worker that is silent although it has runs.

        Only a second silence is blamed on the function, because the worker may have been stopped.
        """
        super().on_hang()
        self._replace_worker(BLOCKS, is_stall=self._was_replaced_recently())

    def _replace_worker(self, cause: str, *, is_stall: bool) -> None:
        """Decide whether the next worker forks, and queue the interrupted runs for it."""
        if not self.is_ready:
            return
        self.is_ready = False
        if self.setup.forks or self.is_stopping:
            self._abandon_runs()
            return
        if is_stall or self._was_replaced_recently():
            self._switch_to_forking(cause, STALL_REMEDY if is_stall else END_REMEDY)
        elif cause not in (CRASHES, BLOCKS):  # `WorkerProcess` reports those
            log.event(f"{self.title} {cause}: replacing it", kind="worker")
        self._replaced_at = self._loop.time()
        # Restart at once, without the back-off of `WorkerProcess`.
        self._delay = 0.0
        interrupted = self._running
        self._running = {}
        for ticket in interrupted.values():
            self.submit(ticket)

    def _was_replaced_recently(self) -> bool:
        return self._replaced_at is not None and self._loop.time() - self._replaced_at < RELAPSE_TIME

    def _switch_to_forking(self, cause: str, remedy: str) -> None:
        self.setup = replace(self.setup, forks=True)
        what = f"the function {cause}, so each run gets a process and new globals"
        self._isolation.report(Problem("check_isolated", what, self.name, remedy=remedy))

    def _abandon_runs(self) -> None:
        self.is_ready = False
        for number in list(self._running):
            self._finish(number, INTERRUPTED)

    # Messages.

    def _on_start(self) -> None:
        """Tell a new process what to import, and as which user."""
        # Messages name a function by its index, so an unusable one keeps its place as None.
        functions = tuple(None if function in self.errors else function for function in self.setup.functions)
        runs_as = self.setup.runs_as
        # A worker also starts unasked, so a user's code always gets strict script security.
        if any(function is not None and not function.is_ours for function in functions):
            runs_as = unattended(runs_as)
        self._imports_began_at = time.time_ns()
        self.send(replace(self.setup, functions=functions, runs_as=runs_as))
        self._start_import_timer(None)

    def _on_message(self, message: object) -> None:
        match message:
            case ["verdict", int(number), fields]:
                if number in self._running:
                    self._finish(number, decode_verdict(fields))
            case ["importing", int(index)]:
                self._start_import_timer(self.setup.functions[index])
            case ["unusable", int(index), str(text)]:
                self._set_unusable(self.setup.functions[index], text)
            case ["ready", dict(sources), dict(files)]:
                self._on_ready(sources, files)
            case ["stalled" | "exhausted" as word, str(text)]:
                self.kill()
                self._replace_worker(printable(text), is_stall=word == "stalled")
            case ["warning", str(text)]:
                log.frequent_event(f"{self.title}: {printable(text)}", kind="worker")

    # Imports.

    def _on_ready(self, sources: dict[str, str], files: dict[str, int]) -> None:
        """Begin the runs after the imports. `sources` has texts and `files` has ctimes, both by path."""
        self._files.update(files)
        if self.setup.accepted is None:
            self.setup = replace(self.setup, accepted=files)
        self._stop_import_timer()
        self.setup = replace(self.setup, sources=sources)
        self.is_ready = True
        # A worker that forks calls no function in its own loop, so it gets a more generous limit.
        self.max_silence = IMPORT_TIMEOUT if self.setup.forks else MAX_SILENCE
        self.imported.set()
        self._send_waiting()

    def would_fail_again(self) -> bool:
        """Return whether retrying the imports is useless: only modules are missing, and no file has changed.

        A retry would only repeat the side effects of the user's code before the failing import.
        """
        return (
            bool(self._files)
            and all("No module named" in error for error in self.errors.values())
            and all(changed_at(path) < self._imports_began_at - CTIME_STEP for path in self._files)
        )

    def note_attempt(self, other: Supervisor) -> None:
        """Record the result of a retry in the worker `other`, which has failed too.

        Its errors, files and start time let `would_fail_again` go by the latest attempt.
        """
        self.errors.update(
            {function: text for function, text in other.errors.items() if function in self.errors}
        )
        self._files |= other._files
        if other.is_ready:
            self._imports_began_at = other._imports_began_at

    def _start_import_timer(self, function: Function | None) -> None:
        """Start the timeout for the import of a function, or (None) for the start of the worker."""
        self._stop_import_timer()
        self._importing = function
        self._import_timer = self._loop.call_later(IMPORT_TIMEOUT, self._on_import_timeout)

    def _stop_import_timer(self) -> None:
        self._importing = None
        if self._import_timer is not None:
            self._import_timer.cancel()

    def _on_import_timeout(self) -> None:
        self._set_unusable(self._importing, f"the import took more than {IMPORT_TIMEOUT:g} s")
        self.kill()

    def _set_unusable(self, function: Function | None, text: str) -> None:
        if function is not None:
            self.errors.setdefault(function, printable(text))
            if self.restarts:
                self._on_error()

    # The end.

    def kill(self) -> None:
        """End the worker, and the programs that its functions have started."""
        if self.is_connected and self.pid is not None:
            self._kill_group(self.pid)
        super().kill()

    @staticmethod
    def _kill_group(pid: int) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)

    def _on_close(self) -> None:
        """Handle any end of the process.

        `_replace_worker` acts only if the worker was still ready, which means that the end was unexpected.
        `_set_unusable` acts only if a function was being imported.
        """
        assert self.pid is not None
        self._kill_group(self.pid)
        self._replace_worker(CRASHES, is_stall=False)
        self._set_unusable(self._importing, "the import crashed the worker")
        self._stop_import_timer()
        self.imported.set()
        super()._on_close()

    async def retire(self) -> None:
        """End the worker when the runs that have begun are over, or when this call is cancelled."""
        self.is_stopping = True
        self._isolation.forget()
        try:
            await self._starting
            for ticket in self.waiting:
                ticket.finish(INTERRUPTED)
            self.waiting.clear()
            self._idle.clear()
            if self._running:
                await self._idle.wait()
        finally:
            was_ready = self.is_ready
            self._abandon_runs()
            self.send(None)
            kill_timer = self._loop.call_later(CLEAN_UP_TIME if was_ready else 0.0, self.kill)
            try:
                await self.stop()
            finally:
                kill_timer.cancel()
                self.kill()
