"""Notify scripts, FIFO lines and mails of VRRP.

The scripts of one instance or group run one after the other. When the state changes, the scripts that are
still waiting are dropped, so that the last script to run is always that of the present state. A script that
keeps running delays the next one by at most MAX_WAIT or URGENT_WAIT; then both run side by side.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.common import StateKeywords
from keepalive_py.config.model import Config
from keepalive_py.config.schema.value_types import Script
from keepalive_py.config.vrrp_consistency import first_set
from keepalive_py.dataclasses import dataclass, field, replace
from keepalive_py.notify.notifier import Notifier
from keepalive_py.notify.script_failures import version_of
from keepalive_py.notify.script_needs import with_rights_remedy
from keepalive_py.notify.scripts import HELD_UP_RETRY, START_POLL_INTERVAL, LaunchFailed, Running
from keepalive_py.probing.children import Launcher
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.subprocesses import script_environment
from keepalive_py.vrrp import messages

__all__ = ["Notifications", "spare_scripts"]

MAX_WAIT: Final = 5.0  # s for a script, after which the next one starts beside it
URGENT_WAIT: Final = 0.5  # s if the mastership has ended: the next script may have to stop a service
TITLES: Final = {"INSTANCE": "VRRP Instance", "GROUP": "VRRP Group"}
SUBJECTS: Final = {"STOP": "Stopping", "DELETED": "Deleted"}
BODIES: Final = {
    "MASTER": "=> {} is now owning VRRP VIPs <=",
    "BACKUP": "=> {} is nolonger owning VRRP VIPs <=",
}
Launch = Callable[[Script, Callable[[], None]], Running]


@dataclass(slots=True)
class ScriptQueue:
    """The queue of notify scripts of one instance or group.

    - `waiting`: one list of scripts for each state change. `current` is the rest of the list that is running.
    - `state_scripts`: the scripts of the present state. Callbacks compare it by identity to see if the state
      has changed.
    - `failures`: the scripts of the present state whose last run has failed, with the reason. They run again
      after `retry` seconds (`notify_retry`), unless that is None.
    - `on_other_result` gets every result that does not go into `failures`: successes, and failures of scripts
      that do not belong to the present state.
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
            if version_of(script.argv[0]) is None:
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
            if state_scripts is self.state_scripts:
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
            log.event(f"Call of script {script.command} failed: {failure}")
            self._note_result(script, str(failure))
        else:
            if self.is_running:
                self._set_timer()

    def _retry_after_disk_stall(self, script: Script) -> None:
        """Retry a script that could not start because its disk stalled, unless the state changes before.

        With `notify_retry`, the timer of `plan_retry` does that already.
        """

        def repeat() -> None:
            if state_scripts is self.state_scripts and script in self.failures:
                self.add([script])

        state_scripts = self.state_scripts
        if self.retry is None:
            asyncio.get_running_loop().call_later(HELD_UP_RETRY, repeat)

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
            state_scripts = self.state_scripts
            loop = asyncio.get_running_loop()
            self.retry_timer = loop.call_later(
                self.retry,
                lambda: self.add(list(self.failures) if state_scripts is self.state_scripts else []),
            )


class Notifications:
    """Turns messages of the VRRP process into notifications, by the settings of `config`."""

    def __init__(self, notifier: Notifier) -> None:
        self.notifier = notifier
        self.config = Config()
        # The instances of the previous configuration.
        self._previous_instances: Mapping[str, StateKeywords] = {}
        # The key of both is "INSTANCE" or "GROUP" with a name.
        self._queues: dict[tuple[str, str], ScriptQueue] = {}
        # The last state, so that it is not mailed twice.
        self._last_mailed_state: dict[tuple[str, str], str] = {}

    def configure(self, config: Config) -> None:
        """Use the scripts of `config`.

        The previous instances are remembered, because a removed instance reports DELETED only after this
        call, and its scripts have to run then.
        """
        self._previous_instances = dict(self.config.vrrp_instances)
        self.config = config
        self._forget_removed()
        for (kind, name), queue in self._queues.items():
            block = self._block(kind, name)
            if block is None:
                queue.failures = {}
            queue.retry = None if block is None else block.notify_retry
            queue.plan_retry()

    def _forget_removed(self) -> None:
        """Drop the entries of names that an earlier reload has removed, once their scripts have ended."""
        for kind, name in {*self._queues, *self._last_mailed_state}:
            queue = self._queues.get((kind, name))
            is_busy = queue is not None and (queue.is_running or queue.retry is not None)
            if self._block(kind, name) is None and name not in self._previous_instances and not is_busy:
                self._queues.pop((kind, name), None)
                self._last_mailed_state.pop((kind, name), None)

    def _block(self, kind: str, name: str) -> StateKeywords | None:
        return (self.config.vrrp_instances if kind == "INSTANCE" else self.config.vrrp_groups).get(name)

    def problems(self) -> Iterator[Problem]:
        for (kind, name), queue in self._queues.items():
            if not self._block(kind, name):
                continue
            remedy = "fix the script" + ("" if queue.retry else " and run it; notify_retry would repeat it")
            remedy = with_rights_remedy(remedy)
            for script, failure in queue.failures.items():
                where = f"{'vrrp_instance' if kind == 'INSTANCE' else 'vrrp_sync_group'} {name}"
                what = "the notify script of the present state has failed"
                yield Problem("vrrp_notify_failed", what, where, f"{script.command}: {failure}", remedy)

    def repeat_states(self, instances: Mapping[str, Mapping[str, Any]]) -> None:
        """Write the states to the FIFO after a reload. As in keepalived, masters are left out."""
        for name, status in instances.items():
            if status["state"] in ("BACKUP", "FAULT") and name in self.config.vrrp_instances:
                self._write_fifo("INSTANCE", name, status["state"], status.get("effective_priority", 0))

    def on_state(self, change: messages.StateChanged) -> None:
        instances = self.config.vrrp_instances
        block = instances.get(change.instance) or self._previous_instances.get(change.instance)
        if block is not None:
            self._notify("INSTANCE", change.instance, block, change.state, change.priority)

    def on_group(self, change: messages.GroupChanged) -> None:
        block = self.config.vrrp_groups.get(change.group)
        if block is not None:
            self._notify("GROUP", change.group, block, change.state, 0)

    def on_lower_priority(self, event: messages.LowerPriorityReceived) -> None:
        instance = self.config.vrrp_instances.get(event.instance)
        self._write_fifo("INSTANCE", event.instance, "MASTER_RX_LOWER_PRI", event.priority)
        if instance is not None and instance.notify_master_rx_lower_pri is not None:
            self._queue("INSTANCE", event.instance).add([instance.notify_master_rx_lower_pri])

    def on_priority(self, change: messages.PriorityChanged) -> None:
        instance = self.config.vrrp_instances.get(change.instance)
        if instance is None or change.state == "INIT":
            return
        groups = (group for group in self.config.vrrp_groups.values() if change.instance in group.members)
        choices = (block.notify_priority_changes for block in (instance, *groups))
        if first_set(*choices, self.config.global_defs.vrrp_notify_priority_changes):
            word = "MASTER_PRIORITY" if change.state == "MASTER" else "BACKUP_PRIORITY"
            self._write_fifo("INSTANCE", change.instance, word, change.priority)

    def _notify(self, kind: str, name: str, block: StateKeywords, state: str, priority: int) -> None:
        self._write_fifo(kind, name, state, priority)
        scripts = list(scripts_for(block, kind, name, state, priority))
        queue = self._queue(kind, name)
        queue.retry = None if state in ("STOP", "DELETED") else block.notify_retry
        queue.enter(scripts, is_master=state == "MASTER")
        self._send_mail(kind, name, block, state)

    def _queue(self, kind: str, name: str) -> ScriptQueue:
        key = kind, name
        if key not in self._queues:
            self._queues[key] = ScriptQueue(
                self.notifier.scripts.start_now, self.notifier.scripts.failures.note
            )
        return self._queues[key]

    def _write_fifo(self, kind: str, name: str, state: str, priority: int) -> None:
        self.notifier.write_vrrp_line(f'{kind} "{name}" {state} {priority}')

    def _send_mail(self, kind: str, name: str, block: StateKeywords, state: str) -> None:
        """Send one mail for each change, and none for the same state twice in a row."""
        defs = self.config.global_defs
        wanted = first_set(block.smtp_alert, defs.smtp_alert_vrrp, defs.smtp_alert, False)
        is_new = self._last_mailed_state.get((kind, name)) != state
        self._last_mailed_state[kind, name] = state
        if not wanted or not is_new or (state == "FAULT" and defs.no_email_faults):
            return
        title = TITLES[kind]
        host = defs.router_id or os.uname().nodename
        what = SUBJECTS.get(state, f"Entering {state} state")
        body = BODIES.get(state, "=> {} is in state " + state + " <=").format(title)
        self.notifier.send_mail(f"[{host}] {title} {name} - {what}", body)


def scripts_for(block: StateKeywords, kind: str, name: str, state: str, priority: int) -> list[Script]:
    """Return the scripts of a state: its own one, then `notify` with its arguments."""
    state_script: Script | None = getattr(block, f"notify_{state.lower()}", None)
    if state_script is None and state == "DELETED":
        state_script = block.notify_fault
    scripts = [] if state_script is None else [state_script]
    if block.notify is not None:
        arguments = (kind, name, state, str(priority))
        scripts.append(replace(block.notify, argv=(*block.notify.argv, *arguments)))
    return scripts


def spare_scripts(config: Config, launcher: Launcher) -> messages.SpareScripts:
    """Return what the VRRP process needs to run the notify scripts itself if this process hangs."""
    blocks: dict[tuple[str, str], StateKeywords] = {
        **{("INSTANCE", name): block for name, block in config.vrrp_instances.items()},
        **{("GROUP", name): block for name, block in config.vrrp_groups.items()},
    }
    commands: dict[tuple[str, str], dict[str, messages.Command]] = {}
    for key, block in blocks.items():
        for state in ("MASTER", "BACKUP", "FAULT", "STOP", ""):
            script = getattr(block, f"notify_{state.lower()}") if state else block.notify
            if script is not None:
                with contextlib.suppress(LocalProbeError):  # a script whose account is missing never runs
                    user = launcher.credentials_of(script)
                    numbers = () if user is None else (user.uid, user.gid, user.groups)
                    commands.setdefault(key, {})[state] = messages.Command(script.argv, *numbers)
    return messages.SpareScripts(commands, script_environment() if commands else {})
