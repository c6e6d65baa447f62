"""Start and stop the VRRP process from the main process, and tell `WorkerProcess` when to expect answers.

Heartbeats are sent only while they are needed: until the VRRP process has answered, and while it depends on
this process (see `main_watch`). The rest of the time a watchdog timer, the *alarm*, detects a hang. The VRRP
process keeps postponing that timer (see `event_loop`), so it expires only if the process is stuck.

A heartbeat also *confirms* changes of state: it has the number of those that this process has handled. If
this process falls silent, the VRRP process runs the notify scripts of the unconfirmed changes itself.

The VRRP process *depends* on this one while a change is unconfirmed, and always if an instance tracks
anything but interfaces, because this process runs those trackers.

| the VRRP process is | when | this process |
|---|---|---|
| starting | until it echoes a heartbeat | sends one per tick, and replaces it after START_TIME |
| independent | it has answered, and needs nothing | only watches the alarm |
| probed | it depends on this one, or the alarm expired or is missing | sends a heartbeat per tick |
| late | silent for LATE_TIME | also reports a problem |
| hung | silent for HUNG_TIME | replaces it |
| ending | after `stop` or `leave_running` | waits for `Stopped`, or else kills it |

In an upgrade the VRRP process of the old program keeps running until the new one has taken its state. The old
process is called the *predecessor*; see `system.succession`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from keepalive_py.problem import Problem, Severity
from keepalive_py.system import disk, identity, log, succession
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.system.conditions import Condition, unwritten
from keepalive_py.system.pidfile import names_another
from keepalive_py.system.stored import Json
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.event_loop import open_alarm
from keepalive_py.vrrp.host import VrrpHost
from keepalive_py.vrrp.scheduling import hasten_start

__all__ = ["Supervisor"]

TITLE: Final = "VRRP"
MODULE: Final = "keepalive_py.vrrp.process"
LATE_TIME: Final = 3.0  # s of silence after which the states of the instances count as unknown


class Supervisor:
    """The main process's handle of the VRRP process.

    `first_messages` returns the first messages for each new process. It gets two descriptors that the process
    inherits, each of which may be None: the connection to the predecessor, and the alarm. `on_tick` returns
    whether the process needs further heartbeats. If `pid_file` is "", no pid file is written.

    The owner calls `read_predecessor_state`, then `start`, and in the end either `stop` or, for an upgrade,
    `leave_running`.
    """

    def __init__(
        self,
        on_message: Callable[[object], None],
        first_messages: Callable[[int | None, int | None], Iterable[object]],
        on_tick: Callable[[], bool],
        pid_file: str,
        host: VrrpHost,
    ) -> None:
        self.process = host.create_vrrp_process(TITLE, MODULE, self._receive, self._on_start)
        self.process.words = identity.command_line()  # the arguments that `ps` shows for it
        self.process.on_tick = self._send_heartbeat
        self.process.hang_kind = "vrrp_process_replaced"
        self._on_message = on_message
        self._first_messages = first_messages
        self._on_tick = on_tick
        self._pid_file = pid_file
        self._written_pid: int | None = None
        self._pid_condition = Condition()  # reports and retries a failed write of the pid file
        self._predecessor = succession.find(TITLE)
        self._handled_changes = 0  # changes of state received from the process; heartbeats confirm them
        self._answered = asyncio.Event()
        self._end_acknowledged = asyncio.Event()
        self._alarm: int | None = None
        self._needs_heartbeat = False  # a heartbeat has to be sent, or its answer is outstanding

    def send(self, message: object) -> None:
        self.process.send(message)

    def problems(self) -> Iterator[Problem]:
        remedy = "the daemon replaces it by itself; the log may name the cause"
        if self.process.silence >= LATE_TIME or not self.process.is_connected:
            what = "the VRRP process does not answer, so the states of its instances are unknown"
            yield Problem("vrrp_process_silent", what, remedy=remedy, severity=Severity.CRITICAL)

    # ------------------------------------------------------------ start

    @staticmethod
    def dismiss_predecessor() -> None:
        """Make the predecessor, if any, give up its addresses and end, because this program runs no VRRP."""
        predecessor = succession.find(TITLE)
        if predecessor is not None:
            predecessor.dismiss(cleans_up=True)

    async def read_predecessor_state(self) -> Json:
        """Return the state of the process that the previous program has left running, or {}."""
        if self._predecessor is None:
            return {}
        try:
            # `end` is our socket to the predecessor, which keeps running after a LOOK.
            state, _ = await asyncio.to_thread(succession.ask, self._predecessor.end, succession.LOOK)
            return state
        except OSError as error:
            log.event(f"Cannot continue the previous VRRP process: {error}; starting a new one")
            self._end_predecessor()
            return {}

    def _end_predecessor(self) -> None:
        if self._predecessor is not None:
            self._predecessor.dismiss(cleans_up=False)  # kills it, so that its addresses stay
            self._predecessor = None
            self._pass_descriptors()

    def _pass_descriptors(self) -> None:
        """Set the descriptors that the next VRRP process inherits."""
        descriptors = []
        if self._alarm is not None:
            descriptors.append(self._alarm)
        if self._predecessor is not None:
            descriptors.append(self._predecessor.end.fileno())
        self.process.descriptors = tuple(descriptors)

    async def start(self) -> None:
        with contextlib.suppress(OSError):  # without an alarm, heartbeats are sent all the time
            self._alarm = open_alarm()
            asyncio.get_running_loop().add_reader(self._alarm, self._on_alarm)
        self._pass_descriptors()
        await self.process.start()
        self.schedule_heartbeats()

    def _on_start(self) -> None:
        # The start needs no higher priority while a predecessor is still sending the adverts.
        if self.process.pid is not None and self._predecessor is None:
            hasten_start(self.process.pid)
        self._handled_changes = 0
        predecessor = None if self._predecessor is None else self._predecessor.end.fileno()
        for message in (*self._first_messages(predecessor, self._alarm), messages.Heartbeat(handled=0)):
            self.send(message)
        self.schedule_heartbeats()
        if self._predecessor is None:
            self._write_pid()

    def _write_pid(self) -> None:
        if self._pid_file:
            self._written_pid = self.process.pid
            write = partial(write_atomic, self._pid_file, f"{self.process.pid}\n".encode(), mode=0o644)
            attempt = partial(disk.call, self._pid_file, write)
            self._pid_condition.do(attempt, unwritten(self._pid_file), f"Cannot write {self._pid_file}")

    # ------------------------------------------------------------ signs of life

    def _receive(self, message: object) -> None:
        if isinstance(message, messages.Heartbeat):
            self.process.note_started()
            # The heartbeat is our own, echoed. If more changes were handled since, another must confirm them.
            self._needs_heartbeat = message.handled != self._handled_changes
            self._answered.set()
            # The first answer comes after the configuration, in which the new process has taken the state of
            # the predecessor.
            if self._predecessor is not None:
                self._end_predecessor()
                self._write_pid()
        elif isinstance(message, messages.Stopped):  # answers `Stop`, and also `GoOn`
            self._end_acknowledged.set()
        else:
            if isinstance(message, messages.StateChanged | messages.GroupChanged):
                self._handled_changes += 1
                self.schedule_heartbeats()
            self._on_message(message)

    def schedule_heartbeats(self) -> None:
        """Send heartbeats until the process has answered and needs no more."""
        self._needs_heartbeat = True
        self.process.watch()

    def _on_alarm(self) -> None:
        """Start probing the process with heartbeats, because it has let the watchdog timer expire."""
        assert self._alarm is not None
        with contextlib.suppress(BlockingIOError):  # the process has moved the timer meanwhile
            os.read(self._alarm, 8)
            if not self.process.is_watched:
                # The process has been stuck for some time already, so it counts as late at the next tick.
                self.process.silence = LATE_TIME - self.process.tick
                self.send(messages.Heartbeat(self._handled_changes))
                self.schedule_heartbeats()

    def _send_heartbeat(self) -> bool:
        """Send one if it is needed, and return whether it was."""
        lacks_alarm = self._alarm is None  # then only heartbeats can detect a hang
        process_depends_on_us = self._on_tick()
        if lacks_alarm or process_depends_on_us or self._needs_heartbeat:
            self._needs_heartbeat = True
            self.send(messages.Heartbeat(self._handled_changes))
        return self._needs_heartbeat

    async def wait_for_answer(self) -> bool:
        """Send a heartbeat, and return whether the process answers it in time."""
        self._answered.clear()
        self.send(messages.Heartbeat(self._handled_changes))
        return await self.process.wait_for(self._answered)

    # ------------------------------------------------------------ end

    async def _send_last(self, message: object) -> bool:
        """Stop supervising, and send the last message. Return whether the process has acknowledged it."""
        if self._alarm is not None:
            asyncio.get_running_loop().remove_reader(self._alarm)
            os.close(self._alarm)
            self._alarm = None
            self._pass_descriptors()
        self._pid_condition.forget()
        self.process.is_stopping = True  # otherwise a process that ends is started again
        self.send(message)
        if not await self.process.wait_for(self._end_acknowledged):
            self.process.kill()
        return self._end_acknowledged.is_set()

    async def leave_running(self) -> None:
        """Leave the process to the program that this process executes next."""
        connection = None
        if await self._send_last(messages.GoOn()):
            connection = await self.process.detach()
        if connection is not None and self.process.pid is not None:
            succession.Predecessor(self.process.pid, connection).leave(TITLE)
        else:
            log.event("The VRRP process does not go on during the upgrade: adverts pause")
            await self.process.stop()

    async def stop(self, *, keep: bool) -> None:
        """End the VRRP process, which removes its addresses unless `keep` is set.

        If the process is dead or hangs, a new one is started just to remove the addresses.
        """
        is_acknowledged = await self._send_last(messages.Stop(keep))
        if not is_acknowledged and not keep:
            await self.process.stop()
            await self.process.start()
            if not await self._send_last(messages.Stop()):
                log.event("The VRRP process did not stop in time: virtual addresses may remain")
        await self.process.stop()
        if self._pid_file:
            await disk.start(self._pid_file, self._remove_pid).wait_async()

    def _remove_pid(self) -> None:
        if self._pid_file and not names_another(self._pid_file, self._written_pid):
            with contextlib.suppress(OSError):
                os.unlink(self._pid_file)
