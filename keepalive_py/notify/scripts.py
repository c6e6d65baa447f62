"""The queue of notify scripts.

keepalived starts each script at once; several may run in any order. Here at most
`MAX_RUNNING` run at a time, so that the failure of a thousand servers does not start a thousand processes.

They start in the order of their events, also on a slow or stalled disk, because one often undoes another.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import signal
from collections.abc import Callable
from typing import Protocol

from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.script_failures import ScriptFailures
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition

MAX_RUNNING = 64
MAX_QUEUED_SCRIPTS = 10_000
STUCK_TIMEOUT = 60.0  # seconds without the end of a script, after which a warning is logged
HELD_UP_RETRY = 2.0  # seconds between attempts to start a script whose disk does not answer
START_POLL_INTERVAL = 0.05  # seconds between looks at a script that is still starting


class LaunchFailed(Exception):
    """A script could not be started."""


class Running(Protocol):
    """A script that has been started.

    After its end, `failure` says how it has failed, or is "" for a success. `was_held_up` means that the
    failure is a stalled disk, which kept the script from starting. Such a script is retried.
    """

    failure: str
    was_held_up: bool

    @property
    def is_starting(self) -> bool:
        """Whether its process does not exist yet. That lasts at most `disk.STALL_TIME` for each file."""

    def kill(self, number: signal.Signals) -> None: ...


# Start a script, and call the function once when it has ended. Raises LaunchFailed.
Launch = Callable[[Script, Callable[[], None]], Running]


class NotifyScripts:
    """The queued and the running scripts. Several queues can share their `failures`."""

    def __init__(self, launch: Launch, failures: ScriptFailures | None = None) -> None:
        self.launch = launch
        self.failures = failures or ScriptFailures()
        self._backlog = Condition()  # shows a full or stuck queue as a problem, until the queue is empty
        self.waiting: collections.deque[Script] = collections.deque()
        self.running: dict[int, Running] = {}  # by the value of `started` at their start
        self.started = 0
        self.lost = 0  # scripts dropped because the queue was full
        self._progress_timer: asyncio.TimerHandle | None = None
        self._pause_timer: asyncio.TimerHandle | None = None  # while it is set, no queued script starts
        self._latest: Running | None = None  # the script that was last started from the queue
        self._idle = asyncio.Event()
        self._idle.set()

    def run(self, script: Script) -> None:
        if len(self.waiting) >= MAX_QUEUED_SCRIPTS:
            self.lost += 1
            if self.lost == 1:
                self._report_backlog(
                    "notify scripts are dropped",
                    f"{MAX_QUEUED_SCRIPTS} notify scripts are waiting: dropping further ones",
                )
            return
        self.waiting.append(script)
        self._start_queued()

    def _start_queued(self) -> None:
        while self.waiting and len(self.running) < MAX_RUNNING and self._pause_timer is None:
            # To keep the order, the next script waits until the process of the previous one exists.
            if self._latest is not None and self._latest.is_starting:
                self._pause(START_POLL_INTERVAL)
            else:
                self._start(self.waiting.popleft())
        if self.waiting and self._progress_timer is None:
            self._progress_timer = asyncio.get_running_loop().call_later(
                STUCK_TIMEOUT, self._check_progress, self.started
            )
        if not self.waiting:
            self._backlog.clear()
        if self.running or self.waiting:
            self._idle.clear()
        else:
            self._idle.set()
            self.lost = 0

    def _pause(self, seconds: float) -> None:
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        self._pause_timer = asyncio.get_running_loop().call_later(seconds, self._resume)

    def _resume(self) -> None:
        self._pause_timer = None
        self._start_queued()

    def start_now(self, script: Script, on_exit: Callable[[], None]) -> Running:
        """Start a script outside of the queue, for a caller with an order of its own. Raises LaunchFailed."""
        self.started += 1
        number = self.started

        def on_end() -> None:
            self._on_exit(number)
            on_exit()

        running = self.running[number] = self.launch(script, on_end)
        self._idle.clear()
        return running

    def _check_progress(self, started: int) -> None:
        """Report a problem if no script has started for STUCK_TIMEOUT although some are waiting.

        `started` is the count from when the timer was set. If it is unchanged, the running scripts hang.
        """
        self._progress_timer = None
        if self.waiting and self.started == started:
            self._report_backlog(
                "notify scripts hang",
                f"{len(self.running)} notify scripts run and none ended in {STUCK_TIMEOUT:g} s: "
                f"{len(self.waiting)} others wait",
            )
        else:
            self._start_queued()

    def _report_backlog(self, what: str, text: str) -> None:
        remedy = "end the scripts that hang, or make them faster"
        self._backlog.report(Problem("scripts_stuck", what, "", text, remedy), text)

    def _start(self, script: Script) -> None:
        self.started += 1
        number = self.started

        def on_end() -> None:
            running = self.running.get(number)
            if running is not None:
                self.failures.note(script, running.failure)  # a success can clear an earlier failure
                # A stalled disk has kept it from starting. It returns to the front, to keep the order.
                if running.failure and running.was_held_up:
                    self.waiting.appendleft(script)
                    self._pause(HELD_UP_RETRY)
            self._on_exit(number)

        try:
            self._latest = self.running[number] = self.launch(script, on_end)
        except LaunchFailed as failure:
            log.event(f"Call of script {script.program} failed: {failure}")
            self.failures.note(script, str(failure))

    def _on_exit(self, number: int) -> None:
        self.running.pop(number, None)
        self._start_queued()

    async def finish(self, timeout: float) -> None:
        """Wait `timeout` seconds for all scripts, then drop the queue and end the running ones."""
        try:
            await asyncio.wait_for(self._idle.wait(), timeout)
        except TimeoutError:
            if self.waiting:
                log.event(f"{len(self.waiting)} notify script(s) dropped: the daemon stops")
            self.waiting.clear()
            await self._terminate()

    async def _terminate(self) -> None:
        """Send SIGTERM to the running scripts, and wait briefly.

        A script that ignores the signal finishes its work without the daemon, as with keepalived.
        """
        for running in list(self.running.values()):
            running.kill(signal.SIGTERM)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._idle.wait(), 0.2)
