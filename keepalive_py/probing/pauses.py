"""Detects times in which this process did not run, so that health checks do not fail because of them.

A *pause* is a time in which the process got no CPU, for example because its virtual machine was suspended.
The engine applies these rules to a run that has failed:

- If pauses took a second or more of the run, the failure is discarded and the run is repeated.
- The same applies to a timeout if pauses took more than half of the run.
- After MAX_REPETITIONS repetitions in a row, the run is not repeated again. The failure then counts, unless
  pauses took more than half of the run, in which case the verdict is Unknown.
"""

from __future__ import annotations

from collections import deque
from typing import Final

__all__ = ["HEARTBEAT", "MAX_REPETITIONS", "PAUSED", "Pauses"]

HEARTBEAT: Final = 0.25  # s between two calls of `heartbeat` while a check runs
MIN_PAUSE: Final = 0.25  # s by which such a call must be late to count as a pause
LONG_PAUSE: Final = 1.0  # s
MAX_PAUSES: Final = 256
MAX_REPETITIONS: Final = 2  # in a row, of a run that has failed during a pause of this node
PAUSED: Final = "this node was paused while the check ran"


class Pauses:
    """The recent pauses of the host or the process, and the rules for which failures they explain.

    Without this, a virtual machine that resumes finds all its running scripts timed out, and removes their
    servers or gives up its addresses. The pause itself is not prevented: only a result that says nothing
    about the server is discarded, and only for a run that spanned the pause. If the server has really failed,
    the next run finds that. For a node that is late in every run, see `cover_most_of`.
    """

    def __init__(self) -> None:
        self._last_heartbeat: float | None = None
        self._pauses: deque[tuple[float, float]] = deque(maxlen=MAX_PAUSES)  # beginning and end

    def heartbeat(self, now: float) -> None:
        """Note that the process is running now, and record a pause if the previous call was too long ago.

        While a check runs, the engine calls this at least every HEARTBEAT. An idle engine does not, so its
        sleep is recorded as a pause too. That is harmless, because no run overlaps that time.
        """
        if self._last_heartbeat is not None and now - self._last_heartbeat > HEARTBEAT + MIN_PAUSE:
            self._pauses.append((self._last_heartbeat + HEARTBEAT, now))
        self._last_heartbeat = now

    def explain_failure(self, started: float, now: float, *, is_timeout: bool) -> bool:
        """Return whether pauses may have caused the failure of a run that has ended now.

        A long pause can cause any failure, since the script or the server has timers of its own."""
        self.heartbeat(now)
        return self._paused_seconds_since(started) >= LONG_PAUSE or (
            is_timeout and self.cover_most_of(started, now)
        )

    def cover_most_of(self, started: float, now: float) -> bool:
        """Return whether pauses took more than half of a run.

        After the repetitions are used up, a failure is discarded only in this case. Otherwise a node that is
        often paused would keep a dead server in service.
        """
        return self._paused_seconds_since(started) > (now - started) / 2

    def _paused_seconds_since(self, started: float) -> float:
        lost = 0.0
        for beginning, end in reversed(self._pauses):
            if end <= started:
                break
            lost += end - max(beginning, started)
        return lost
