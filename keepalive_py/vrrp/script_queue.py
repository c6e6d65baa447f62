"""Run the notify scripts of one instance or sync group, one after the other.

When the state changes, the scripts that are still waiting are dropped, so that the last script to run is
always that of the present state. A script that keeps running delays the next one by at most MAX_WAIT or
URGENT_WAIT; then both run side by side.

    enter, add -> waiting -> current -> _start -+- it exits ------> _note_result, _run_next
                                                +- `timer` fires -> _on_wait_over, _run_next

    a script of the present state fails -> failures -> `retry_timer` fires -> add

`notifications` calls `enter` at each change of state. An example with a slow notify_master:

    0.0 s   MASTER   notify_master starts
    0.1 s   BACKUP   notify_backup waits
    0.2 s   FAULT    notify_backup is dropped, and notify_fault waits
    0.5 s            URGENT_WAIT is over: notify_fault starts beside notify_master
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.script_failures import version_of
from keepalive_py.notify.scripts import HELD_UP_RETRY, START_POLL_INTERVAL, LaunchFailed, Running
from keepalive_py.system import log

__all__ = ["ScriptQueue"]

MAX_WAIT: Final = 5.0  # s for a script, after which the next one starts beside it
URGENT_WAIT: Final = 0.5  # s if the mastership has ended: the next script may have to stop a service
# Starts a script, and calls the given function at its end. `Running.failure` then says how it has failed.
Launch = Callable[[Script, Callable[[], None]], Running]


@dataclass(slots=True)
class ScriptQueue:
    """The queue of notify scripts of one instance or group.

    - `waiting`: one list of scripts for each state change. `current` is the rest of the list that is running.
    - `state_scripts`: the scripts of the present state.
    - `failures`: the scripts of the present state whose last run has failed, with the reason. They run again
      after `retry` seconds (`notify_retry`), unless that is None.
    - `on_other_result` gets the results that do not go into `failures`: "" for a success, and the failures of
      scripts that do not belong to the present state. If the state changes while a script runs, its result is
      ignored.
    - `is_running`: the queue waits for the `latest` script. Scripts that took too long do not count.
    - `timer` starts the next script if the running one takes longer than `max_wait`.
    """

    launch: Launch
    on_other_result: Callable[[Script, str], None]
    waiting: deque[list[Script]] = field(default_factory=deque)
    current: list[Script] = field(default_factory=list)
    is_running: bool = False
    is_master: bool = False
    timer: asyncio.TimerHandle | None = None
    max_wait: float = MAX_WAIT
    start_count: int = 0  # the number of scripts started so far, which identifies the latest
    started_at: float = 0.0
    latest: Running | None = None  # the script that was started last
    state_scripts: tuple[Script, ...] = ()
    failures: dict[Script, str] = field(default_factory=dict)
    retry: float | None = None
    retry_timer: asyncio.TimerHandle | None = None

    def enter(self, scripts: list[Script], *, is_master: bool) -> None:
        """Queue the scripts of a new state, and drop those that are still waiting.

        A state without scripts drops nothing, unless the mastership changes with it. So notify_backup also
        runs if a fault follows at once.
        """
        if scripts or is_master != self.is_master:
            self.waiting.clear()
        self.is_master = is_master
        self.max_wait = MAX_WAIT if is_master else URGENT_WAIT
        for script, failure in self.failures.items():
            # The failures of the old state end here. But a script whose file cannot be executed is a problem
            # in any state, so that failure is passed on.
            is_executable = version_of(script.argv[0]) is not None
            if not is_executable:
                self.on_other_result(script, failure)
        self.state_scripts = tuple(scripts)
        self.failures = {}
        self.add(scripts)

    def add(self, scripts: list[Script]) -> None:
        """Run scripts after all others, unless they are waiting already."""
        if scripts and scripts not in self.waiting:
            self.waiting.append(scripts)
        if self.is_running:
            self._set_timer()
        else:
            self._run_next()

    def _set_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
        # URGENT_WAIT applies only if another list waits. The rest of `current` alone is not urgent.
        wait = self.max_wait if self.waiting else MAX_WAIT
        self.timer = asyncio.get_running_loop().call_at(self.started_at + wait, self._on_wait_over)

    def _on_wait_over(self) -> None:
        """Start the next script, although the latest has not ended.

        If the process of the latest script does not even exist yet, as on a slow disk, keep waiting.
        Otherwise the order could be reversed, and notify_master could run after notify_backup.
        """
        if self.latest is not None and self.latest.is_starting:
            self.timer = asyncio.get_running_loop().call_later(START_POLL_INTERVAL, self._on_wait_over)
        else:
            self._run_next()

    def _run_next(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        self.is_running = False
        while not self.is_running:
            if not self.current:
                if not self.waiting:
                    return
                self.current = self.waiting.popleft()
                continue
            self._start(self.current.pop(0))

    def _start(self, script: Script) -> None:
        self.start_count += 1
        number = self.start_count
        self.started_at = asyncio.get_running_loop().time()
        state_scripts = self.state_scripts
        # `on_exit` reads this variable, which gets its value only when `launch` has returned.
        running = None

        def on_exit() -> None:
            if self._is_present_state(state_scripts):
                self._note_result(script, "" if running is None else running.failure)
                if running is not None and running.failure and running.was_held_up:
                    self._retry_after_disk_stall(script)
            # If a later script has been started beside this one, the end of that script continues the queue.
            if number == self.start_count:
                self._run_next()

        try:
            self.is_running = True
            running = self.latest = self.launch(script, on_exit)
        except LaunchFailed as failure:
            self.is_running = False
            log.event(f"Call of script {script.program} failed: {failure}")
            self._note_result(script, str(failure))
        else:
            if self.is_running:  # `launch` may have called `on_exit` already
                self._set_timer()

    def _retry_after_disk_stall(self, script: Script) -> None:
        """Retry a script that could not start because its disk stalled, unless the state changes before.

        With `notify_retry`, the timer of `plan_retry` does that already.
        """
        if self.retry is None:
            asyncio.get_running_loop().call_later(HELD_UP_RETRY, self._retry_one, script, self.state_scripts)

    def _retry_one(self, script: Script, state_scripts: tuple[Script, ...]) -> None:
        if self._is_present_state(state_scripts) and script in self.failures:
            self.add([script])

    def _note_result(self, script: Script, failure: str) -> None:
        if failure and script in self.state_scripts:
            self.failures[script] = failure
            self.plan_retry()
        else:
            self.failures.pop(script, None)
            self.on_other_result(script, failure)

    def plan_retry(self) -> None:
        """Set or cancel the timer that repeats the failed scripts, as `retry` and `failures` say."""
        if self.retry_timer is not None:
            self.retry_timer.cancel()
        if self.retry is not None and self.failures:
            loop = asyncio.get_running_loop()
            self.retry_timer = loop.call_later(self.retry, self._retry_all, self.state_scripts)

    def _retry_all(self, state_scripts: tuple[Script, ...]) -> None:
        self.add(list(self.failures) if self._is_present_state(state_scripts) else [])

    def _is_present_state(self, state_scripts: tuple[Script, ...]) -> bool:
        """Tell whether the state that had these scripts still lasts.

        Equality would not do: after MASTER, BACKUP, MASTER the scripts are equal, but the tuple is a new one.
        """
        return state_scripts is self.state_scripts
