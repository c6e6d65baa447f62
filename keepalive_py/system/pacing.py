"""Limit the processor time of the work that the daemon does in the background.

A periodic job measures what a run has cost, and asks its `Pace` how long to pause before the next. Several
jobs share a `Budget`. During a busy period (`BusyPeriod`) routine jobs do not run at all.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from typing import Final

__all__ = ["FOLLOW_UP", "ROUTINE", "Budget", "BusyPeriod", "Pace", "ProcessorClock", "last_tick_within"]

BUSY_TIME: Final = 2.0  # s for which a busy period outlasts its cause
BUSY_WINDOW: Final = 60.0  # s
MAX_BUSY_TIME: Final = 40.0  # s of each BUSY_WINDOW; routine work gets the rest in any case


def last_tick_within(now: float, pause: float) -> float:
    """Return when a pause ends. Periodic jobs end theirs at a whole or half second, and so share a wake-up.

    The pause gets no longer, and keeps at least half of its length.
    """
    step = 1.0 if pause >= 2 else 0.5
    return (now + pause) // step * step if pause >= 1 else now + pause


class Budget:
    """A share of one processor that several jobs have together."""

    def __init__(self, share: float) -> None:
        self.share = share
        self._uses: dict[Pace, tuple[float, float]] = {}  # the share of each job, and until when it counts

    def share_for(self, job: Pace) -> float:
        """Return the share of a processor that `job` may use.

        That is what the other jobs leave unused, but at least an equal part of the budget. The minimum can
        make the total exceed the budget for a while, until the other jobs slow down at their next run.
        """
        now = time.monotonic()
        self._uses = {
            other: (share, expires_at)
            for other, (share, expires_at) in list(self._uses.items())
            if other is not job and expires_at > now
        }
        unused = self.share - sum(share for share, _ in self._uses.values())
        return max(unused, self.share / (len(self._uses) + 1))

    def note(self, job: Pace, cost: float, pause: float) -> None:
        """Record the share that a job uses. The record expires if the job misses a run: it may have ended."""
        self._uses[job] = (cost / pause, time.monotonic() + 2 * pause)


ROUTINE: Final = Budget(0.02)  # for periodic readings that nobody waits for
FOLLOW_UP: Final = Budget(0.15)  # for work after a change, such as saving health and counting for a drain


class Pace:
    """The pauses of one periodic job.

    The pause is `interval` seconds, or longer if the job would otherwise exceed its own `share` of a
    processor or what the `budget` has left. It is never longer than `max_pause`. For example, with a share of
    0.01, a run that costs 0.05 s is followed by a pause of at least 5 s.
    """

    def __init__(self, budget: Budget, *, share: float, interval: float, max_pause: float = math.inf) -> None:
        self.pause = interval  # after the last run
        self._budget = budget
        self.share = share
        self._interval = interval
        self._max_pause = max_pause
        self._due_at = -math.inf

    def after(self, cost: float) -> float:
        """Return the pause that follows a run of `cost` seconds."""
        share = min(self.share, self._budget.share_for(self))
        self.pause = min(max(self._interval, cost / share), self._max_pause)
        self._due_at = last_tick_within(time.monotonic(), self.pause)
        if cost > 0:
            self._budget.note(self, cost, self.pause)
        return self.pause

    @property
    def remaining(self) -> float:
        """The seconds that are left of the pause."""
        return max(0.0, self._due_at - time.monotonic())

    @property
    def is_due(self) -> bool:
        return not self.remaining


class BusyPeriod:
    """A busy period: clients are waiting for the daemon to act, so routine jobs skip their runs.

    It has two causes: a large repair of the kernel's table, and the moving of clients away from an ejected
    server while ten or more servers are failing. The scans for a shortage of conntrack entries or ports go on
    if a shortage is near.

    Limiting routine jobs to a small share would not suffice. While a thread computes, the event loop has to
    wait for the interpreter lock (GIL) after each system call, and reading the counters of a large node takes
    seconds.
    """

    def __init__(self) -> None:
        self._busy_until = -math.inf
        self._window_ends_at = -math.inf
        self._busy_in_window = 0.0  # s

    @property
    def is_on(self) -> bool:
        return time.monotonic() < self._busy_until

    def prolong(self) -> None:
        """Begin the busy period or extend it to BUSY_TIME from now, unless MAX_BUSY_TIME is used up."""
        now = time.monotonic()
        if now >= self._window_ends_at:
            self._window_ends_at = now + BUSY_WINDOW
            self._busy_in_window = 0.0
        if self._busy_in_window < MAX_BUSY_TIME:
            self._busy_in_window += now + BUSY_TIME - max(now, self._busy_until)
            self._busy_until = now + BUSY_TIME


class ProcessorClock:
    """A clock of the processor time of this process, which does not count what runs within `stopped`."""

    def __init__(self) -> None:
        self._excluded_time = 0.0
        self._stopped_at: float | None = None

    def read(self) -> float:
        now = time.process_time() if self._stopped_at is None else self._stopped_at
        return now - self._excluded_time

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        began = self._stopped_at = time.process_time()
        try:
            yield
        finally:
            self._excluded_time += time.process_time() - began
            self._stopped_at = None
