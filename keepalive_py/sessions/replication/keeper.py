"""Bring the kernel's table in line with what the members know, as `holdings` decides.

The methods raise ValueError, KeyError or struct.error for a malformed message.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable
from itertools import chain
from typing import Final

from keepalive_py.kernel.codecs.conntrack_changes import (
    Ends,
    Record,
    extract_ends,
    extract_server_ends,
    select_destinations,
)
from keepalive_py.sessions.replication import holdings
from keepalive_py.sessions.replication.expiries import NOTICE_TIME, Expiries
from keepalive_py.sessions.replication.holdings import (
    CLOSED_STATES,
    UNKNOWN,
    End,
    Entries,
    Entry,
    Stamped,
    is_open,
)
from keepalive_py.sessions.replication.journal import Journal, Report
from keepalive_py.sessions.replication.messages import group_records, join_records
from keepalive_py.sessions.replication.pending import LINGER_TIME, PendingChanges
from keepalive_py.sessions.replication.table import ConnectionTable

SYN_RETRY_TIME: Final = 5.0  # s within which a client repeats its SYN


class Keeper:
    """Collects what the members have to be told: the `ended` connections that one of them holds, the `newer`
    ones that have taken the ports of others, and the server's ends of those whose copies are `missing`."""

    def __init__(
        self,
        table: ConnectionTable,
        journal: Journal,
        pending: PendingChanges,
        counters: Counter[str],
        local: Collection[bytes],
    ) -> None:
        self.table = table
        self.journal = journal
        self.ended: dict[Ends, End] = {}
        self.newer: dict[Record, float] = {}
        self.missing: list[Ends] = []
        self.expiries = Expiries()
        self._local = local
        self._pending = pending
        self._counters = counters
        self._vacated: deque[tuple[float, set[Record]]] = deque()  # deleted for a SYN at this time

    def set_local_addresses(self, local: Collection[bytes]) -> None:
        self._local = local

    # ------------------------------------------------------------ connections of members

    def add(self, size: int, offered: Stamped, *, is_needed: bool = False) -> tuple[int, list[Record]]:
        """Keep copies. Return how many were created, and the connections that this node still lacks.
        `is_needed`: a packet waits for them, which may be the last of its connection."""
        offered = self._exclude_ended(offered, self.table.now() - LINGER_TIME if is_needed else math.inf)
        if self._vacated and not is_needed:
            offered = self._exclude_vacated(offered)
        taken, refused = self._create(size, offered)
        created = len(offered) - len(taken) - len(refused)
        if taken:
            held = self.table.find(size, b"".join(extract_ends(taken)), attempts_too=True)
            strangers = [record for record in taken if record not in held]
            held |= self.table.find(size, b"".join(extract_server_ends(strangers)), attempts_too=True)
            changes = self._merge(size, {record: offered[record] for record in taken}, held, keeps=True)
            failed = list(chain(*self._create(size, changes.create)))
            created += len(changes.create) - len(failed)
            refused += changes.refused + failed
        self._counters["refused"] += len(refused)
        return created, refused

    def compare(self, size: int, offered: Stamped) -> None:
        """Take connections of which this node needs no copy."""
        offered = self._exclude_ended(offered, math.inf)
        if held := self.table.find(size, b"".join(extract_ends(offered)), attempts_too=True):
            self._merge(size, offered, held, keeps=False)

    def _exclude_ended(self, offered: Stamped, before: float) -> Stamped:
        all_ends = extract_server_ends(offered)
        self.journal.note_stamp(all_ends, max(offered.values(), default=UNKNOWN))
        if not (known := self.journal.look_up(all_ends)):
            return offered
        current = dict(offered)
        for ends, (record, stamp) in zip(all_ends, offered.items(), strict=True):
            if (end := known.get(ends)) and is_open(record) and UNKNOWN < stamp <= end.earliest:
                self.ended[ends] = end
                if end.latest < before:
                    del current[record]
        return current

    def _exclude_vacated(self, offered: Stamped) -> Stamped:
        """A member's stale entry must not take the port back before the client's next SYN."""
        self._expire_vacated()
        current = dict(offered)
        for at, records in self._vacated:
            for record in records.intersection(current):
                if current[record] <= at:
                    del current[record]
        return current

    def _expire_vacated(self) -> None:
        while self._vacated and self._vacated[0][0] < self.table.now() - SYN_RETRY_TIME:
            self._vacated.popleft()

    def _create(self, size: int, copies: Stamped) -> tuple[list[Record], list[Record]]:
        return self.table.create(size, b"".join(copies), list(copies.values()))

    def _merge(self, size: int, offered: Stamped, held: Entries, *, keeps: bool) -> holdings.Changes:
        changes = holdings.merge(offered, held, self.table.now(), keeps=keeps)
        self.table.delete(size, b"".join(changes.delete))
        self.table.prolong(size, b"".join(changes.prolong), list(changes.prolong.values()))
        self._restamp(changes.restamp)
        self.ended |= changes.ended
        self.newer |= changes.newer
        return changes

    # ------------------------------------------------------------ entries of this node

    def find(self, size: int, ends: bytes) -> Stamped:
        """Return the connections that a member asks for."""
        found = self.table.find(size, ends)
        self._pending.share(extract_server_ends(found))
        return {record: entry.stamp for record, entry in found.items()}

    def find_open(self, ends: Iterable[Ends]) -> Entries:
        return {record: entry for record, entry in self._look_up(ends).items() if is_open(record)}

    def select_current(self, held: Entries) -> Stamped:
        """Return the open entries that are neither held back nor known to have ended, for the members."""
        current = {record: held[record].stamp for record in self._pending.exclude_new(held)}
        all_ends = extract_server_ends(current)
        known = self.journal.look_up(all_ends)
        for ends, record in zip(all_ends, list(current), strict=True) if known else ():
            if (end := known.get(ends)) and UNKNOWN < current[record] <= end.earliest:
                if held[record].outlives(end):
                    current[record] = end.next_stamp
                    self._restamp({record: end.next_stamp})
                else:
                    del current[record]
                    self.ended[ends] = end
        return current

    def renew(self, size: int, ends: bytes) -> None:
        """Have those copied again that are used here. Copies would renew each other for ever."""
        found = self.table.find(size, ends)
        self.missing += extract_server_ends([record for record in found if not found[record].is_copy])

    def reopen(self, ends: Collection[Ends], at: float) -> None:
        """Take entries that a SYN has met: the kernel leaves them their old times. The rules drop the SYN if
        the local address is another node's, so that entry has to go."""
        guests = self._select_guests(ends)
        self.stamp(set(ends) - guests, at)
        held = self._look_up(guests)
        if idle := {record for record in held if held[record].last_packet <= at - LINGER_TIME}:
            self._delete(extract_server_ends(idle))
            self._expire_vacated()
            self._vacated.append((at, idle))

    def stamp(self, ends: Iterable[Ends], at: float) -> None:
        """Note that these connections have begun at this time."""
        self._restamp({record: at for record, entry in self.find_open(ends).items() if entry.stamp < at})

    def _restamp(self, stamped: Stamped) -> None:
        if stamped:
            self.journal.note_stamp(extract_server_ends(stamped), max(stamped.values()))
            self.table.restamp(stamped)

    # ------------------------------------------------------------ ends

    def retire_flows(self) -> Report | None:
        """Replace the entries of UDP that are about to expire by copies, and return the end of their flows.
        The copies last until a member that uses a flow has objected."""
        if not (due := self.expiries.take(self.table.now())):
            return None
        held, now = self._look_up(extract_ends(due)), self.table.now()
        idle = {each: held.pop(each).stamp for each in list(held) if held[each].expiry <= now + NOTICE_TIME}
        self.expiries.watch(held)
        if not idle:
            return None
        for size, records in group_records(idle):
            self.table.delete(size, b"".join(extract_ends(records)))
            self._create(size, {record: idle[record] for record in records})
        return Report(extract_server_ends(idle), End.after(max(now, *idle.values()), now + 1), is_own=True)

    def forget(self, report: Report) -> None:
        """Delete the entries that a report concerns. Reading an entry costs more than all other work for its
        copy, so that is left out where no later connection can have the ends."""
        doubted, end = report.ends, report.end
        if report.is_certain and report.is_own:  # the entries are closing, and expire
            doubted = self._select_guests(doubted)
        elif report.is_certain and self.journal.knows_stamps_after(end):
            ours = select_destinations(doubted, self._local) if self._local else ()
            ended, doubted = doubted, self.journal.select_reused(doubted, end).union(ours)
            self._delete(set(ended) - doubted if doubted else ended)
        held, guests, obsolete = self._look_up(doubted), self._select_guests(doubted), []
        for ends, (record, entry) in zip(extract_server_ends(held), held.items(), strict=True):
            # A closed entry keeps its ports from early reuse, and a client may send after the server's FIN.
            is_spared = record[-1] in CLOSED_STATES or (entry.has_ended and ends not in guests)
            if is_spared or entry.stamp > end.earliest:
                continue
            if not entry.outlives(end):
                obsolete.append(ends)
            elif is_open(record):
                self.missing.append(ends)
        self._delete(obsolete)

    def _select_guests(self, ends: Collection[Ends]) -> set[Ends]:
        """Return those with another node's local address."""
        return set(ends).difference(select_destinations(ends, self._local)) if self._local else set()

    def _look_up(self, ends: Iterable[Ends]) -> dict[Record, Entry]:
        held: dict[Record, Entry] = {}
        for size, body in join_records(ends):
            held |= self.table.find(size, body)
        return held

    def _delete(self, ends: Iterable[Ends]) -> None:
        for size, body in join_records(ends):
            self.table.delete(size, body)
