"""Run all BFD sessions of a configuration on an asyncio loop.

`Speaker` owns the sockets and timers, hands each packet to its `Session`, and reports when a session goes up
or down. It runs in the thread of `thread`, and during an upgrade in the process of `stand_in`.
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

from keepalive_py.bfd.authentication import Authenticator
from keepalive_py.bfd.filters import Peer
from keepalive_py.bfd.handover import export_instance, export_verdict, parse_instance, parse_verdict
from keepalive_py.bfd.receivers import Loop, Receivers
from keepalive_py.bfd.session import Session
from keepalive_py.bfd.sockets import SET_TTL, Datagram, Local, destination, local_of, sender
from keepalive_py.checkers.bfd import bfd_verdict
from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.errors import WireError
from keepalive_py.health.verdict import Failed, Passed, Reason, Unknown, Verdict
from keepalive_py.net import Address
from keepalive_py.wire.bfd import Control, Diagnostic, State, decode

__all__ = ["Report", "SessionRunner", "Speaker"]

NO_DEADLINE: Final = float("inf")
# Seconds for which unread packets can postpone the loss of a neighbor. Without a limit, a flood could hide a
# failure for ever.
MAX_BACKLOG_TIME: Final = 0.2
OPEN_RETRY_INTERVAL: Final = 5.0  # seconds
# The two values of `max_hops` that switch the check of the TTL off.
NO_HOP_LIMIT: Final = -1
ANY_HOPS: Final = 255

Report = Callable[[str, Verdict], None]
# Seconds by which a timer can be late in normal operation. Only a longer delay counts as a pause.
MIN_DELAY: Final = 0.02


class SessionRunner:
    """A session with its socket and timer.

    `discarded` counts packets of the neighbor that came over too many routers or failed authentication, and
    `rejection` is the reason of the last authentication failure. `report_down_at` is when a session that
    never came up is reported down."""

    __slots__ = (
        "_backlog_deadline",
        "_backlog_since",
        "authenticator",
        "blames_pause_until",
        "destination",
        "discarded",
        "instance",
        "local",
        "received",
        "rejection",
        "report_down_at",
        "reported",
        "sent",
        "session",
        "socket",
        "timer",
        "timer_due",
    )

    def __init__(self, instance: BfdInstance, session: Session) -> None:
        self.instance = instance
        self.session = session
        self.authenticator = Authenticator(instance, secrets.randbits(32))
        self.rejection = ""
        # The detection deadline that is postponed because of unread packets, and since when.
        self._backlog_deadline = NO_DEADLINE
        self._backlog_since = NO_DEADLINE
        self.local = local_of(instance)
        self.destination = destination(instance)
        self.socket: socket.socket | None = None
        self.timer: Any = None
        self.timer_due = NO_DEADLINE
        self.report_down_at = NO_DEADLINE
        # If the session goes down before this time, a pause of this node is to blame; see `detect_pause`.
        self.blames_pause_until = 0.0
        self.reported: Verdict | None = None
        self.sent = self.received = self.discarded = 0

    def deadline(self) -> float:
        return min(self.session.next_deadline(), NO_DEADLINE if self.is_reported else self.report_down_at)

    @property
    def is_reported(self) -> bool:
        """Return whether the session was reported as up or down."""
        return isinstance(self.reported, Passed | Failed)

    @property
    def replay_rejection_time(self) -> float:
        """Return how long the neighbor may reject our authenticated packets after we have restarted.

        It forgets our old sequence numbers after twice the detection time that our last packet asked for (RFC
        5880 section 6.8.1).
        """
        if self.instance.authentication is None:
            return 0.0
        return 2 * max(self.instance.idle_tx, self.instance.multiplier * self.instance.min_tx)

    @property
    def lowest_ttl(self) -> int:
        """Return the lowest TTL that a packet may arrive with (GTSM: RFC 5082, RFC 5881 section 5)."""
        hops = self.instance.max_hops
        return 0 if hops in (NO_HOP_LIMIT, ANY_HOPS) else self.instance.ttl - hops

    @property
    def peer(self) -> Peer:
        """Return what the socket filter checks for this session.

        While the session is up, that includes our random discriminator. So forged packets can neither wake
        this process nor fill the receive buffer.
        """
        return Peer(self.instance.neighbor, self.session.discriminator if self.session.up else 0)

    def check(self, datagram: Datagram, packet: Control, now: float) -> None:
        """Raise WireError for a packet that must not reach the session."""
        lowest = self.lowest_ttl
        if lowest and (datagram.ttl is None or datagram.ttl < lowest):
            raise WireError("too many hops")
        try:
            self.authenticator.check(datagram.content, packet, now)
        except WireError as error:
            self.rejection = str(error)
            raise

    def receive(self, packet: Control, now: float) -> None:
        """Pass a packet that `check` accepted to the session."""
        self.received += 1
        self.session.receive(packet, now)
        # RFC 5880 section 6.8.1, bfd.AuthSeqKnown
        self.authenticator.sequence_known_until = now + 2 * self.session.detection_time

    def has_backlog(self, receivers: Receivers, now: float) -> bool:
        """Return whether to postpone the loss of the neighbor, because its packets may still be unread.

        That happens when this process was busy. The loop reads some of the packets before the timer fires
        again. The loss is postponed for at most MAX_BACKLOG_TIME.
        """
        deadline = self.session.detection_deadline
        if deadline > now or not receivers.has_unread(self.local, deadline):
            return False
        if self._backlog_deadline != deadline:
            self._backlog_deadline = deadline
            self._backlog_since = now
        return now - self._backlog_since < MAX_BACKLOG_TIME

    def detect_pause(self, now: float) -> None:
        """Set `blames_pause_until` if this node has paused so long that the neighbor may have ended the
        session."""
        neighbor_waits = self.instance.multiplier * self.session.interval
        # The timer was due one interval after our last packet, so the neighbor's remaining patience is
        # `neighbor_waits` less that interval.
        if self.session.up and now - self.timer_due > max(neighbor_waits - self.session.interval, MIN_DELAY):
            # Packets that have waited in the socket restart the detection time when they are read now. So the
            # session may go down only some time later.
            self.blames_pause_until = now + MAX_BACKLOG_TIME + 2 * self.session.detection_time

    def send(self) -> None:
        """Send the session's queued packets. Errors are ignored: to BFD they are like lost packets."""
        for packet in self.session.to_send():
            if self.socket is not None:
                self.sent += _try_send(self.socket, self.authenticator.sign(packet), self.destination)

    def close(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
        if self.socket is not None:
            self.socket.close()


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
        self.discarded: dict[str, int] = {}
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
        sessions = [
            {
                "instance": export_instance(runner.instance),
                "discriminator": runner.session.discriminator,
                "session": runner.session.export(),
                "sequences": runner.authenticator.export(),
                "verdict": export_verdict(runner.reported),
                "report_down_at": runner.report_down_at,
                "sender": positions.setdefault(runner.socket, len(positions)),
                "receiver": positions.setdefault(self._receivers.socket_of(runner.local), len(positions)),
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

    def close(self, *, is_continued: bool = False) -> None:
        """Tell every neighbor that its session is administratively down, unless another process continues it.
        Close all sockets."""
        for name, runner in list(self.runners.items()):
            # Without its socket, the session cannot send the AdminDown that `_remove` queues.
            if is_continued:
                runner.close()
                runner.socket = None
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
                runner.socket.setsockopt(*SET_TTL[runner.local.family], instance.ttl)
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
        initial_time = self._initial_intervals * runner.instance.idle_tx + runner.replay_rejection_time
        runner.report_down_at = self._clock() + initial_time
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
                if not is_up and self._clock() < runner.blames_pause_until:
                    self._restart_grace_period(runner)
                else:
                    self._report_change(runner, bfd_verdict(is_up, _reason(transition.diagnostic)))
                self._schedule_filters()
        self._set_timer(runner)

    def _restart_grace_period(self, runner: SessionRunner) -> None:
        """Treat a session as new, without reporting it down, because a pause of this node has ended it.

        Otherwise a healthy server would leave its pool until the session is up again. This does not prevent
        the pause, and concerns only that session. If its neighbor has really failed, that is reported after
        the same time that a new session gets to come up.
        """
        runner.reported = None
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
        runner.session.wake(now, has_backlog=runner.has_backlog(self._receivers, now))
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


def _try_send(sock: socket.socket, packet: bytes, target: tuple[str, int]) -> int:
    """Send a packet, and return how many were sent."""
    try:
        sock.sendto(packet, target)
    except OSError:
        return 0
    return 1
