"""Simulated scripts and processes.

The daemon's scripts are not started: the test sets their exit statuses, and which tracked processes exist.
Only the scripts of health checks can really run.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
from collections.abc import Callable, Collection
from typing import cast

from keepalive_py.checkers.operations import Exit
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.model import Config
from keepalive_py.config.schema.value_types import Script
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.probing.children import Launcher, OnExit, Started
from keepalive_py.probing.jobs import Report
from keepalive_py.probing.reactor import Reactor
from keepalive_py.testing.sandbox import inside
from keepalive_py.testing.spellings import unknown
from keepalive_py.vrrp.trackers.processes import NAME_LENGTH

__all__ = ["Programs", "SimulatedCheck", "SimulatedLauncher", "SimulatedRun", "require_name"]


class Programs:
    """The state that the test has set for scripts, processes, BFD sessions and modules. By default all work.

    - `statuses`: the exit status by the name of a vrrp_script. None means that it hangs.
    - `runs_checks`: MISC_CHECK and PYTHON_CHECK really run.
    - `mocks_scripts`: a MISC_CHECK does not run, but takes its result from the simulated real server. With
      None, `MockScripts` decides for each script.
    """

    def __init__(self, *, runs_checks: bool = True, mocks_scripts: bool | None = None) -> None:
        self.mocks_scripts = mocks_scripts
        self.config = Config()  # the test kit replaces it with each configuration that the daemon gets
        self.statuses: dict[str, int | None] = {}
        self.dead_processes: set[str] = set()
        self.failed_sessions: set[str] = set()
        self.failed_modules: set[str] = set()  # names from `require_module` of a bgp_announcer
        self._runs_checks = runs_checks
        # The scripts that may really run, by `id`. Keeping the object prevents the reuse of its id.
        self._allowed: dict[int, Script] = {}

    @classmethod
    def from_arguments(cls, run_scripts: bool | None, mock_scripts: bool | None) -> Programs:
        """Create it from the arguments of `run_daemon`, where None means that the test has not chosen.

        Scripts run unless `run_scripts` is False. An explicit True also turns all mocking off.
        """
        return cls(runs_checks=run_scripts is not False, mocks_scripts=False if run_scripts else mock_scripts)

    def allow(self, script: Script) -> bool:
        """Allow a check's script to run if checks run, and return whether they do.

        The script is identified by its object, so an equal script under another keyword still does not run.
        """
        if self._runs_checks:
            self._allowed[id(script)] = script
        return self._runs_checks

    @property
    def runs_checks(self) -> bool:
        return self._runs_checks

    def is_allowed(self, script: Script) -> bool:
        return id(script) in self._allowed

    def tracked_as(self, script: Script) -> str | None:
        """Return the name of the vrrp_script to which a script belongs, or None.

        Two blocks can have equal scripts, so identity is tried first. Equality finds a script that is still
        running from before a reload.
        """
        scripts = self.config.vrrp_scripts
        exact = (name for name, block in scripts.items() if block.script is script)
        equal = (name for name, block in scripts.items() if block.script == script)
        return next(exact, None) or next(equal, None)

    def process_names(self, name: str) -> set[str]:
        """Return the processes that have this name or this vrrp_track_process. Raises LookupError."""
        trackers = self.config.vrrp_processes
        names = {
            tracker.process
            for block, tracker in trackers.items()
            if name in (block, tracker.process, os.path.basename(tracker.process))
        }
        if not names:
            require_name("vrrp_track_process", name, trackers)  # always raises here
        return names

    def required_modules(self) -> list[str]:
        blocks = cast("tuple[BgpAnnouncer, ...]", self.config.extensions.get("bgp_announcer", ()))
        return [name for block in blocks for name in block.modules]

    def command_lines(self) -> list[tuple[str, list[str]]]:
        """Return the simulated process list, with the name and the command line of each process.

        Each vrrp_track_process gets as many processes as its quorum needs, unless the test has ended them.
        """
        counts: dict[tuple[str, ...], int] = {}
        for tracker in self.config.vrrp_processes.values():
            if tracker.process not in self.dead_processes:
                command = tracker.process, *tracker.arguments
                counts[command] = max(counts.get(command, 0), tracker.quorum)
        return [
            (os.path.basename(command[0])[:NAME_LENGTH], list(command))
            for command, count in counts.items()
            for _ in range(count)
        ]


def require_name(kind: str, name: str, known: Collection[str]) -> None:
    """Raise LookupError unless `name` is among the `known` names of the keyword `kind`."""
    if name not in known:
        raise unknown(kind, name, known)


class SimulatedRun:
    """A simulated script that ends after `seconds`. With None, it runs until it is killed."""

    # The queues of notify scripts read these three. A simulated run starts at once, and reports no failure.
    failure = ""
    was_held_up = False
    is_starting = False

    def __init__(self, on_exit: Callable[[], None], seconds: float | None = 0.0) -> None:
        self._on_exit: Callable[[], None] | None = on_exit
        loop = asyncio.get_running_loop()
        if seconds is not None:
            loop.call_later(seconds, self._end)

    def _end(self) -> None:
        on_exit = self._on_exit
        self._on_exit = None
        if on_exit is not None:
            on_exit()

    def cancel(self) -> None:
        self._on_exit = None

    def kill(self, number: signal.Signals) -> None:
        asyncio.get_running_loop().call_soon(self._end)


class SimulatedCheck:
    """The built-in check of a vrrp_script. It sends nothing; its result follows the status that the test set.

    Status 0 passes, None times out, and any other is refused. `report` returns the delay until the next run.
    """

    def __init__(self, script: TrackScript, programs: Programs, report: Report) -> None:
        self._script = script
        self._programs = programs
        self._report = report
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(0, self._run)

    def _run(self) -> None:
        status = self._programs.statuses.get(self._script.name, 0)
        started = self._loop.time()
        timeout: float = 0
        verdict: Verdict
        if status == 0:
            verdict = PASSED
        elif status is None:
            verdict = Failed(Reason.TIMEOUT)
            timeout = self._script.checks[0].connect_timeout
        else:
            verdict = Failed(Reason.REFUSED)
        self._timer = self._loop.call_later(timeout, self._end, verdict, started)

    def _end(self, verdict: Verdict, started: float) -> None:
        delay = self._report(verdict, started, self._loop.time())
        self._timer = self._loop.call_later(delay, self._run)

    def cancel(self) -> None:
        self._timer.cancel()


class SimulatedLauncher(Launcher):
    """A launcher that starts only the scripts that `programs` allows, and simulates the others.

    `record` gets the simulated commands that are not a vrrp_script.
    """

    def __init__(self, reactor: Reactor, programs: Programs, record: Callable[[str], None]) -> None:
        super().__init__(reactor)
        self._programs = programs
        self._record = record

    def launch(self, script: Script, timeout: float, on_exit: OnExit) -> Started:
        if self._programs.is_allowed(script):
            with inside(None):  # the sandbox would refuse to run a program
                return super().launch(script, timeout, on_exit)
        name = self._programs.tracked_as(script)
        if name is None:
            self._record(shlex.join(script.argv))
        status = self._programs.statuses.get(name or "", 0)
        if status is None:
            return SimulatedRun(lambda: on_exit(Exit(signal=signal.SIGTERM, timed_out=True)), timeout)
        return SimulatedRun(lambda: on_exit(Exit(status=status)))

    def prepare(self, script: Script) -> None:
        """Do nothing: notify scripts are only recorded."""

    def send_signal(self, pid: int, number: signal.Signals) -> None:
        with inside(None):
            super().send_signal(pid, number)
