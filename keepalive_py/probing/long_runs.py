"""Limits the CPU time of health checks whose servers keep sending.

`ProbeRun` reads in *turns* of TURN_TIME. A run whose turns add up to more than FREE_TIME is a *long run*, and
is throttled after each further SLICE_TIME.
"""

from __future__ import annotations

import time
from typing import Final

__all__ = ["FREE_TIME", "SHARE", "SLICE_TIME", "TURN_TIME", "WAKEUP_COST", "LongRuns"]

TURN_TIME: Final = 0.001  # s for which a probe reads, before the others get their turn
FREE_TIME: Final = 0.1  # s of turns after which a run is a long one
SLICE_TIME: Final = 0.005  # s of reading between two waits of a long run
SHARE: Final = 0.25  # of a processor, for all long runs together
WAKEUP_COST: Final = 0.00005  # s; an estimate of the event loop's overhead for one turn


class LongRuns:
    """The schedule that keeps all long runs together within SHARE of a processor.

    A reply that needs less than FREE_TIME never waits here, so endless replies do not delay it.
    """

    def __init__(self, tick: float) -> None:
        self.cpu_clock = time.thread_time
        self._tick = tick
        self._paused_until = 0.0

    def next_turn(self, cost: float, now: float) -> float:
        """Account for a slice of `cost` seconds that has just ended, and return when its run may continue.

        All long runs share one timeline, on which each slice reserves `cost / SHARE` seconds. A slice of 5 ms
        reserves 20 ms, so a single long run waits for about 15 ms.
        """
        # The reservation counts from when the slice was due. The timer wheel may have begun the slice up to
        # one tick late, and that delay has already throttled the run.
        due = now - cost - self._tick
        self._paused_until = max(self._paused_until, due) + cost / SHARE
        return self._paused_until
