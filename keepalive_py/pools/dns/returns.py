"""Notice working servers that keep leaving a pool and returning, as with partial answers of DNS. Pure.

Some name servers put only a part of the servers into each answer. Servers then leave and rejoin all the time,
which moves their clients. `pools.problems` reports that, and suggests a `hold_time` from `longest_absence`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from typing import Final, NamedTuple

__all__ = ["Returns"]

MIN_WINDOW: Final = 600.0  # seconds for which a return counts
ANSWERS_PER_WINDOW: Final = 20  # the window grows with `max_ttl`
# A server is reported after this many returns within the window. A deployment and its rollback explain two.
MIN_RETURNS: Final = 3
MAX_REMEMBERED: Final = 10000  # the limit for departures, and separately for returns


class _Return(NamedTuple):
    server: str
    at: float
    absence: float  # seconds for which the answers lacked it


class Returns:
    """Remembers the recent departures and returns of one pool's servers."""

    def __init__(self, max_ttl: float) -> None:
        self._window = max(MIN_WINDOW, ANSWERS_PER_WINDOW * max_ttl)
        self._missing_since: dict[str, float] = {}
        self._returns: deque[_Return] = deque(maxlen=MAX_REMEMBERED)
        self.frequent: list[str] = []  # the servers that keep returning

    def note_departure(self, server: str, missing_since: float) -> None:
        if len(self._missing_since) < MAX_REMEMBERED:
            self._missing_since[server] = missing_since

    def note_arrivals(self, servers: Iterable[str], now: float) -> None:
        for server in servers:
            since = self._missing_since.pop(server, None)
            if since is not None and now - since < self._window:
                self._returns.append(_Return(server, now, now - since))

    def update(self, now: float) -> None:
        """Forget what is too old, and find the servers that keep returning."""
        oldest = now - self._window
        self._missing_since = {name: since for name, since in self._missing_since.items() if since > oldest}
        while self._returns and self._returns[0].at <= oldest:
            self._returns.popleft()
        counts = Counter(entry.server for entry in self._returns)
        self.frequent = sorted(server for server, count in counts.items() if count >= MIN_RETURNS)

    @property
    def longest_absence(self) -> float:
        return max((entry.absence for entry in self._returns), default=0.0)
