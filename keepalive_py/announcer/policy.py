"""When a virtual address is announced: a state machine for each address. Pure; time is an argument.

```
             eligible for `announce_after`, hold-down over, not damped
   NOT_ANNOUNCED -----------------------------------------> ANNOUNCED <--+
      ^  ^----------- ineligible for `withdraw_after` ----------|        | drain deleted
      |                                                         | drain  |
      | drain deleted                                           v        |
   WITHDRAWN <--- quiet, `drain_time` over, or ineligible -- DRAINING ---+
```

An unknown eligibility causes no change. NOT_ANNOUNCED becomes WITHDRAWN at once if it is drained.

*Eligible* means that the address's services, uplinks and modules work (`health.eligibility`). *Quiet* means
that it gets no new connections. After a failure, the *hold-down* delays the next announcement by a fixed
time. Each failure also adds a decaying penalty, and an address with too much penalty is *damped*: it is not
fully announced until the penalty has decayed.

There is a fifth state, LAST_RESORT. Every node with the same servers finds the same fault, so a withdrawal
can leave an address without any node. An address that is still *usable*, because it serves somebody, is
therefore in LAST_RESORT instead of NOT_ANNOUNCED: while only a part of its services works, and while it is
damped. Its route then has the low preference of a drain, and the switches decide whether another node is
better. A wrong decision moves connections, but loses no route. If the routing daemon cannot lower the
preference, there is no such state.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from typing import Final

from keepalive_py.health.eligibility import Tristate
from keepalive_py.health.guards.damping import REUSE, SUPPRESS, charged, decayed

__all__ = ["VISIBLE", "VipObservation", "Timing", "VipPolicy", "VipState"]


class VipState(enum.Enum):
    NOT_ANNOUNCED = "not_announced"
    ANNOUNCED = "announced"
    DRAINING = "draining"
    WITHDRAWN = "withdrawn"
    LAST_RESORT = "last_resort"


# The states in which the routing daemon exports a route.
VISIBLE: Final = (VipState.ANNOUNCED, VipState.LAST_RESORT, VipState.DRAINING)


@dataclass(frozen=True, slots=True)
class Timing:
    """Seconds. See the keywords of the block `bgp_announcer`."""

    announce_after: float = 1.0
    withdraw_after: float = 0.0
    hold_down: float = 5.0
    half_life: float = 60.0  # of the penalty; 0 switches damping off
    drain_time: float = 10.0


@dataclass(frozen=True, slots=True)
class VipObservation:
    """The input of the state machine for one address."""

    eligible: Tristate
    drained: bool = False
    quiet: bool = False  # no new connections for `drain_quiet` seconds
    # Whether it serves enough to be the last resort; None if the preference cannot be lowered.
    usable: Tristate | None = None
    lacks_servers: bool = False  # it is ineligible because of its real servers, which all nodes share


class Streak:
    """The latest value of an observation, and since when it has had that value."""

    __slots__ = ("_since", "value")

    def __init__(self) -> None:
        self.value = Tristate.UNKNOWN
        self._since = 0.0

    def update(self, value: Tristate, now: float) -> None:
        if value is not self.value:
            self.value = value
            self._since = now

    def since(self, value: Tristate) -> float:
        """Return when it got this value, or infinity if it has another."""
        return self._since if value is self.value else math.inf


@dataclass(frozen=True, slots=True)
class Withdrawal:
    """The time of a withdrawal and the damping before it, with which `forget_withdrawal` undoes it."""

    at: float
    penalty_before: float
    was_damped: bool


class VipPolicy:
    """The state of one address. `since` is the time of its last change."""

    __slots__ = (
        "_damped",
        "_eligible",
        "_has_last_resort",
        "_hold_until",
        "_penalty",
        "_penalty_at",
        "_usable",
        "_last_withdrawal",
        "since",
        "state",
        "timing",
    )

    def __init__(self, timing: Timing, now: float, state: VipState = VipState.NOT_ANNOUNCED) -> None:
        self.timing = timing
        self.state = state
        self.since = now
        self._eligible = Streak()
        self._usable = Streak()
        self._has_last_resort = False
        self._hold_until = -math.inf
        self._penalty = 0.0
        self._penalty_at = now
        self._damped = False
        self._last_withdrawal: Withdrawal | None = None

    def evaluate(self, observation: VipObservation, now: float) -> bool:
        """Change the state if it is time to. Return whether it changed."""
        self._has_last_resort = observation.usable is not None
        self._eligible.update(observation.eligible, now)
        # Without a last resort, usable means the same as eligible.
        self._usable.update(observation.eligible if observation.usable is None else observation.usable, now)
        before = self.state
        handlers = {
            VipState.NOT_ANNOUNCED: self._not_announced,
            VipState.ANNOUNCED: self._announced,
            VipState.LAST_RESORT: self._last_resort,
            VipState.DRAINING: self._draining,
            VipState.WITHDRAWN: self._withdrawn,
        }
        handlers[before](observation, now)
        return self.state is not before

    def next_deadline(self, now: float) -> float:
        """Return when to call `evaluate` again if nothing else changes, or infinity."""
        if self.state is VipState.NOT_ANNOUNCED:
            return min(self._announcement_due(now), self._last_resort_due(now))
        if self.state is VipState.ANNOUNCED:
            return self._failure_due(self._eligible)
        if self.state is VipState.LAST_RESORT:
            return min(self._announcement_due(now), self._failure_due(self._usable))
        if self.state is VipState.DRAINING:
            return min(self.since + self.timing.drain_time, self._failure_due(self._usable))
        return math.inf

    def is_damped(self, now: float) -> bool:
        return self.damped_until(now) > now

    def forget_withdrawal(self, since: float) -> None:
        """Take back the hold-down and the penalty of the last withdrawal, if it happened after `since`.

        This lets an address return at once when the reload that caused its withdrawal is rolled back.
        """
        if self._last_withdrawal is not None and self._last_withdrawal.at >= since:
            self._hold_until = -math.inf
            self._penalty = self._last_withdrawal.penalty_before
            self._penalty_at = self._last_withdrawal.at
            self._damped = self._last_withdrawal.was_damped
            self._last_withdrawal = None

    # States.

    def _not_announced(self, observation: VipObservation, now: float) -> None:
        if observation.drained:
            self._move(VipState.WITHDRAWN, now)
        elif now >= self._announcement_due(now):
            self._move(VipState.ANNOUNCED, now)
        elif now >= self._last_resort_due(now):
            self._move(VipState.LAST_RESORT, now)

    def _announced(self, observation: VipObservation, now: float) -> None:
        if now >= self._failure_due(self._eligible):
            self._on_failure(observation, now)
        elif observation.drained:
            self._move(VipState.DRAINING, now)

    def _on_failure(self, observation: VipObservation, now: float) -> None:
        """Leave ANNOUNCED after a failure, and start the hold-down."""
        self._last_withdrawal = Withdrawal(now, self._current_penalty(now), self._damped)
        self._hold_until = now + self.timing.hold_down
        # A failure of the real servers adds no penalty. All nodes share these servers, but each would count
        # their failures differently, so damping would only move clients between the nodes.
        if not observation.lacks_servers:
            self._add_penalty(now)
        is_unusable = now >= self._failure_due(self._usable)
        self._move(VipState.NOT_ANNOUNCED if is_unusable else VipState.LAST_RESORT, now)

    def _last_resort(self, observation: VipObservation, now: float) -> None:
        if now >= self._failure_due(self._usable):
            self._hold_until = now + self.timing.hold_down
            self._move(VipState.NOT_ANNOUNCED, now)
        elif observation.drained:
            self._move(VipState.DRAINING, now)
        elif now >= self._announcement_due(now) or not self._has_last_resort:
            # A route whose preference cannot be lowered is in fact fully announced.
            self._move(VipState.ANNOUNCED, now)

    def _draining(self, observation: VipObservation, now: float) -> None:
        if now >= self._failure_due(self._usable):
            self._move(VipState.WITHDRAWN, now)
        elif not observation.drained:
            is_fit = observation.eligible is Tristate.YES and not self.is_damped(now)
            self._move(
                VipState.ANNOUNCED if is_fit or not self._has_last_resort else VipState.LAST_RESORT, now
            )
        elif observation.quiet or now >= self.since + self.timing.drain_time:
            self._move(VipState.WITHDRAWN, now)

    def _withdrawn(self, observation: VipObservation, now: float) -> None:
        if not observation.drained:
            self._move(VipState.NOT_ANNOUNCED, now)

    def _move(self, state: VipState, now: float) -> None:
        self.state = state
        self.since = now

    # When each change is due. Infinity means that the observations do not call for it.

    def _announcement_due(self, now: float) -> float:
        has_lasted_at = self._eligible.since(Tristate.YES) + self.timing.announce_after
        return max(has_lasted_at, self._hold_until, self.damped_until(now))

    def _last_resort_due(self, now: float) -> float:
        is_second_best = self._eligible.value is Tristate.NO or self.is_damped(now)
        if not (self._has_last_resort and is_second_best):
            return math.inf
        return max(self._usable.since(Tristate.YES) + self.timing.announce_after, self._hold_until)

    def _failure_due(self, streak: Streak) -> float:
        return streak.since(Tristate.NO) + self.timing.withdraw_after

    # Damping. `charged` adds 1 to the penalty, up to a limit. Damping begins when the penalty reaches
    # SUPPRESS, and ends when it has decayed to REUSE.

    def _add_penalty(self, now: float) -> None:
        if self.timing.half_life > 0:
            self._penalty = charged(self._current_penalty(now))
            self._penalty_at = now
            self._damped = self._damped or self._penalty >= SUPPRESS

    def _current_penalty(self, now: float) -> float:
        if self.timing.half_life <= 0:
            return self._penalty
        return decayed(self._penalty, now - self._penalty_at, self.timing.half_life)

    def damped_until(self, now: float) -> float:
        """Return when damping ends, or a time in the past. Also clears `_damped` once that time has come."""
        if not self._damped or self.timing.half_life <= 0:
            return -math.inf
        # Damping ends when the penalty has fallen to REUSE (1.5): from 3 after one half-life, and from 6
        # after two.
        end = self._penalty_at + self.timing.half_life * math.log2(max(self._penalty / REUSE, 1.0))
        if end <= now:
            self._damped = False
        return end
