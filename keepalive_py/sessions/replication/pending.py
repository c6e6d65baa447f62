"""Changes that are not sent yet. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice, repeat, takewhile
from typing import Final

from keepalive_py.kernel.codecs.conntrack_changes import Ends, Record, extract_ends

LINGER_TIME: Final = 2.0  # s after the server's last packet, which may have to be repeated
MAX_MISSED: Final = 200_000  # connections, 25 MB


class MissedEnds:
    """Connections that ended while a member could not be told. Its copies last for `copy_time` seconds."""

    def __init__(self, copy_time: float) -> None:
        self._copy_time = copy_time
        self._ended: dict[Ends, float] = {}  # with the time, in that order

    def add(self, closed: Iterable[Ends], now: float) -> None:
        for ends in closed:
            self._ended.pop(ends, None)
            self._ended[ends] = now
        old = sum(1 for _ in takewhile(lambda at: now - at > self._copy_time, self._ended.values()))
        for ends in list(islice(self._ended, max(old, len(self._ended) - MAX_MISSED))):
            del self._ended[ends]

    def discard(self, opened: Sequence[Record]) -> None:
        """Forget those whose ports a new connection has."""
        for ends in extract_ends(opened) if self._ended else ():
            self._ended.pop(ends, None)

    def clear(self) -> None:
        self._ended.clear()

    def all(self) -> list[Ends]:
        return list(self._ended)


class PendingChanges:
    """Holds new connections back for `copy_after` seconds, because most end before and are then never copied,
    and the end of others for LINGER_TIME. Connections are known by the client's ends."""

    def __init__(self, copy_after: float) -> None:
        self.copy_after = copy_after
        self._opened: dict[Ends, tuple[float, Record]] = {}  # with the time when it is due, in that order
        self._closed: deque[tuple[float, set[Ends]]] = deque()  # the same, in batches
        self._reused: list[Ends] = []

    def exclude_new(self, records: Sequence[Record]) -> list[Record]:
        """Return the connections that are not held back."""
        pairs = zip(extract_ends(records), records, strict=True)
        return [record for ends, record in pairs if ends not in self._opened]

    def update(self, opened: Sequence[Record], closed: Iterable[Ends], now: float) -> None:
        """Add what the kernel has reported since the last call."""
        new = extract_ends(opened)
        self._opened.update(zip(new, zip(repeat(now + self.copy_after), opened), strict=True))
        ports_in_use = set(new)
        for _, lingering in self._closed:
            reused = lingering & ports_in_use
            lingering.difference_update(reused)
            self._reused += reused
        copied = {ends for ends in closed if self._opened.pop(ends, None) is None}
        self._closed.append((now + LINGER_TIME, copied))

    def take(self, now: float) -> tuple[list[Ends], list[Record]]:
        """Remove and return what is due: the ends of connections whose copies have to be deleted, then the
        connections that have to be copied."""
        ended, self._reused = self._reused, []
        while self._closed and self._closed[0][0] <= now:
            ended += self._closed.popleft()[1]
        lasting = []
        for due, record in self._opened.values():
            if due > now:
                break
            lasting.append(record)
        for ends in list(islice(self._opened, len(lasting))):
            del self._opened[ends]
        return ended, lasting
