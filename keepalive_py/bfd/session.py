"""A BFD session (RFC 5880 section 6) in asynchronous mode, active or passive. Pure.

`TRANSITIONS` has the new state for each local and received state; other combinations change nothing. Section
numbers are those of the RFC. Times are seconds on the clock of the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final

from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.wire.bfd import Control, Diagnostic, State, encode

__all__ = ["Session", "Transition"]

NO_DEADLINE: Final = float("inf")
MICROSECONDS: Final = 1_000_000
MAX_INTERVAL_US: Final = 0xFFFFFFFF  # microseconds, on the wire

TRANSITIONS: Final[Mapping[tuple[State, State], State]] = {
    (State.DOWN, State.DOWN): State.INIT,
    (State.DOWN, State.INIT): State.UP,
    (State.INIT, State.ADMIN_DOWN): State.DOWN,
    (State.INIT, State.INIT): State.UP,
    (State.INIT, State.UP): State.UP,
    (State.UP, State.ADMIN_DOWN): State.DOWN,
    (State.UP, State.DOWN): State.DOWN,
}


@dataclass(frozen=True, slots=True)
class Transition:
    """A change of the state. `diagnostic` is the reason for a change to Down or AdminDown."""

    before: State
    after: State
    diagnostic: Diagnostic


# The initial values for a neighbor that has sent nothing (6.8.1): it accepts packets at any rate.
UNKNOWN_NEIGHBOR: Final = Control(
    state=State.DOWN, my_discriminator=0, multiplier=1, desired_min_tx=0, required_min_rx=1
)


class Session:
    """The state machine of one session.

    The caller passes packets to `receive`, calls `wake` at `next_deadline`, and after each call sends the
    packets of `to_send`. `discriminator` is ours, unique on this host and not 0. `random` returns a number
    from 0 to 1.

    When the intervals change, `_tx_before_poll` and `_rx_before_poll` keep the old ones until the Poll
    Sequence ends. Until then, the shorter transmit and the longer receive interval apply: after a change of
    both from 1 s to 2 s, we still send every second, but already allow the neighbor 2 s. At other times the
    two are infinity and 0, which have no effect in `min` and `max`.
    """

    __slots__ = (
        "_detect_at",
        "_outbox",
        "_planned_interval",
        "_polling",
        "_random",
        "_rx_before_poll",
        "_sent_at",
        "_transitions",
        "_transmit_at",
        "_tx_before_poll",
        "diagnostic",
        "discriminator",
        "instance",
        "remote",
        "state",
    )

    def __init__(
        self, instance: BfdInstance, discriminator: int, now: float, random: Callable[[], float]
    ) -> None:
        self.instance = instance
        self.discriminator = discriminator
        self.state = State.DOWN
        self.diagnostic = Diagnostic.NONE
        self.remote = UNKNOWN_NEIGHBOR  # the last packet
        self._random = random
        self._outbox: list[bytes] = []
        self._transitions: list[Transition] = []
        self._sent_at = now
        self._transmit_at = now
        self._detect_at = NO_DEADLINE
        self._planned_interval = NO_DEADLINE  # the interval from which `_transmit_at` was computed
        self._polling = False
        self._tx_before_poll = NO_DEADLINE
        self._rx_before_poll = 0.0

    def accepts(self, packet: Control) -> bool:
        """Return whether a packet belongs to this session.

        RFC 5880 lets a packet without our discriminator end a session that is Up, so that a restarted
        neighbor is noticed at once. But any host that knows the neighbor's address could forge such a packet.
        So while Up, this session requires both discriminators, and notices a restarted neighbor only after
        the detection time.
        """
        if not self.up:
            return packet.your_discriminator in (0, self.discriminator)
        expected = (self.discriminator, self.remote.my_discriminator)
        return (packet.your_discriminator, packet.my_discriminator) == expected

    def receive(self, packet: Control, now: float) -> None:
        """Process a packet that this session accepts (6.8.6)."""
        if self.state is State.ADMIN_DOWN:
            return
        self.remote = packet
        if packet.final and self._polling:
            self._end_poll()
        after = TRANSITIONS.get((self.state, packet.state))
        if after is not None:
            self._change_state(after, Diagnostic.NONE if after > State.DOWN else Diagnostic.NEIGHBOR_DOWN)
        self._detect_at = now + self.detection_time
        if packet.poll:
            self._outbox.append(encode(self._packet(final=True)))
        elif after is not None:
            self._send(now)
        if self._periodic_interval() != self._planned_interval:
            self._schedule()

    @property
    def detection_deadline(self) -> float:
        """Return when the neighbor is lost unless a packet arrives, or infinity if none is expected."""
        return self._detect_at

    def next_deadline(self) -> float:
        """Return when to call `wake`, or infinity."""
        return min(self._transmit_at, self._detect_at)

    def wake(self, now: float, *, has_backlog: bool = False) -> None:
        """Queue packets that are due. Detect the loss of the neighbor, unless its packets may be unread."""
        if self._detect_at <= now and not has_backlog:
            self._on_detection_timeout(now)
        if self._transmit_at <= now:
            self._send(now)

    def to_send(self) -> list[bytes]:
        """Return the packets to send now, each of them once."""
        packets = self._outbox
        self._outbox = []
        return packets

    def adopt(self, instance: BfdInstance, now: float) -> None:
        """Use other intervals. While Up, a Poll Sequence negotiates them (6.8.3)."""
        desired = self.desired_min_tx
        required = self.instance.min_rx
        self.instance = instance
        if self.state is State.UP:
            self._polling = True
            # During a Poll Sequence, the neighbor has not confirmed the last change either.
            self._tx_before_poll = min(desired, self._tx_before_poll)
            self._rx_before_poll = max(required, self._rx_before_poll)
        self._send(now)

    def shut(self, now: float) -> None:
        """Go to AdminDown for good, and tell the neighbor once."""
        self._change_state(State.ADMIN_DOWN, Diagnostic.ADMIN_DOWN)
        self._send(now)
        self._transmit_at = self._detect_at = NO_DEADLINE

    def transitions(self) -> list[Transition]:
        """Return the changes of the state since the last call."""
        changed = self._transitions
        self._transitions = []
        return changed

    def export(self) -> dict[str, Any]:
        """Return the state as JSON values, for a process with the same clock."""
        return {
            "state": self.state,
            "diagnostic": self.diagnostic,
            "remote": asdict(self.remote),
            "poll": (self._polling, self._tx_before_poll, self._rx_before_poll),
            "detect_at": self._detect_at,
        }

    def resume(self, saved: Mapping[str, Any], now: float) -> None:
        """Continue with the result of `export`, and send a packet at once."""
        self.state = State(saved["state"])
        self.diagnostic = Diagnostic(saved["diagnostic"])
        self.remote = Control(**{**saved["remote"], "state": State(saved["remote"]["state"])})
        self._polling, self._tx_before_poll, self._rx_before_poll = saved["poll"]
        self._detect_at = saved["detect_at"]
        self._send(now)

    # Intervals.

    @property
    def up(self) -> bool:
        return self.state is State.UP

    @property
    def desired_min_tx(self) -> float:
        """Return our transmit interval, which is slow unless Up (6.8.3)."""
        return self.instance.min_tx if self.up else self.instance.idle_tx

    @property
    def interval(self) -> float:
        """Return the time between our packets, before jitter (6.8.7)."""
        return max(min(self.desired_min_tx, self._tx_before_poll), self.remote.required_min_rx / MICROSECONDS)

    @property
    def detection_time(self) -> float:
        """Return how long the neighbor may be silent (6.8.4)."""
        required = max(self.instance.min_rx, self._rx_before_poll)
        return self.remote.multiplier * max(required, self.remote.desired_min_tx / MICROSECONDS)

    # Rules.

    def _change_state(self, after: State, diagnostic: Diagnostic) -> None:
        self._transitions.append(Transition(self.state, after, diagnostic))
        self.state = after
        self.diagnostic = diagnostic
        self._end_poll()
        # The transmit interval is shorter while Up, and a Poll Sequence announces that (6.8.3).
        self._polling = after is State.UP

    def _on_detection_timeout(self, now: float) -> None:
        """Forget the neighbor, which was silent for the detection time (6.8.4)."""
        goes_down = self.state in (State.INIT, State.UP)
        self.remote = UNKNOWN_NEIGHBOR
        self._detect_at = NO_DEADLINE
        if goes_down:
            self._change_state(State.DOWN, Diagnostic.TIME_EXPIRED)
            self._send(now)

    def _end_poll(self) -> None:
        """End the Poll Sequence: the old intervals are not needed any more."""
        self._polling = False
        self._tx_before_poll = NO_DEADLINE
        self._rx_before_poll = 0.0

    def _may_send(self) -> bool:
        """Return whether periodic packets are allowed (6.8.7)."""
        awaits_neighbor = self.instance.passive and self.remote.my_discriminator == 0
        is_on_demand = self.remote.demand and self.up and self.remote.state is State.UP and not self._polling
        return not (awaits_neighbor or is_on_demand or self.remote.required_min_rx == 0)

    def _periodic_interval(self) -> float:
        return self.interval if self._may_send() else NO_DEADLINE

    def _schedule(self) -> None:
        """Schedule the next periodic packet, with the jitter that keeps sessions apart (6.8.7)."""
        highest = 0.90 if self.instance.multiplier == 1 else 1.0
        self._planned_interval = self._periodic_interval()
        jitter = 0.75 + (highest - 0.75) * self._random()
        self._transmit_at = self._sent_at + self._planned_interval * jitter

    def _send(self, now: float) -> None:
        if self._may_send():
            self._outbox.append(encode(self._packet(final=False)))
            self._sent_at = now
        self._schedule()

    def _packet(self, *, final: bool) -> Control:
        # The AdminDown packet is our last. It has a multiplier of 1, so that the neighbor soon forgets this
        # session and its sequence numbers. Until then, the neighbor would reject the packets of our next
        # session.
        last = self.state is State.ADMIN_DOWN
        return Control(
            state=self.state,
            diagnostic=self.diagnostic,
            my_discriminator=self.discriminator,
            your_discriminator=self.remote.my_discriminator,
            multiplier=1 if last else self.instance.multiplier,
            desired_min_tx=_microseconds(self.desired_min_tx),
            required_min_rx=_microseconds(self.instance.min_rx),
            poll=self._polling and not final,
            final=final,
        )


def _microseconds(seconds: float) -> int:
    return min(round(seconds * MICROSECONDS), MAX_INTERVAL_US)
