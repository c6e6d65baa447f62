"""Times in which this process did not run, so that a check is not blamed for them.

A failure is discarded if the process has lost a second during that run, or half of the time before a timeout.
From the third such failure in a row, it counts if the process was running for at least half of that run.
"""

from __future__ import annotations

from collections import deque
from typing import Final

__all__ = ["HEARTBEAT", "MAX_REPETITIONS", "PAUSED", "Pauses"]

HEARTBEAT: Final = 0.25  # s between two looks at the clock while a check runs
MIN_PAUSE: Final = 0.25  # s by which a look has to be late
LONG_PAUSE: Final = 1.0  # s
MAX_PAUSES: Final = 256
MAX_REPETITIONS: Final = 2  # in a row, of a run that has failed during a pause of this node
PAUSED: Final = "this node was paused while the check ran"


class Pauses:
    """Notices pauses of the host or the process, and decides which failures they explain.

    1. Without this, a paused virtual machine finds all its running scripts timed out, and removes their
       servers or gives up its addresses.
    2. It does not cure the pause. It discards a result that says nothing about the server.
    3. Only a run that has spanned the pause pays.
    4. If the server has really failed, the next run finds that. On a node that is late in every run, see
       `dominate`.
    """

    def __init__(self) -> None:
        self._looked_at: float | None = None
        self._pauses: deque[tuple[float, float]] = deque(maxlen=MAX_PAUSES)  # beginning and end

    def look(self, now: float) -> None:
        """Note that the process runs. While a check runs, that has to happen at each HEARTBEAT.

        The sleep of an idle process looks like a pause too, but no run spans it."""
        if self._looked_at is not None and now - self._looked_at > HEARTBEAT + MIN_PAUSE:
            self._pauses.append((self._looked_at + HEARTBEAT, now))
        self._looked_at = now

    def explain_failure(self, started: float, now: float, *, is_timeout: bool) -> bool:
        """Return whether pauses may have caused the failure of a run that has ended now.

        A long one can cause any failure, since the script or the server has timers of its own."""
        self.look(now)
        return self._lost_since(started) >= LONG_PAUSE or (is_timeout and self.dominate(started, now))

    def dominate(self, started: float, now: float) -> bool:
        """Return whether pauses took more than half of a run.

        Only that excuses failures in a row. Otherwise a node that is often late would keep a dead server."""
        return self._lost_since(started) > (now - started) / 2

    def _lost_since(self, started: float) -> float:
        lost = 0.0
        for beginning, end in reversed(self._pauses):
            if end <= started:
                break
            lost += end - max(beginning, started)
        return lost
