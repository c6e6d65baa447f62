"""Bounds the processor time of the work that the daemon does in the background."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Final

__all__ = ["FOLLOW_UP", "ROUTINE", "Budget", "Pace", "ProcessorClock"]


class Budget:
    """A share of one processor that several jobs have together."""

    def __init__(self, share: float) -> None:
        self.share = share
        self._uses: dict[Pace, tuple[float, float]] = {}  # the share of each job, and until when it counts

    def share_for(self, job: Pace) -> float:
        """Return what the other jobs leave, and at least an equal part. They yield that at their next run."""
        now = time.monotonic()
        self._uses = {
            other: use for other, use in list(self._uses.items()) if other is not job and use[1] > now
        }
        left = self.share - sum(share for share, _ in self._uses.values())
        return max(left, self.share / (len(self._uses) + 1))

    def note(self, job: Pace, cost: float, pause: float) -> None:
        """A job that misses a turn has ended."""
        self._uses[job] = (cost / pause, time.monotonic() + 2 * pause)


ROUTINE: Final = Budget(0.02)  # for looks that nobody waits for
FOLLOW_UP: Final = Budget(0.15)  # for work after a change, such as saving health and counting for a drain


class Pace:
    """The pauses of one job. It runs every `interval` seconds, as far as its own `share` of a processor and
    the `budget` allow."""

    def __init__(self, budget: Budget, *, share: float, interval: float) -> None:
        self.pause = interval  # after the last run
        self._budget = budget
        self.share = share
        self._interval = interval

    def after(self, cost: float) -> float:
        """Return the pause that follows a run of `cost` seconds."""
        self.pause = max(self._interval, cost / min(self.share, self._budget.share_for(self)))
        if cost > 0:
            self._budget.note(self, cost, self.pause)
        return self.pause


class ProcessorClock:
    """The processor time of this process, without the periods for which nobody else should be charged."""

    def __init__(self) -> None:
        self._left_out = 0.0
        self._stopped_at: float | None = None

    def read(self) -> float:
        now = time.process_time() if self._stopped_at is None else self._stopped_at
        return now - self._left_out

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        began = self._stopped_at = time.process_time()
        try:
            yield
        finally:
            self._left_out += time.process_time() - began
            self._stopped_at = None
