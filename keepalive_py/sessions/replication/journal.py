"""The ends of connections that this node has seen or heard of, by the server's ends. Pure."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.conntrack_changes import Ends
from keepalive_py.sessions.replication.holdings import End
from keepalive_py.sessions.replication.pending import LINGER_TIME

GENERATION_SIZE: Final = 100_000  # ends; both generations take 25 MB
GENERATION_TIME: Final = 60.0  # s with all members connected, in which they have compared their tables
RECENT_TIME: Final = 3 * LINGER_TIME  # s for which stamps are kept


class Report(NamedTuple):
    """Connections that have ended together. `is_certain`: the server has closed them. Others may be alive:
    anybody can send a reset, and a flow can move. `is_own`: this node tells the members."""

    ends: Collection[Ends]
    end: End
    is_certain: bool = False
    is_own: bool = False


class Journal:
    """Remembers ends, so that a late copy cannot bring a connection back, and holds each report for
    LINGER_TIME. It outlives a change of the settings."""

    def __init__(self) -> None:
        self._young: dict[Ends, End] = {}
        self._old: dict[Ends, End] = {}
        self._calm_since = -math.inf
        self._lingering: list[Report] = []
        self._stamps: deque[tuple[float, set[Ends]]] = deque()
        self._complete_since = -math.inf  # all later stamps are in `_stamps`

    def note(self, ends: Collection[Ends], end: End) -> None:
        if len(self._young) >= GENERATION_SIZE:
            self._old, self._young = self._young, {}
        later = {each: known for each, known in self.look_up(ends).items() if known > end}
        self._young.update(dict.fromkeys(ends, end))
        self._young.update(later)

    def look_up(self, ends: Collection[Ends]) -> dict[Ends, End]:
        """Return the latest end of those that have one."""
        return {each: known[each] for known in (self._old, self._young) for each in known.keys() & ends}

    def add(self, report: Report) -> None:
        self.note(report.ends, report.end)
        self._lingering.append(report)

    def take(self, now: float) -> list[Report]:
        """Remove and return the reports whose last packets have had their time."""
        due = [each for each in self._lingering if each.end.latest + LINGER_TIME <= now]
        if due:
            self._lingering = [each for each in self._lingering if each.end.latest + LINGER_TIME > now]
        return due

    def since(self, time: float) -> dict[Ends, End]:
        return {ends: end for ends, end in (self._old | self._young).items() if end.latest >= time}

    def expire(self, now: float, *, is_member_away: bool) -> None:
        self.note_gap(now - RECENT_TIME)
        while self._stamps and self._stamps[0][0] < self._complete_since:
            self._stamps.popleft()
        if is_member_away:
            self._calm_since = now
        elif now > self._calm_since + GENERATION_TIME:
            self._old, self._young, self._calm_since = self._young, {}, now

    def note_stamp(self, ends: Iterable[Ends], stamp: float) -> None:
        """Note that the table may have entries with these ends, and with this stamp at most."""
        if stamp > self._complete_since:
            self._stamps.append((stamp, set(ends)))

    def note_gap(self, until: float) -> None:
        """Note that connections may have begun unnoticed."""
        self._complete_since = max(self._complete_since, until)

    def select_reused(self, ends: set[Ends], end: End) -> set[Ends]:
        """Return those that a later connection is known to have."""
        return set[Ends]().union(*(ends & some for stamp, some in self._stamps if stamp > end.earliest))

    def knows_stamps_after(self, end: End) -> bool:
        return end.earliest >= self._complete_since


def group_reports(ended: dict[Ends, End]) -> list[Report]:
    groups: dict[End, list[Ends]] = {}
    for ends, end in ended.items():
        groups.setdefault(end, []).append(ends)
    return [Report(groups[end], end, is_own=True) for end in sorted(groups)]
