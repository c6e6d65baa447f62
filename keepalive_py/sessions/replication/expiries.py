"""Track when the conntrack entries of UDP flows that were used on this node will expire. Pure.

The reconciler replaces such an entry by a copy shortly before it expires. It cannot wait for the kernel's
event, because the kernel reports an expiry only when it next looks at the entry. If a datagram causes that
look, the datagram has already gone to another server, although the flow may have been in use on another node
all the time.
"""

from __future__ import annotations

import heapq
import math
from typing import Final

from keepalive_py.kernel.codecs.conntrack_changes import Record
from keepalive_py.sessions.replication.entry_rules import Entries

NOTICE_TIME: Final = 2.0  # s before its expiry at which an entry is due
MAX_DUE: Final = 2000  # entries at once, which take some 20 ms


class Expiries:
    """A priority queue of UDP entries by their time of expiry.

    Each datagram postpones the expiry in the kernel, so the caller has to read an entry again when it is due.
    """

    def __init__(self) -> None:
        self._queue: list[tuple[float, Record]] = []
        self._watched: set[Record] = set()

    def watch(self, entries: Entries) -> None:
        """Queue those of the entries that have an expiry and are not queued yet."""
        for record, entry in entries.items():
            if entry.expiry < math.inf and record not in self._watched:
                self._watched.add(record)
                heapq.heappush(self._queue, (entry.expiry, record))

    def take(self, now: float) -> list[Record]:
        """Remove and return the entries that expire within NOTICE_TIME, at most MAX_DUE."""
        due: list[Record] = []
        while self._queue and self._queue[0][0] <= now + NOTICE_TIME and len(due) < MAX_DUE:
            _, record = heapq.heappop(self._queue)
            due.append(record)
        self._watched.difference_update(due)
        return due
