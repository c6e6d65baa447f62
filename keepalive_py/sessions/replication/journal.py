"""The ends of connections that this node has seen or heard of, by the server's ends. Pure."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterator
from itertools import repeat
from typing import Final, Generic, NamedTuple, TypeVar

from keepalive_py.kernel.codecs.conntrack_changes import Ends
from keepalive_py.sessions.replication.holdings import End
from keepalive_py.sessions.replication.pending import LINGER_TIME

GENERATION_SIZE: Final = 100_000  # connections, 12 MB
GENERATION_TIME: Final = 60.0  # s with all members connected, in which they have compared their tables

T = TypeVar("T", float, End)


class Report(NamedTuple):
    """Connections that have ended together. `is_certain`: the server has closed them. Others may be alive:
    anybody can send a reset, and a flow can move. `is_own`: this node tells the members."""

    ends: Collection[Ends]
    end: End
    is_certain: bool = False
    is_own: bool = False


class Latest(Generic[T]):
    """The latest time for each of the recent ends, in two generations. `forgotten` is the latest that was
    dropped with the older one."""

    def __init__(self, never: T) -> None:
        self.young: dict[Ends, T] = {}
        self.old: dict[Ends, T] = {}
        self.forgotten: T = never
        self._latest: T = never
        self._latest_old: T = never

    def note(self, ends: Collection[Ends], time: T) -> None:
        if len(self.young) >= GENERATION_SIZE:
            self.rotate()
        known = self.look_up(ends) if time < self._latest else {}
        self._latest = max(self._latest, time)
        self.young.update(zip(ends, repeat(time)))
        self.young.update({each: later for each, later in known.items() if later > time})

    def look_up(self, ends: Collection[Ends]) -> dict[Ends, T]:
        return {each: known[each] for known in (self.old, self.young) for each in known.keys() & ends}

    def select_later(self, ends: Collection[Ends], time: T) -> set[Ends]:
        generations = (self.old, self.young) if self._latest_old > time else (self.young,)
        return {each for known in generations for each in ends if known.get(each, time) > time}

    def rotate(self) -> None:
        self.old, self.young = self.young, {}
        self.forgotten, self._latest_old = self._latest_old, self._latest


class Journal:
    """Remembers ends, so that a late copy cannot bring a connection back, and holds each report for
    LINGER_TIME. It outlives a change of the settings."""

    def __init__(self) -> None:
        self._ends = Latest(End(-math.inf, -math.inf))
        self._stamps = Latest(-math.inf)
        self._calm_since = self._gap_until = -math.inf
        self._lingering: list[Report] = []
        self._fetched: deque[tuple[float, Collection[Ends]]] = deque()

    def note(self, ends: Collection[Ends], end: End) -> None:
        self._ends.note(ends, end)

    def look_up(self, ends: Collection[Ends]) -> dict[Ends, End]:
        """Return the latest end of those that have one."""
        return self._ends.look_up(ends)

    def add(self, report: Report) -> None:
        self.note(report.ends, report.end)
        self._lingering.append(report)

    def note_fetch(self, ends: Collection[Ends], now: float) -> None:
        """Note that packets were dropped for lack of these entries, which must wait for the retransmits."""
        self._fetched.append((now, ends))

    def take(self, now: float) -> list[Report]:
        """Remove and return the reports whose last packets have had their time."""
        due = [each for each in self._lingering if each.end.latest + LINGER_TIME <= now]
        if due:
            self._lingering = [each for each in self._lingering if each.end.latest + LINGER_TIME > now]
        while self._fetched and self._fetched[0][0] + LINGER_TIME <= now:
            self._fetched.popleft()
        return list(self._postpone_fetched(due)) if due and self._fetched else due

    def _postpone_fetched(self, due: list[Report]) -> Iterator[Report]:
        fetched = {each for _, ends in self._fetched for each in ends}
        for report in due:
            if waiting := [each for each in report.ends if each in fetched]:
                self._lingering.append(report._replace(ends=waiting))
            if others := [each for each in report.ends if each not in fetched]:
                yield report._replace(ends=others)

    def recent(self) -> list[Report]:
        """Return this node's reports that still linger."""
        return [each for each in self._lingering if each.is_own]

    def since(self, time: float) -> dict[Ends, End]:
        return {ends: end for ends, end in (self._ends.old | self._ends.young).items() if end.latest >= time}

    def expire(self, now: float, *, is_member_away: bool) -> None:
        if is_member_away:
            self._calm_since = now
        elif now > self._calm_since + GENERATION_TIME:
            self._calm_since = now
            self._ends.rotate()
            self._stamps.rotate()

    def note_stamp(self, ends: Collection[Ends], stamp: float) -> None:
        """Note that the table may have entries with these ends, and with this stamp at most."""
        self._stamps.note(ends, stamp)

    def note_gap(self, until: float) -> None:
        """Note that connections may have begun unnoticed."""
        self._gap_until = until

    def select_reused(self, ends: Collection[Ends], end: End) -> set[Ends]:
        """Return those that a later connection is known to have."""
        return self._stamps.select_later(ends, end.earliest)

    def knows_stamps_after(self, end: End) -> bool:
        return end.earliest >= max(self._gap_until, self._stamps.forgotten)


def group_reports(ended: dict[Ends, End]) -> list[Report]:
    groups: dict[End, list[Ends]] = {}
    for ends, end in ended.items():
        groups.setdefault(end, []).append(ends)
    return [Report(groups[end], end, is_own=True) for end in sorted(groups)]
