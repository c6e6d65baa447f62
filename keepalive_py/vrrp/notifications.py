"""Notify scripts, FIFO lines and mails of VRRP.

The scripts of each instance and sync group go through a `ScriptQueue`, which keeps them in order.
`queue.enter` takes the scripts of a new state, which replace those that still wait; `queue.add` only appends.
`queue.failures` has the failed scripts of the present state. They run again after `queue.retry` seconds,
unless that is None.

Throughout, `kind` is "INSTANCE" or "GROUP", and a `block` is the configuration of that instance or group.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.common import StateKeywords
from keepalive_py.config.model import Config
from keepalive_py.config.schema.value_types import Script
from keepalive_py.config.vrrp_consistency import first_set
from keepalive_py.notify.notifier import Notifier
from keepalive_py.notify.script_needs import with_rights_remedy
from keepalive_py.probing.children import Launcher
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.problem import Problem
from keepalive_py.system.subprocesses import INHERITED_NICE, script_environment
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.script_queue import ScriptQueue

__all__ = ["Notifications", "spare_scripts"]

TITLES: Final = {"INSTANCE": "VRRP Instance", "GROUP": "VRRP Group"}
SUBJECTS: Final = {"STOP": "Stopping", "DELETED": "Deleted"}
BODIES: Final = {
    "MASTER": "=> {} is now owning VRRP VIPs <=",
    "BACKUP": "=> {} is nolonger owning VRRP VIPs <=",
}


class Notifications:
    """Turns messages of the VRRP process into notifications, by the settings of `config`."""

    def __init__(self, notifier: Notifier) -> None:
        self.notifier = notifier
        self.config = Config()
        self._previous_instances: Mapping[str, StateKeywords] = {}
        # The key of both is (kind, name).
        self._queues: dict[tuple[str, str], ScriptQueue] = {}
        # The last state that `_send_mail` has seen, even if no mail was wanted for it.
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
                yield Problem("vrrp_notify_failed", what, where, f"{script.program}: {failure}", remedy)

    def repeat_states(self, instances: Mapping[str, Mapping[str, Any]]) -> None:
        """Write the states to the FIFO, if `fifo_write_vrrp_states_on_reload` asks for that.

        keepalived leaves master instances out. But the FIFO's script may have been replaced, and the new one
        knows no state.
        """
        defs = self.config.global_defs
        if not defs.fifo_write_vrrp_states_on_reload:
            return
        has_script = any(fifo and fifo.script for fifo in (defs.notify_fifo, defs.vrrp_notify_fifo))
        repeated = ("MASTER", "BACKUP", "FAULT") if has_script else ("BACKUP", "FAULT")
        for name, group in self.config.vrrp_groups.items():
            states = {instances[member]["state"] for member in group.members if member in instances}
            if states in ({"MASTER"}, {"BACKUP"}, {"FAULT"}):  # otherwise a change is about to be reported
                self._write_fifo("GROUP", name, states.pop(), 0)
        for name, status in instances.items():
            if status["state"] in repeated and name in self.config.vrrp_instances:
                self._write_fifo("INSTANCE", name, status["state"], status.get("effective_priority", 0))

    def on_state(self, change: messages.StateChanged) -> None:
        instances = self.config.vrrp_instances
        block = instances.get(change.instance) or self._previous_instances.get(change.instance)
        if block is not None:
            self._notify("INSTANCE", change.instance, block, change.state, change.priority)

    def on_group(self, change: messages.GroupChanged) -> None:
        block = self.config.vrrp_groups.get(change.group)
        if block is not None:
            self._notify("GROUP", change.group, block, change.state, priority=0)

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
        # The first setting that is not None decides, so an instance's "off" overrules its group's "on".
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
    """Return what the VRRP process needs to run the notify scripts itself if this process hangs.

    It also starts their spawners, so that a failover does not wait for one.
    """
    blocks: dict[tuple[str, str], StateKeywords] = {
        **{("INSTANCE", name): block for name, block in config.vrrp_instances.items()},
        **{("GROUP", name): block for name, block in config.vrrp_groups.items()},
    }
    commands: dict[tuple[str, str], dict[str, messages.Command]] = {}
    for key, block in blocks.items():
        for state in ("MASTER", "BACKUP", "FAULT", "STOP", ""):  # "" stands for the general `notify` script
            script = getattr(block, f"notify_{state.lower()}") if state else block.notify
            if script is not None:
                with contextlib.suppress(LocalProbeError):  # a script whose account is missing never runs
                    user = launcher.credentials_of(script)
                    launcher.prepare(script)
                    credentials = () if user is None else (user.uid, user.gid, user.groups)
                    command = messages.Command(script.argv, script.link, *credentials)
                    commands.setdefault(key, {})[state] = command
    return messages.SpareScripts(commands, script_environment() if commands else {}, INHERITED_NICE)
