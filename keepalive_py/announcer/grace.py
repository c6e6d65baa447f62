"""How long the routes of a daemon that has ended stay as they are. Pure; time is an argument.

A restart should move no client, so the routes wait for the next daemon: RESTART_TIME after a stop, and
CRASH_TIME from the first crash. The first start gets as long as it needs, because a large configuration may
be slow. Later starts get no more time, or a daemon that crashes at each start would keep its routes for ever.
For the same reason, a daemon counts as back only when it has been ready for READY_TIME.
"""

from __future__ import annotations

import enum
import math
from typing import Final, NamedTuple

__all__ = ["CRASH_TIME", "READY_TIME", "RESTART_TIME", "Grace", "Phase", "Sighting", "Verdict"]

RESTART_TIME: Final = 10.0  # s
CRASH_TIME: Final = 20.0  # s
READY_TIME: Final = 3.0  # s


class Phase(enum.Enum):
    STOPPED = enum.auto()  # in order
    CRASHED = enum.auto()
    ABSENT = enum.auto()  # no daemon runs, and the cause is unknown
    STARTING = enum.auto()
    READY = enum.auto()


class Sighting(NamedTuple):
    """What the daemon does at one moment. `pid` is 0 if it has no process, or that is unknown."""

    phase: Phase
    pid: int = 0


class Verdict(enum.Enum):
    WAIT = enum.auto()
    IS_BACK = enum.auto()
    IS_GONE = enum.auto()


class Grace:
    """The wait after one end of the daemon. Pass each sighting to `judge`, until that has a verdict."""

    def __init__(self, now: float, *, has_crashed: bool) -> None:
        self._has_crashed = has_crashed
        self._deadline = now + (CRASH_TIME if has_crashed else RESTART_TIME)
        self._starts = 0
        self._ready_since = math.inf
        self._last = Sighting(Phase.ABSENT)

    def judge(self, sighting: Sighting, now: float) -> Verdict:
        last, self._last = self._last, sighting
        is_replaced = bool(last.pid) and sighting.pid != last.pid
        is_alive = sighting.phase in (Phase.STARTING, Phase.READY)
        if is_alive and (is_replaced or last.phase not in (Phase.STARTING, Phase.READY)):
            self._starts += 1
        if last.phase is Phase.READY and sighting.phase is Phase.CRASHED and not self._has_crashed:
            # The restart has succeeded, so this is the first crash and has its own time.
            self._has_crashed, self._deadline, self._starts = True, now + CRASH_TIME, 0
        if sighting.phase is not Phase.READY:
            self._ready_since = math.inf
        elif is_replaced or last.phase is not Phase.READY:
            self._ready_since = now

        if now >= self._ready_since + READY_TIME:
            return Verdict.IS_BACK
        is_first_start = is_alive and self._starts == 1
        if now < self._deadline or is_first_start or sighting.phase is Phase.READY:
            return Verdict.WAIT
        return Verdict.IS_GONE
