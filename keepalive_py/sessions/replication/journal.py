"""The record of connections that have ended, whether this node saw the end or a member reported it. Pure.

Connections are identified by their *ends*: the packed 5-tuple of the server's packets. An `End` is the time
at which they ended, and a *stamp* is the time at which a connection began. A *member* is another node of the
replication. The replicator adds reports, and the reconciler consults the journal before it creates or deletes
a conntrack entry.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterator
from itertools import repeat
from typing import Final, Generic, NamedTuple, TypeVar

from keepalive_py.kernel.codecs.conntrack_changes import Ends
from keepalive_py.sessions.replication.entry_rules import End
from keepalive_py.sessions.replication.pending import LINGER_TIME

GENERATION_SIZE: Final = 100_000  # connections, 12 MB
# Seconds for which all members must be connected before a generation is dropped. In that time they have
# compared their tables.
GENERATION_TIME: Final = 60.0

T = TypeVar("T", float, End)


class Report(NamedTuple):
    """The news that some connections have ended at the same time."""

    ends: Collection[Ends]
    end: End
    # The server has closed them. Otherwise they may be alive: anybody can send a reset, and a flow can move.
    is_certain: bool = False
    is_own: bool = False  # this node saw the end, and has to tell the members


class _Fetch(NamedTuple):
    """Entries that were fetched from a member together."""

    at: float
    ends: Collection[Ends]


class Latest(Generic[T]):
    """A map from each recently seen 5-tuple to the latest time that was noted for it.

    To bound its memory, it has a `young` and an `old` generation, and `rotate` drops the old one. `forgotten`
    is the latest time among all dropped items, so the map is complete for later times. `never` is a value
    below all real times.
    """

    def __init__(self, never: T) -> None:
        self.young: dict[Ends, T] = {}
        self.old: dict[Ends, T] = {}
        self.forgotten: T = never
        self._latest: T = never
        self._latest_old: T = never

    def note(self, ends: Collection[Ends], time: T) -> None:
        """Note a time for these 5-tuples, except where a later time is known."""
        if len(self.young) >= GENERATION_SIZE:
            self.rotate()
        # Times mostly arrive in order. Only a time that is out of order needs the lookup.
        known = self.look_up(ends) if time < self._latest else {}
        self._latest = max(self._latest, time)
        self.young.update(zip(ends, repeat(time)))
        self.young.update({key: later for key, later in known.items() if later > time})

    def look_up(self, ends: Collection[Ends]) -> dict[Ends, T]:
        """Return the time of each of these 5-tuples that has one."""
        times = {}
        for generation in (self.old, self.young):
            for key in generation.keys() & ends:
                times[key] = generation[key]
        return times

    def select_later(self, ends: Collection[Ends], time: T) -> set[Ends]:
        """Return the 5-tuples for which a time after `time` was noted."""
        later = {key for key in ends if self.young.get(key, time) > time}
        if self._latest_old > time:
            later |= {key for key in ends if self.old.get(key, time) > time}
        return later

    def rotate(self) -> None:
        self.old = self.young
        self.young = {}
        self.forgotten = self._latest_old
        self._latest_old = self._latest


class Journal:
    """The recent ends and beginnings of connections, and the reports that are waiting to be applied.

    It has three tasks:

    - It remembers ended connections (`note`, `look_up`), so that a late copy cannot bring a connection back.
    - It delays each report by LINGER_TIME (`add`, `take`), because the last packets still need their entry.
    - It remembers when connections began (`note_stamp`, `select_reused`), so that the reconciler can tell
      without reading conntrack whether a later connection has reused a 5-tuple.

    The worker keeps the same journal when the settings change.
    """

    def __init__(self) -> None:
        self._ends = Latest(End(-math.inf, -math.inf))
        self._stamps = Latest(-math.inf)
        self._calm_since = -math.inf  # the last rotation, or the last time that a member was away
        self._gap_until = -math.inf  # connections may have begun unnoticed until then
        self._lingering: list[Report] = []
        self._fetched: deque[_Fetch] = deque()

    def note(self, ends: Collection[Ends], end: End) -> None:
        self._ends.note(ends, end)

    def look_up(self, ends: Collection[Ends]) -> dict[Ends, End]:
        """Return the latest End of each of these 5-tuples that has one."""
        return self._ends.look_up(ends)

    def add(self, report: Report) -> None:
        """Note a report, and queue it until `take` returns it."""
        self.note(report.ends, report.end)
        self._lingering.append(report)

    def note_fetch(self, ends: Collection[Ends], now: float) -> None:
        """Note that these entries were fetched from a member after their packets were dropped. They must not
        be deleted before the retransmits have passed."""
        self._fetched.append(_Fetch(now, ends))

    def take(self, now: float) -> list[Report]:
        """Remove and return the queued reports whose connections ended at least LINGER_TIME ago."""
        due = [report for report in self._lingering if report.end.latest + LINGER_TIME <= now]
        if due:
            self._lingering = [report for report in self._lingering if report.end.latest + LINGER_TIME > now]
        while self._fetched and self._fetched[0].at + LINGER_TIME <= now:
            self._fetched.popleft()
        if due and self._fetched:
            return list(self._postpone_fetched(due))
        return due

    def _postpone_fetched(self, due: list[Report]) -> Iterator[Report]:
        """Yield the reports without the recently fetched connections, which go back into the queue."""
        fetched: set[Ends] = set()
        for fetch in self._fetched:
            fetched.update(fetch.ends)
        for report in due:
            waiting = [ends for ends in report.ends if ends in fetched]
            if waiting:
                self._lingering.append(report._replace(ends=waiting))
            others = [ends for ends in report.ends if ends not in fetched]
            if others:
                yield report._replace(ends=others)

    def recent(self) -> list[Report]:
        """Return this node's own reports that are still queued."""
        return [report for report in self._lingering if report.is_own]

    def since(self, time: float) -> dict[Ends, End]:
        """Return the connections that have ended at or after `time`."""
        return {ends: end for ends, end in (self._ends.old | self._ends.young).items() if end.latest >= time}

    def expire(self, now: float, *, is_member_away: bool) -> None:
        """Drop the old generation once all members have been connected for GENERATION_TIME."""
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
        """Note that up to this time, connections may have begun without a call of `note_stamp`."""
        self._gap_until = until

    def select_reused(self, ends: Collection[Ends], end: End) -> set[Ends]:
        """Return the 5-tuples that a connection is known to have reused after `end`."""
        return self._stamps.select_later(ends, end.earliest)

    def knows_stamps_after(self, end: End) -> bool:
        """Return whether the journal knows all connections that began after `end`."""
        return end.earliest >= max(self._gap_until, self._stamps.forgotten)


def group_reports(ended: dict[Ends, End]) -> list[Report]:
    """Return one report of this node for each distinct End, the earliest first."""
    groups: dict[End, list[Ends]] = {}
    for ends, end in ended.items():
        groups.setdefault(end, []).append(ends)
    return [Report(groups[end], end, is_own=True) for end in sorted(groups)]
