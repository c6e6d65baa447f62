"""Changes that are not sent yet. Connections are known by the server's ends. Pure."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.conntrack_changes import Ends, Record, extract_server_ends
from keepalive_py.sessions.replication.messages import MAX_RECORDS, join_records

LINGER_TIME: Final = 2.0  # s after the server's last packet, which may have to be repeated
QUIET_TIME: Final = LINGER_TIME + 1  # s, rounded up as idle times are: an entry had no packet since that end
MAX_MISSED: Final = 200_000  # connections, 25 MB


class Events(NamedTuple):
    """Connections that were established, those that the server has closed, and those that were reset by the
    client or have expired. The last may be alive: anybody can send a reset, and a flow can move. `lost` are
    open ones that the kernel has dropped, as IPVS does when it forgets an earlier use of the port; `deleted`
    are those of TCP that a program has removed."""

    opened: Sequence[Record] = ()
    closed: Sequence[Ends] = ()
    abandoned: Sequence[Ends] = ()
    lost: Sequence[Ends] = ()
    deleted: Sequence[Ends] = ()


class MissedEnds:
    """The latest connections that ended while a member could not be told."""

    def __init__(self) -> None:
        self._ended: dict[Ends, float] = {}  # with the time

    def add(self, closed: Iterable[Ends], at: float) -> None:
        for ends in closed:
            self._ended.pop(ends, None)
            self._ended[ends] = at
        if len(self._ended) > MAX_MISSED:
            for ends in list(islice(self._ended, len(self._ended) - MAX_MISSED)):
                del self._ended[ends]

    def discard(self, opened: Sequence[Record]) -> list[Record]:
        """Forget those whose ports a new connection has, and return these connections."""
        pairs = zip(extract_server_ends(opened), opened, strict=True) if self._ended else ()
        return [record for ends, record in pairs if self._ended.pop(ends, None) is not None]

    def clear(self) -> None:
        self._ended.clear()

    def batches(self) -> Iterator[tuple[float, int, bytes]]:
        """Yield a quarter of a second at which some had ended, and their size and body for a message. Those
        that are discarded meanwhile are left out."""
        groups = defaultdict(list)
        for ends, at in self._ended.items():
            groups[(int(at * 4) + 1) / 4].append(ends)
        for at, group in groups.items():
            for start in range(0, len(group), MAX_RECORDS):
                for size, body in join_records(self._ended.keys() & group[start : start + MAX_RECORDS]):
                    yield at, size, body


class PendingChanges:
    """Holds new connections back for `copy_after` seconds, because most end before and are then never copied,
    and the end of others for LINGER_TIME."""

    def __init__(self, copy_after: float) -> None:
        self.copy_after = copy_after
        self._opened: dict[Ends, tuple[float, Record]] = {}  # with the time when it is due, in that order
        self._shared: set[Ends] = set()  # those of them that a member has already
        self._offered: deque[set[Ends]] = deque([set()], maxlen=2)  # to members, since each of two updates
        self._ended: deque[tuple[float, set[Ends], set[Ends]]] = deque()  # due, closed, abandoned
        self._begun: deque[set[Ends]] = deque()  # in the same updates

    def exclude_new(self, records: Sequence[Record]) -> list[Record]:
        """Return the connections that are not held back, for a member."""
        pairs = zip(extract_server_ends(records), records, strict=True)
        older = {ends: record for ends, record in pairs if ends not in self._opened}
        self._offered[-1].update(older)
        return list(older.values())

    @property
    def has_new(self) -> bool:
        return bool(self._opened)

    def update(self, events: Events, now: float) -> None:
        """Add what the kernel has reported since the last call."""
        new = extract_server_ends(events.opened)
        self._opened.update(zip(new, zip(repeat(now + self.copy_after), events.opened), strict=True))
        if in_use := set(new):
            self._shared.update(*(in_use & offered for offered in self._offered))
            for _, *batches in self._ended:
                for lingering in batches:
                    reused = lingering & in_use  # its end stands for that of the earlier one
                    lingering.difference_update(reused)
                    self._shared |= reused
        self._ended.append((now + LINGER_TIME, self.drop(events.closed), self.drop(events.abandoned)))
        self._begun.append(in_use)
        self._offered.append(set())

    def revive(self, ends: Iterable[Ends]) -> None:
        """Do not report the end of these, since a member uses them."""
        in_use = set(ends)
        for _, _, abandoned in self._ended:
            abandoned -= abandoned & in_use

    def just_begun(self, ends: set[Ends]) -> set[Ends]:
        """Return those that were opened here within LINGER_TIME."""
        return set[Ends]().union(*(ends & begun for begun in self._begun))

    def share(self, ends: Sequence[Ends]) -> None:
        """Note that a member has these connections, so it must learn of their end. Their begin may not have
        been reported yet."""
        self._shared |= self._opened.keys() & ends
        self._offered[-1].update(ends)

    def drop(self, ended: Sequence[Ends]) -> set[Ends]:
        """Do not copy these connections. Return those that other nodes may have."""
        known = {ends for ends in ended if self._opened.pop(ends, None) is None}
        return known | self._shared.intersection(ended) if self._shared else known

    def take(self, now: float) -> Events:
        """Remove and return what is due."""
        closed: list[Ends] = []
        abandoned: list[Ends] = []
        while self._ended and self._ended[0][0] <= now:
            _, some_closed, some_abandoned = self._ended.popleft()
            self._begun.popleft()
            closed += some_closed
            abandoned += some_abandoned
        lasting = []
        for due, record in self._opened.values():
            if due > now:
                break
            lasting.append(record)
        for ends in list(islice(self._opened, len(lasting))):
            del self._opened[ends]
        self._shared &= self._opened.keys()
        return Events(lasting, closed, abandoned)
