"""One worker of Python checks, as the daemon sees it: its imports, its runs, and who is to blame for its end.

The worker answers each request within its timeout. If it does not, or ends, the check that its marks name has
failed, and all others are unknown.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
from collections.abc import Callable
from typing import Final

from keepalive_py.checkers.called.common import Function
from keepalive_py.dataclasses import replace
from keepalive_py.health.verdict import Failed, Reason, Unknown, Verdict
from keepalive_py.printable import printable
from keepalive_py.probing import Engine
from keepalive_py.python_checks.messages import MARKS, Request, Run, Setup, decode_verdict
from keepalive_py.system import log
from keepalive_py.system.worker import WorkerProcess

__all__ = ["Supervisor", "Ticket"]

MODULE: Final = "keepalive_py.python_checks.worker"
IMPORT_TIMEOUT: Final = 20.0  # s for the start, and for each import
GRACE: Final = 1.0  # s after the timeout of a run, until the worker counts as blocked
MAX_WAIT: Final = 60.0  # s of a run in the queue
INTERRUPTED: Final = Unknown(Reason.LOCAL_ERROR, "the worker was blocked or has ended during the check")


class Ticket:
    """A run from its request to its verdict. A cancelled one that has begun goes on, to leave cleanly."""

    __slots__ = ("_engine", "_on_result", "_timer", "is_cancelled", "key", "run")

    def __init__(self, run: Run, engine: Engine, on_result: Callable[[Verdict], None]) -> None:
        self.run = run
        self.key = run.key()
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
        self._engine.run_soon(lambda: None if self.is_cancelled else self._on_result(verdict))


class Supervisor(WorkerProcess):
    """`limit`: runs at a time. `on_conduct` gets the key of a check, and whether it has disturbed the worker.

    `errors` has the functions that cannot be used. `setup` gains the files that the worker has read, so that
    a restart continues with the code that the last reload has accepted.
    """

    def __init__(self, title: str, setup: Setup, limit: int, on_conduct: Callable[[int, bool], None]) -> None:
        super().__init__(title, MODULE, self._on_message, self._on_start)
        self.loads = json.loads
        self.errors: dict[Function, str] = {}
        self.imported = asyncio.Event()  # set once the first worker is ready or has failed
        self.setup = replace(setup, marks=os.memfd_create("marks"))
        self.descriptors = (self.setup.marks,)
        self.waiting: dict[Ticket, None] = {}
        self._limit = limit
        self._on_conduct = on_conduct
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._running: dict[int, Ticket] = {}
        self._idle = asyncio.Event()
        self.is_ready = False
        self._importing: Function | None = None
        self._import_timer: asyncio.TimerHandle | None = None
        self._heard_at = 0.0
        self._starting = self._loop.create_task(self.start(), name=title)

    async def start(self) -> None:
        await super().start()
        if not self.is_connected:
            self.imported.set()

    # Runs.

    def submit(self, ticket: Ticket) -> None:
        self.waiting[ticket] = None
        self._send_waiting()
        if ticket in self.waiting:
            ticket.set_timer(self._loop.call_later(MAX_WAIT, self._on_waited, ticket))

    def _on_waited(self, ticket: Ticket) -> None:
        del self.waiting[ticket]
        ticket.finish(Unknown(Reason.LOCAL_ERROR, f"{self.title} was not free for {MAX_WAIT:g} s"))

    def _send_waiting(self) -> None:
        while self.waiting and self.is_ready and len(self._running) < self._limit:
            del self.waiting[ticket := next(iter(self.waiting))]
            if (error := self.errors.get(ticket.run.function)) or ticket.is_cancelled:
                ticket.finish(Unknown(Reason.LOCAL_ERROR, error or ""))
                continue
            number = next(self._numbers)
            self._running[number] = ticket
            ticket.set_timer(self._loop.call_later(ticket.run.timeout + GRACE, self._on_overdue, number))
            self.send(Request(number, ticket.key, ticket.run))

    def _finish(self, number: int, verdict: Verdict) -> None:
        self._running.pop(number).finish(verdict)
        self._send_waiting()
        if not self._running:
            self._idle.set()

    def _on_overdue(self, number: int) -> None:
        """End the worker, unless it still answers, or the check that blocks it has time left."""
        ticket, (key, _) = self._running[number], self._read_marks()
        is_silent = self._loop.time() - self._heard_at >= GRACE
        is_another = key != ticket.key and any(each.key == key for each in self._running.values())
        if is_silent and not is_another:
            text = f"the function blocked its worker for more than {ticket.run.timeout:g} s"
            self._blame(key, Failed(Reason.TIMEOUT, text))
            self.kill()
        else:
            self._finish(number, INTERRUPTED)

    def _blame(self, key: int, verdict: Failed) -> None:
        """End all runs. Without a `key`, all that have begun are suspects; an isolated one has failed."""
        self.is_ready, (_, last) = False, self._read_marks()
        begun = [each.key for number, each in self._running.items() if number <= last]
        if not key and self._limit == 1 and begun:
            key = begun[0]
        for suspect in [key] if key else begun:
            self._on_conduct(suspect, True)
            self._delay = 0.0  # the cause is known, and will not be in this worker again at once
        for number, ticket in list(self._running.items()):
            self._finish(number, verdict if ticket.key == key else INTERRUPTED)

    def _read_marks(self) -> tuple[int, int]:
        key, number = MARKS.unpack(os.pread(self.setup.marks, MARKS.size, 0).ljust(MARKS.size, b"\0"))
        return key, number

    # Messages.

    def _on_start(self) -> None:
        os.pwrite(self.setup.marks, bytes(MARKS.size), 0)
        functions = tuple(None if each in self.errors else each for each in self.setup.functions)
        self.send(replace(self.setup, functions=functions))
        self._limit_import(None)

    def _on_message(self, message: object) -> None:
        self._heard_at = self._loop.time()
        match message:
            case ["verdict", int(number), fields, bool(has_blocked)]:
                if number in self._running:
                    self._on_conduct(self._running[number].key, has_blocked)
                    self._finish(number, decode_verdict(fields))
            case ["importing", int(index)]:
                self._limit_import(self.setup.functions[index])
            case ["unusable", int(index), str(text)]:
                self._set_unusable(self.setup.functions[index], text)
            case ["ready", dict(sources)]:
                self._end_imports()
                self.setup, self.is_ready = replace(self.setup, sources=sources), True
                self.imported.set()
                self._send_waiting()
            case ["exhausted", int(key), str(text)]:
                log.warning(f"{self.title} uses more than {printable(text)}: replacing it", kind="worker")
                self._on_exhausted(key, text)
            case ["warning", str(text)]:
                log.warn_ratelimited(f"{self.title}: {printable(text)}", kind="worker")

    def _on_exhausted(self, key: int, text: str) -> None:
        if key or self._limit == 1:
            self._blame(key, Failed(Reason.FAULT, f"the function has leaked {text}"))
        self._interrupt()
        self.kill()

    def _interrupt(self) -> None:
        self.is_ready = False
        for number in list(self._running):
            self._finish(number, INTERRUPTED)

    # Imports.

    def _limit_import(self, function: Function | None) -> None:
        self._end_imports()
        self._importing = function
        self._import_timer = self._loop.call_later(IMPORT_TIMEOUT, self._on_import_timeout)

    def _end_imports(self) -> None:
        self._importing = None
        if self._import_timer is not None:
            self._import_timer.cancel()

    def _on_import_timeout(self) -> None:
        self._set_unusable(self._importing, f"the import took more than {IMPORT_TIMEOUT:g} s")
        self.kill()

    def _set_unusable(self, function: Function | None, text: str) -> None:
        if function is not None:
            self.errors.setdefault(function, printable(text))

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
        assert self.pid is not None
        self._kill_group(self.pid)
        if self.is_ready:
            self._blame(self._read_marks()[0], Failed(Reason.KILLED, "the function crashed its worker"))
        self._set_unusable(self._importing, "the import crashed the worker")
        self._end_imports()
        self.imported.set()
        super()._on_close()

    async def retire(self) -> None:
        """End the worker when the runs that have begun are over, or when this call is cancelled."""
        self.is_stopping = True
        try:
            await self._starting
            for ticket in self.waiting:
                ticket.finish(INTERRUPTED)
            self.waiting.clear()
            self._idle.clear()
            if self._running:
                await self._idle.wait()
        finally:
            self._interrupt()
            self.kill()
            await self.stop()
            os.close(self.setup.marks)
