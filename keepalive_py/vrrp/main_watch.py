"""Let the VRRP process notice when the main process is silent, and run the notify scripts in its place.

Normally the main process runs the scripts. It is *silent* if it has sent no message for too long, although
heartbeats are due.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from typing import Final, NamedTuple

from keepalive_py.system import log, subprocesses
from keepalive_py.system.atomic_write import read_setting
from keepalive_py.vrrp import messages

__all__ = ["MainWatch", "SpareNotifier"]

TICK: Final = 1.0  # s. Ticks are counted instead of time, so that a pause of the whole host is a single tick.
# The ticks without a message after which the main process counts as silent:
MAX_IDLE_TICKS: Final = 4  # if it uses no processor time
MAX_BUSY_TICKS: Final = 30  # if it computes, as in a large reload
MAX_UPGRADE_TICKS: Final = 120  # if an upgrade is replacing it


def parent_time() -> int:
    """Return the processor time of the main thread of the parent in clock ticks, or 0 (proc_pid_stat(5))."""
    parent = os.getppid()
    try:
        fields = read_setting(f"/proc/{parent}/task/{parent}/stat").rpartition(")")[2].split()
    except OSError:
        return 0
    user_time, system_time = fields[11:13]  # counted from the field after the command's name
    return int(user_time) + int(system_time)


class MainWatch:
    """A watchdog. It calls `on_change(True)` when the main process is silent, and with False when it is back.

    Silence counts only while `is_needed` returns True: otherwise the main process sends no heartbeats.
    `used_time` returns the processor time of the main process, which tells a busy process from a stuck one.
    The VRRP process calls `on_message` for each message, and sets `is_upgrading` when an upgrade begins.
    """

    def __init__(
        self,
        on_change: Callable[[bool], None],
        used_time: Callable[[], int] = parent_time,
        is_needed: Callable[[], bool] = lambda: True,
    ) -> None:
        self._is_needed = is_needed
        self.is_silent = self.is_upgrading = False
        self._on_change = on_change
        self._used_time = used_time
        self._ticks = self._idle_ticks = 0
        self._last_cpu_time: int | None = None  # the result of `used_time` at the last tick
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self.start()

    def start(self) -> None:
        """Start the timer unless it is running. Call this whenever `is_needed` may have become true."""
        if self._timer is None:
            self._ticks = 0
            self._idle_ticks = 0
            self._last_cpu_time = None
            # Heartbeats come once a tick and restart the timer, so it never fires while they are on time.
            self._timer = self._loop.call_later(2 * TICK, self._tick)

    def on_message(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self.start()
        if self.is_silent:
            self.is_silent = False
            self._on_change(False)

    def _tick(self) -> None:
        if not (self.is_upgrading or self._is_needed()):
            self._timer = None
            return
        before = self._last_cpu_time
        self._last_cpu_time = self._used_time()
        self._ticks += 1
        has_computed = before is not None and before != self._last_cpu_time
        self._idle_ticks = 0 if has_computed else self._idle_ticks + 1
        if self.is_upgrading:
            self.is_silent = self._ticks >= MAX_UPGRADE_TICKS
        else:
            self.is_silent = self._ticks >= MAX_BUSY_TICKS or self._idle_ticks >= MAX_IDLE_TICKS
        if self.is_silent:
            # `_timer` keeps its expired handle, so `start` does nothing until the next message arrives.
            self._on_change(True)
        else:
            self._timer = self._loop.call_later(TICK, self._tick)


class Transition(NamedTuple):
    serial: int
    state: str
    priority: int


class SpareNotifier:
    """The fallback that runs notify scripts in the VRRP process while the main process is silent.

    `unhandled` has the last change of each instance and group that the main process has not confirmed. Both
    processes count the changes, and each heartbeat of the main process says how many it has handled.
    """

    def __init__(self) -> None:
        self.scripts = messages.SpareScripts()  # replaced by each such message of the main process
        self.unhandled: dict[tuple[str, str], Transition] = {}
        self._count = 0
        self._children: list[subprocesses.Process] = []

    def note(self, message: object) -> None:
        if isinstance(message, messages.StateChanged):
            self._count += 1
            self.unhandled["INSTANCE", message.instance] = Transition(
                self._count, message.state, message.priority
            )
        elif isinstance(message, messages.GroupChanged):
            self._count += 1
            self.unhandled["GROUP", message.group] = Transition(self._count, message.state, priority=0)

    def confirm(self, count: int) -> None:
        """Forget the first `count` changes, which are handled, and reap the scripts that have ended."""
        self.unhandled = {key: change for key, change in self.unhandled.items() if change.serial > count}
        self._children = [child for child in self._children if child.poll() is None]

    def run(self) -> None:
        """Start the scripts of all unhandled changes."""
        for (kind, name), (_, state, priority) in self.unhandled.items():
            commands = self.scripts.commands.get((kind, name), {})
            self._start(commands.get(state))
            # The key "" has the general `notify` script, which gets the change as its arguments.
            self._start(commands.get(""), kind, name, state, str(priority))
        self.confirm(self._count)

    def _start(self, command: messages.Command | None, *arguments: str) -> None:
        if command is None:
            return
        for number in signal.valid_signals() - subprocesses.IGNORED_BY_PYTHON:
            # A script would inherit an ignored signal, whereas a handler is reset by execve(2). So an empty
            # handler takes the place of SIG_IGN.
            if signal.getsignal(number) is signal.SIG_IGN:
                signal.signal(number, lambda *_: None)
        try:
            child = subprocesses.start(
                (*command.argv, *arguments), self.scripts.environment, name=command.link,
                user=command.user, group=command.group, extra_groups=command.groups, nice=self.scripts.nice,
            )  # fmt: skip
            self._children.append(child)
        except OSError as error:
            log.event(f"Call of script {command.argv[0]} failed: {error.strerror}")
