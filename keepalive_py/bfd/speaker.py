"""Run all BFD sessions of a configuration on an asyncio loop.

`Speaker` owns the sockets and timers, hands each packet to its `Session`, and reports when a session goes up
or down. It runs in the BFD process (`process`).

- A `Session` is the state machine of RFC 5880, and only queues its packets. Its `SessionRunner` has the
  timer, the authentication, and the socket through which `send` sends them.
- A `Local` is the address and port on which a session receives, and `local.anywhere` is the wildcard address
  with that port. `Receivers` has their sockets. Socket *filters* drop the packets of other hosts.
- After a *pause* of this process, the neighbor may have ended a session. `runner.detect_pause` notices a
  pause by a late timer, and sets `blames_pause_until`.
"""

from __future__ import annotations

import os
import random
import secrets
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, Final

from keepalive_py.bfd.filters import Peer
from keepalive_py.bfd.handover import export_instance, export_verdict, parse_instance, parse_verdict
from keepalive_py.bfd.receivers import Loop, Receivers
from keepalive_py.bfd.runner import NO_DEADLINE, SessionRunner
from keepalive_py.bfd.session import Session
from keepalive_py.bfd.sockets import SET_TTL, Datagram, Local, local_of, sender
from keepalive_py.checkers.bfd import bfd_verdict
from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.errors import WireError
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.net import Address
from keepalive_py.wire.bfd import Control, Diagnostic, State, decode

__all__ = ["Report", "Speaker"]

OPEN_RETRY_INTERVAL: Final = 5.0  # seconds

Report = Callable[[str, Verdict], None]


class Speaker:
    """All BFD sessions of this node.

    It calls `report(name, verdict)` with the first state of each session and with every change. A new session
    is reported down only after `initial_intervals` idle intervals; keepalived does that at once.

    Call `attach`, then `resume` if another process hands its sessions over, then `apply` for each
    configuration, and finally `close`.
    """

    def __init__(
        self,
        report: Report,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: Callable[[], float] = random.random,
        initial_intervals: float = 3.0,
    ) -> None:
        self.runners: dict[str, SessionRunner] = {}
        self.discarded: dict[str, int] = {}  # counts of packets, by reason
        self._report = report
        self._clock = clock
        self._random = rng
        self._initial_intervals = initial_intervals
        self._loop: Loop | None = None
        self._receivers = Receivers(clock, self._on_datagram)
        self._by_neighbor: dict[tuple[Local, Address], SessionRunner] = {}
        self._discriminators: set[int] = set()
        self._retry_timer: Any = None
        self._filter_timer: Any = None

    def attach(self, loop: Loop) -> None:
        """Run in `loop` from now on."""
        self._loop = loop
        self._open_sockets()

    def apply(self, instances: Mapping[str, BfdInstance]) -> None:
        """Run these instances and no others. A session with the same addresses goes on, even if renamed."""
        names = {(local_of(instance), instance.neighbor): name for name, instance in instances.items()}
        for endpoints in self._by_neighbor.keys() - names.keys():
            self._remove(self._by_neighbor[endpoints].instance.name)
        self.runners = {names[endpoints]: runner for endpoints, runner in self._by_neighbor.items()}
        for name, instance in instances.items():
            self._update_or_add(name, instance)
        self._close_unused_receivers()
        self._open_sockets()

    def extend_grace_periods(self) -> None:
        """Give the new sessions more time, because their neighbors still have those of a lost process.

        Until its detection time is over, a neighbor may ignore a new session (see `Session.accepts`). Its
        `min_rx` is not known yet, and is taken to be the same as ours.
        """
        for runner in self.runners.values():
            instance = runner.instance
            runner.report_down_at += instance.multiplier * max(instance.min_tx, instance.min_rx)

    def verdict(self, name: str) -> Verdict | None:
        """Return what was last reported of an instance."""
        runner = self.runners.get(name)
        return None if runner is None else runner.reported

    def export(self) -> tuple[dict[str, Any], list[socket.socket]]:
        """Return the sessions as JSON values, and their sockets, for another process to `resume`.

        The sockets are passed on because the source port must not change (RFC 5881 section 4), and so that no
        packet is lost.
        """
        positions: dict[socket.socket, int] = {}  # the index of each socket in the returned list

        def position_of(sock: socket.socket) -> int:
            return positions.setdefault(sock, len(positions))

        sessions = [
            {
                "instance": export_instance(runner.instance),
                "discriminator": runner.session.discriminator,
                "session": runner.session.export(),
                "sequences": runner.authenticator.export(),
                "verdict": export_verdict(runner.reported),
                "report_down_at": runner.report_down_at,
                "sender": position_of(runner.socket),
                "receiver": position_of(self._receivers.socket_of(runner.local)),
            }
            for runner in self.runners.values()
            if runner.socket is not None
        ]
        return {"sessions": sessions}, list(positions)

    def resume(self, state: Mapping[str, Any], sockets: Sequence[socket.socket]) -> None:
        """Continue with the result of `export`, after `attach` and before `apply`."""
        assert self._loop is not None
        for saved in state["sessions"]:
            instance = parse_instance(saved["instance"])
            now = self._clock()
            session = Session(instance, saved["discriminator"], now, self._random)
            session.resume(saved["session"], now)
            runner = SessionRunner(instance, session)
            self.runners[instance.name] = runner
            runner.authenticator.resume(saved["sequences"])
            runner.socket = sockets[saved["sender"]]
            runner.report_down_at = saved["report_down_at"]
            self._discriminators.add(session.discriminator)
            self._by_neighbor[runner.local, instance.neighbor] = runner
            self._receivers.open(self._loop, runner.local, sockets[saved["receiver"]])
            self._after_change(runner)
            verdict = parse_verdict(saved["verdict"])
            if verdict is not None:
                self._report_change(runner, verdict)
        self._schedule_filters()

    def close(self) -> None:
        """Tell every neighbor that its session is administratively down, and close all sockets."""
        for name in list(self.runners):
            self._remove(name)
        self._close_unused_receivers()
        for timer in (self._retry_timer, self._filter_timer):
            if timer is not None:
                timer.cancel()
        self._loop = None

    # Sessions.

    def _update_or_add(self, name: str, instance: BfdInstance) -> None:
        runner = self.runners.get(name)
        now = self._clock()
        if runner is None:
            session = Session(instance, self._new_discriminator(), now, self._random)
            runner = SessionRunner(instance, session)
            self.runners[name] = runner
            self._by_neighbor[runner.local, instance.neighbor] = runner
        elif runner.instance != instance:
            runner.instance = instance
            if runner.socket is not None:
                runner.socket.setsockopt(*SET_TTL[runner.local.family], instance.sent_ttl)
            runner.authenticator.configure(instance)
            runner.session.adopt(instance, now)
            self._after_change(runner)

    def _remove(self, name: str) -> None:
        runner = self.runners.pop(name)
        self._discriminators.remove(runner.session.discriminator)
        del self._by_neighbor[runner.local, runner.instance.neighbor]
        runner.session.shut(self._clock())
        runner.send()
        runner.close()

    def _new_discriminator(self) -> int:
        """Return a random number that no session uses, and not 0 (RFC 5880 section 6.8.1)."""
        number = 0
        while number == 0 or number in self._discriminators:
            number = secrets.randbits(32)
        self._discriminators.add(number)
        return number

    # Sockets.

    def _open_sockets(self) -> None:
        if self._loop is None:
            return
        closed = [runner for runner in self.runners.values() if runner.socket is None]
        failed = [runner for runner in closed if not self._open(self._loop, runner)]
        if failed and self._retry_timer is None:
            self._retry_timer = self._loop.call_later(OPEN_RETRY_INTERVAL, self._retry_open)
        self._update_filters()

    def _retry_open(self) -> None:
        self._retry_timer = None
        self._open_sockets()

    def _open(self, loop: Loop, runner: SessionRunner) -> bool:
        try:
            self._receivers.open(loop, runner.local)
            runner.socket = sender(runner.instance)
        except OSError as error:
            detail = f"BFD socket: {os.strerror(error.errno or 0)}"
            self._report_change(runner, Unknown(Reason.LOCAL_ADDRESS, detail))
            return False
        self._start_grace_period(runner)
        self._after_change(runner)
        return True

    def _close_unused_receivers(self) -> None:
        self._receivers.close_unused(self._loop, {runner.local for runner in self.runners.values()})

    def _schedule_filters(self) -> None:
        """Update the filters once for all sessions that change in this turn of the loop: an update
        takes 1.4 ms with 100 neighbors."""
        if self._loop is not None and self._filter_timer is None:
            self._filter_timer = self._loop.call_later(0.0, self._update_filters)

    def _update_filters(self) -> None:
        self._filter_timer = None
        # For each socket, the neighbors by the lowest TTL that their packets may have.
        peers: dict[Local, dict[int, list[Peer]]] = {runner.local: {} for runner in self.runners.values()}
        for runner in self.runners.values():
            # A session without a source address can also get its packets through the socket of another
            # session that has one. So its neighbor must pass the filter of that socket too.
            for local in peers:
                if runner.local in (local, local.anywhere):
                    peers[local].setdefault(runner.lowest_ttl, []).append(runner.peer)
        self._receivers.filter(peers)

    # Packets.

    def _on_datagram(self, local: Local, datagram: Datagram) -> None:
        now = self._clock()
        try:
            packet = decode(datagram.content)
            runner = self._find(local, packet, datagram.sender)
        except WireError as error:
            return self._count_discarded(str(error))
        try:
            runner.check(datagram, packet, now)
        except WireError as error:
            runner.discarded += 1
            return self._count_discarded(str(error))
        runner.detect_pause(now)
        runner.receive(packet, now)
        return self._after_change(runner)

    def _count_discarded(self, reason: str) -> None:
        self.discarded[reason] = self.discarded.get(reason, 0) + 1

    def _find(self, local: Local, packet: Control, sender: str) -> SessionRunner:
        """Return the session of a packet. Raise WireError if there is none.

        RFC 5880 section 6.3 lets the address of a neighbor change once it knows our discriminator. This
        speaker and the socket filter do not allow that, because an attacker would then only have to guess the
        discriminator.
        """
        neighbor = ip_address(sender)
        runner = self._by_neighbor.get((local, neighbor)) or self._by_neighbor.get((local.anywhere, neighbor))
        if runner is None or not runner.session.accepts(packet):
            raise WireError("no session")
        return runner

    # Time.

    def _after_change(self, runner: SessionRunner) -> None:
        """Send, report and set the timer, after anything happened to a session."""
        runner.send()
        for transition in runner.session.transitions():
            if State.UP in (transition.before, transition.after):
                is_up = transition.after is State.UP
                is_ended_by_pause = not is_up and self._clock() < runner.blames_pause_until
                if is_ended_by_pause:
                    self._restart_grace_period(runner)
                else:
                    self._report_change(runner, bfd_verdict(is_up, _reason(transition.diagnostic)))
                self._schedule_filters()
        self._set_timer(runner)

    def _restart_grace_period(self, runner: SessionRunner) -> None:
        """Treat a session as new, without reporting it down, because a pause of this node has ended it.

        Otherwise a healthy server would leave its pool until the session is up again. If the neighbor has
        really failed, that is reported after the same time that a new session gets to come up.
        """
        runner.reported = None
        self._start_grace_period(runner)

    def _start_grace_period(self, runner: SessionRunner) -> None:
        """Give a session time to come up before it is reported down."""
        # With authentication, the neighbor rejects our packets until it forgets our old sequence numbers.
        initial_time = self._initial_intervals * runner.instance.idle_tx + runner.replay_rejection_time
        runner.report_down_at = self._clock() + initial_time

    def _set_timer(self, runner: SessionRunner) -> None:
        """Set the timer for the session's next deadline, unless it is set to fire earlier.

        Each received packet moves the deadline. A timer that fires too early is cheaper than a new timer for
        each packet.
        """
        due = runner.deadline()
        if self._loop is None or due >= runner.timer_due:
            return
        if runner.timer is not None:
            runner.timer.cancel()
        runner.timer_due = due
        runner.timer = self._loop.call_later(max(0.0, due - self._clock()), self._on_timer, runner)

    def _on_timer(self, runner: SessionRunner) -> None:
        now = self._clock()
        runner.detect_pause(now)
        runner.timer = None
        runner.timer_due = NO_DEADLINE
        # With a backlog of unread packets, the neighbor does not count as lost yet.
        runner.session.wake(now, has_backlog=runner.has_backlog(self._receivers, now))
        # `is_reported` means as up or down. The `Unknown` after an error of the socket does not count.
        if not runner.is_reported and runner.report_down_at <= now and not runner.session.up:
            rejection = f", packets are dropped: {runner.rejection}" if runner.rejection else ""
            self._report_change(runner, bfd_verdict(False, f"no session yet{rejection}"))
        self._after_change(runner)

    def _report_change(self, runner: SessionRunner, verdict: Verdict) -> None:
        if verdict != runner.reported:
            runner.reported = verdict
            self._report(runner.instance.name, verdict)


def _reason(diagnostic: Diagnostic) -> str:
    return "" if diagnostic is Diagnostic.NONE else diagnostic.text
