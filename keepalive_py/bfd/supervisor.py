"""Start, configure and stop the BFD process from the main process.

The process exists only while there are sessions. It answers a heartbeat in each tick.

In an upgrade, the process of the old program keeps running until the new one has taken its sessions. The old
process is called the *predecessor*; see `system.succession`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import Mapping
from typing import Final

from keepalive_py.bfd import messages
from keepalive_py.bfd.handover import parse_instance, parse_verdict
from keepalive_py.bfd.messages import SessionKey, key_of
from keepalive_py.bfd.speaker import Report
from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.system import log, succession
from keepalive_py.system.succession import Predecessor
from keepalive_py.system.worker import WorkerProcess

__all__ = ["Supervisor"]

TITLE: Final = "BFD"
MODULE: Final = "keepalive_py.bfd.process"
NICE: Final = -20  # for the start of the process, and afterwards if it gets no real-time priority
INTERRUPTED: Final = Unknown(Reason.LOCAL_ERROR, "the BFD process has ended")


class Supervisor:
    """The main process's handle of the BFD sessions. It calls `report` when the state of one changes.

    The owner calls `apply` for each configuration, and in the end `stop` or, for an upgrade, `leave_running`.
    """

    def __init__(self, report: Report) -> None:
        self.dropped_packets = Counter[str]()  # since the start, by reason
        self.process: WorkerProcess | None = None
        self._report = report
        self._instances: Mapping[str, BfdInstance] = {}
        self._names: dict[SessionKey, str] = {}
        self._verdicts: dict[SessionKey, Verdict] = {}
        self._predecessor: Predecessor | None = None
        self._detached = asyncio.Event()

    def verdict(self, name: str) -> Verdict | None:
        """Return what was last reported of an instance, also under an earlier name."""
        instance = self._instances.get(name)
        return None if instance is None else self._verdicts.get(key_of(instance))

    async def apply(self, instances: Mapping[str, BfdInstance]) -> None:
        """Run these instances and no others."""
        await self._find_predecessor()
        has_changed = instances != self._instances
        self._instances = dict(instances)
        self._names = {key_of(instance): name for name, instance in instances.items()}
        self._verdicts = {key: verdict for key, verdict in self._verdicts.items() if key in self._names}
        if not instances:
            await self.stop()
        elif self.process is None:
            self.process = WorkerProcess(TITLE, MODULE, self._receive, self._on_start)
            if self._predecessor is not None:
                self.process.descriptors = (self._predecessor.end.fileno(),)
            self.process.on_tick = self._send_heartbeat
            self.process.watch()
            await self.process.start()
        elif has_changed:
            self.process.send(messages.Configure(self._instances))

    async def _find_predecessor(self) -> None:
        """After an upgrade, get the states of the sessions, so that no check waits for the new process."""
        predecessor = succession.find(TITLE)
        if predecessor is None:
            return
        self._predecessor = predecessor
        try:
            state, _ = await asyncio.to_thread(succession.ask, predecessor.end, succession.LOOK)
        except OSError as error:
            log.event(f"Cannot continue the BFD sessions: {error}; starting them again")
            self._dismiss_predecessor(cleans_up=False)
            return
        for saved in state["sessions"]:
            verdict = parse_verdict(saved["verdict"])
            if verdict is not None:
                self._verdicts[key_of(parse_instance(saved["instance"]))] = verdict

    def _dismiss_predecessor(self, *, cleans_up: bool) -> None:
        if self._predecessor is not None:
            self._predecessor.dismiss(cleans_up=cleans_up)
            self._predecessor = None
            if self.process is not None:
                self.process.descriptors = ()

    def _on_start(self) -> None:
        process = self.process
        if process is None or process.pid is None:  # `stop` was called meanwhile
            return
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, process.pid, NICE)
        predecessor = None if self._predecessor is None else self._predecessor.end.fileno()
        process.send(messages.Configure(self._instances, predecessor, is_replacement=process.restarts > 0))
        process.send(messages.Heartbeat())
        if process.restarts:
            for key in self._names:
                self._set_verdict(key, INTERRUPTED)

    def _receive(self, message: object) -> None:
        if isinstance(message, messages.Changed):
            self._set_verdict(message.session, message.verdict)
        elif isinstance(message, messages.Alive):
            if self.process is not None:
                self.process.note_started()
            self.dropped_packets.update(message.dropped_packets)
            # The first answer comes after the configuration, with which the process has taken the sessions.
            self._dismiss_predecessor(cleans_up=False)
        elif isinstance(message, messages.Detached):
            self._detached.set()

    def _set_verdict(self, key: SessionKey, verdict: Verdict) -> None:
        if key in self._names and verdict != self._verdicts.get(key):
            self._verdicts[key] = verdict
            self._report(self._names[key], verdict)

    def _send_heartbeat(self) -> bool:
        assert self.process is not None
        self.process.send(messages.Heartbeat())
        return True

    def _end_supervision(self, last_message: object) -> WorkerProcess | None:
        process = self.process
        self.process = None
        if process is not None:
            process.is_stopping = True  # otherwise a process that ends is started again
            process.send(last_message)
        return process

    async def stop(self) -> None:
        """End the sessions. Every neighbor is told that its session is administratively down."""
        process = self._end_supervision(messages.Stop())
        if process is not None:
            await process.stop()
        self._dismiss_predecessor(cleans_up=True)

    async def leave_running(self) -> None:
        """Leave the process to the program that this process executes next."""
        process = self._end_supervision(messages.GoOn())
        if process is None:
            return
        # The socket is free for the next program only after the process's last message has been read.
        connection = await process.detach() if await process.wait_for(self._detached) else None
        if connection is not None and process.pid is not None:
            Predecessor(process.pid, connection).leave(TITLE)
            self._dismiss_predecessor(cleans_up=False)
            return
        process.kill()
        await process.stop()
        if self._predecessor is None:
            log.event("The BFD process does not go on during the upgrade: its sessions start again")
        else:  # no process of this program has answered, so the predecessor may still run the sessions
            self._predecessor.leave(TITLE)
            self._predecessor = None
