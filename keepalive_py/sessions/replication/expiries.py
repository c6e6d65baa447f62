"""When the entries of UDP flows that were used on this node will expire. Pure.

The kernel reports an expiry only when it next meets the entry. If a datagram makes it do so, that one has
already gone to another server, although the flow may have been in use on another node all the time.
"""

from __future__ import annotations

import heapq
import math
from typing import Final

from keepalive_py.kernel.codecs.conntrack_changes import Record
from keepalive_py.sessions.replication.holdings import Entries

NOTICE_TIME: Final = 2.0  # s before its expiry at which an entry is due
MAX_DUE: Final = 2000  # entries at once, which take some 20 ms


class Expiries:
    """A datagram puts an expiry off, so an entry that is due has to be read again."""

    def __init__(self) -> None:
        self._queue: list[tuple[float, Record]] = []
        self._watched: set[Record] = set()

    def watch(self, held: Entries) -> None:
        for record, entry in held.items():
            if entry.expiry < math.inf and record not in self._watched:
                self._watched.add(record)
                heapq.heappush(self._queue, (entry.expiry, record))

    def take(self, now: float) -> list[Record]:
        """Remove and return those that are due."""
        due: list[Record] = []
        while self._queue and self._queue[0][0] <= now + NOTICE_TIME and len(due) < MAX_DUE:
            due.append(heapq.heappop(self._queue)[1])
        self._watched.difference_update(due)
        return due
