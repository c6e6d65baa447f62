"""Limits the processor time of probes whose servers keep sending."""

from __future__ import annotations

from typing import Final

__all__ = ["FREE_TIME", "MAX_TURN_COST", "SHARE", "TURN_TIME", "LongRuns"]

TURN_TIME: Final = 0.001  # s for which a probe reads, before the others get their turn
FREE_TIME: Final = 0.1  # s of turns after which a run is a long one
SHARE: Final = 0.25  # of a processor, for all long runs together
MAX_TURN_COST: Final = 0.02  # s; a turn that seems longer was interrupted by the host


class LongRuns:
    """The queue in which long runs wait after each turn. A reply that needs less than FREE_TIME never gets
    here, so endless replies do not delay it."""

    def __init__(self) -> None:
        self._paid_until = 0.0

    def next_turn(self, cost: float, now: float) -> float:
        """Return when a run may continue whose turn of `cost` seconds has just ended."""
        self._paid_until = max(self._paid_until, now) + cost / SHARE
        return self._paid_until
