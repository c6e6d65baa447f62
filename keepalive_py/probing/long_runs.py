"""Limits the CPU time of health checks whose servers keep sending.

`ProbeRun` reads in *turns* of TURN_TIME. A run whose turns add up to more than FREE_TIME is a *long run*, and
has to pause after each further turn.
"""

from __future__ import annotations

from typing import Final

__all__ = ["FREE_TIME", "MAX_TURN_COST", "SHARE", "TURN_TIME", "LongRuns"]

TURN_TIME: Final = 0.001  # s for which a probe reads, before the others get their turn
FREE_TIME: Final = 0.1  # s of turns after which a run is a long one
SHARE: Final = 0.25  # of a processor, for all long runs together
MAX_TURN_COST: Final = 0.02  # s; a turn that seems longer was interrupted by the host


class LongRuns:
    """The schedule that keeps all long runs together within SHARE of a processor.

    A reply that needs less than FREE_TIME never waits here, so endless replies do not delay it.
    """

    def __init__(self) -> None:
        self._paused_until = 0.0

    def next_turn(self, cost: float, now: float) -> float:
        """Account for a turn of `cost` seconds that has just ended, and return when its run may continue."""
        self._paused_until = max(self._paused_until, now) + cost / SHARE
        return self._paused_until
