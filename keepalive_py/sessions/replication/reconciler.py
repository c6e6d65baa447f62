"""Apply what the members send to this node's conntrack table, as `entry_rules` decides.

The server calls it for the members' messages, and the replicator for the kernel's events. Terms:

- A *member* is another node of the replication, and a *copy* is an entry for a member's connection that no
  packet has used here.
- *Ends* are a packed 5-tuple, and `size` is the bytes of an address.
- A *stamp* is the time at which a connection began. An `End` has the times at which connections ended: it
  covers those with a stamp up to `earliest`.
- `offered` are a member's connections with their stamps, and `held` are entries of this node's table.
- A *foreign* entry has another node's local address.

The methods raise ValueError, KeyError or struct.error for a malformed message.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.conntrack_changes import (
    Ends,
    Record,
    extract_ends,
    extract_server_ends,
    select_destinations,
)
from keepalive_py.sessions.replication import entry_rules
from keepalive_py.sessions.replication.entry_rules import (
    CLOSED_STATES,
    STATE_BYTE,
    UNKNOWN,
    End,
    Entries,
    Entry,
    Stamped,
    is_open,
)
from keepalive_py.sessions.replication.expiries import NOTICE_TIME, Expiries
from keepalive_py.sessions.replication.journal import Journal, Report
from keepalive_py.sessions.replication.messages import group_records, join_records
from keepalive_py.sessions.replication.pending import LINGER_TIME, PendingChanges
from keepalive_py.sessions.replication.table import ConnectionTable

SYN_RETRY_TIME: Final = 5.0  # s within which a client repeats its SYN


class _Vacated(NamedTuple):
    """Foreign entries that were deleted to make room for their clients' SYNs."""

    syn_at: float
    records: set[Record]


class Reconciler:
    """Creates, prolongs and deletes conntrack entries, and collects the corrections that the replicator has
    to send to the members."""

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
        # The corrections. The replicator sends and empties them.
        self.ended: dict[Ends, End] = {}  # connections that have ended, but that a member still has
        self.newer: dict[Record, float] = {}  # connections that have taken the ports of a member's entries
        self.missing: list[Ends] = []  # the server's ends of connections that must be copied again
        self.expiries = Expiries()
        self._local = local
        self._pending = pending
        self._counters = counters
        self._vacated: deque[_Vacated] = deque()

    def set_local_addresses(self, local: Collection[bytes]) -> None:
        self._local = local

    # ------------------------------------------------------------ connections of members

    def add(self, size: int, offered: Stamped, *, is_needed: bool = False) -> tuple[int, list[Record]]:
        """Create copies of a member's connections. Return how many were created, and the refused ones.

        `is_needed` means that a packet waits for them. That packet may be the last of its connection, so
        connections that have only just ended are created too.
        """
        ended_before = self.table.now() - LINGER_TIME if is_needed else math.inf
        offered = self._exclude_ended(offered, ended_before)
        if self._vacated and not is_needed:
            offered = self._exclude_vacated(offered)
        taken, refused = self._create(size, offered)
        created = len(offered) - len(taken) - len(refused)
        if taken:
            held = self._find_conflicting(size, taken)
            changes = self._merge(size, {record: offered[record] for record in taken}, held, keeps=True)
            still_taken, refused_now = self._create(size, changes.create)
            failed = still_taken + refused_now
            created += len(changes.create) - len(failed)
            refused += changes.refused + failed
        self._counters["refused"] += len(refused)
        return created, refused

    def _find_conflicting(self, size: int, taken: list[Record]) -> Entries:
        """Return the entries with these connections' 5-tuples, on the client's side or else the server's."""
        held = self.table.find(size, b"".join(extract_ends(taken)), attempts_too=True)
        not_held = [record for record in taken if record not in held]
        held |= self.table.find(size, b"".join(extract_server_ends(not_held)), attempts_too=True)
        return held

    def compare(self, size: int, offered: Stamped) -> None:
        """Compare a member's connections with this node's entries, without creating copies."""
        offered = self._exclude_ended(offered, math.inf)
        held = self.table.find(size, b"".join(extract_ends(offered)), attempts_too=True)
        if held:
            self._merge(size, offered, held, keeps=False)

    def _exclude_ended(self, offered: Stamped, before: float) -> Stamped:
        """Return `offered` without the connections that the journal knows to have ended `before` that time.

        Every offered connection that has ended, also a later one, goes into `self.ended`, so that the members
        are told. The offered stamps are noted in the journal.
        """
        all_ends = extract_server_ends(offered)
        self.journal.note_stamp(all_ends, max(offered.values(), default=UNKNOWN))
        known_ends = self.journal.look_up(all_ends)
        if not known_ends:
            return offered
        current = dict(offered)
        for ends, (record, stamp) in zip(all_ends, offered.items(), strict=True):
            end = known_ends.get(ends)
            if end and is_open(record) and UNKNOWN < stamp <= end.earliest:
                self.ended[ends] = end
                if end.latest < before:
                    del current[record]
        return current

    def _exclude_vacated(self, offered: Stamped) -> Stamped:
        """Leave out the entries that `reopen` has just deleted. A member's stale entry must not take the port
        back before the client's next SYN."""
        self._expire_vacated()
        current = dict(offered)
        for syn_at, records in self._vacated:
            for record in records.intersection(current):
                if current[record] <= syn_at:
                    del current[record]
        return current

    def _expire_vacated(self) -> None:
        while self._vacated and self._vacated[0].syn_at < self.table.now() - SYN_RETRY_TIME:
            self._vacated.popleft()

    def _create(self, size: int, copies: Stamped) -> tuple[list[Record], list[Record]]:
        return self.table.create(size, b"".join(copies), list(copies.values()))

    def _merge(self, size: int, offered: Stamped, held: Entries, *, keeps: bool) -> entry_rules.Changes:
        """Apply the result of `entry_rules.merge`, except for `create`, which is left to the caller."""
        changes = entry_rules.merge(offered, held, self.table.now(), keeps=keeps)
        self.table.delete(size, b"".join(changes.delete))
        self.table.prolong(size, b"".join(changes.prolong), list(changes.prolong.values()))
        self._restamp(changes.restamp)
        self.ended |= changes.ended
        self.newer |= changes.newer
        return changes

    # ------------------------------------------------------------ entries of this node

    def find(self, size: int, ends: bytes) -> Stamped:
        """Return the connections that a member asks for."""
        entries = self.table.find(size, ends)
        self._pending.share(extract_server_ends(entries))
        return {record: entry.stamp for record, entry in entries.items()}

    def find_open(self, ends: Iterable[Ends]) -> Entries:
        return {record: entry for record, entry in self._look_up(ends).items() if is_open(record)}

    def select_current(self, held: Entries) -> Stamped:
        """Return the entries to send to the members: those that are old enough and not known to have ended.

        An entry that had a packet after its reported end is alive, and gets a new stamp.
        """
        current = {record: held[record].stamp for record in self._pending.exclude_new(held)}
        all_ends = extract_server_ends(current)
        known_ends = self.journal.look_up(all_ends)
        if not known_ends:
            return current
        for ends, record in zip(all_ends, list(current), strict=True):
            end = known_ends.get(ends)
            if end and UNKNOWN < current[record] <= end.earliest:
                if held[record].outlives(end):
                    current[record] = end.next_stamp
                    self._restamp({record: end.next_stamp})
                else:
                    del current[record]
                    self.ended[ends] = end
        return current

    def renew(self, size: int, ends: bytes) -> None:
        """Queue the connections that a member has lost for copying, if they are in use here.

        Mere copies are not sent, because the nodes would renew each other's copies for ever.
        """
        entries = self.table.find(size, ends)
        self.missing += extract_server_ends([record for record in entries if not entries[record].is_copy])

    def reopen(self, ends: Collection[Ends], at: float) -> None:
        """Handle established entries that a new SYN has hit at the time `at`.

        The kernel leaves such an entry its old start time, so it gets a new stamp. If the entry is foreign,
        our rules have dropped the SYN, and the entry has to be deleted once it is idle.
        """
        foreign = self._select_foreign(ends)
        self.stamp(set(ends) - foreign, at)
        held = self._look_up(foreign)
        idle = {record for record in held if held[record].last_packet <= at - LINGER_TIME}
        if idle:
            self._delete(extract_server_ends(idle))
            self._expire_vacated()
            self._vacated.append(_Vacated(at, idle))

    def stamp(self, ends: Iterable[Ends], at: float) -> None:
        """Note that these connections have begun at this time."""
        self._restamp({record: at for record, entry in self.find_open(ends).items() if entry.stamp < at})

    def _restamp(self, stamped: Stamped) -> None:
        if stamped:
            self.journal.note_stamp(extract_server_ends(stamped), max(stamped.values()))
            self.table.restamp(stamped)

    # ------------------------------------------------------------ connections that have ended

    def retire_flows(self) -> Report | None:
        """Replace the UDP entries that are about to expire by copies, and return a report of their end.

        The copies last long enough for a member that still uses a flow to correct the report.
        """
        due = self.expiries.take(self.table.now())
        if not due:
            return None
        held = self._look_up(extract_ends(due))
        now = self.table.now()
        idle = {}
        for record in list(held):
            if held[record].expiry <= now + NOTICE_TIME:
                idle[record] = held.pop(record).stamp
        self.expiries.watch(held)  # a datagram has postponed the expiry of the others
        if not idle:
            return None
        for size, records in group_records(idle):
            self.table.delete(size, b"".join(extract_ends(records)))
            self._create(size, {record: idle[record] for record in records})
        end = End.after(earliest=max(now, *idle.values()), latest=now + 1)
        return Report(extract_server_ends(idle), end, is_own=True)

    def forget(self, report: Report) -> None:
        """Delete the entries of the connections that a report declares ended.

        Reading an entry costs more than all other work for its copy. So an entry is deleted unread where no
        later connection can have its 5-tuple. The others, `to_check`, are read first:

        - If this node saw the server close the connections, only the foreign entries are checked.
        - If a member saw that, and the journal knows all connections that began since, only the reused
          5-tuples and those with our local addresses are checked. The rest is deleted unread.
        - Otherwise all entries are checked.
        """
        end = report.end
        to_check = report.ends
        if report.is_certain and report.is_own:
            # The entries with our local addresses are closing, and expire by themselves.
            to_check = self._select_foreign(report.ends)
        elif report.is_certain and self.journal.knows_stamps_after(end):
            ours = select_destinations(report.ends, self._local) if self._local else ()
            to_check = self.journal.select_reused(report.ends, end).union(ours)
            self._delete(set(report.ends) - to_check if to_check else report.ends)
        self._delete_if_ended(to_check, end)

    def _delete_if_ended(self, to_check: Collection[Ends], end: End) -> None:
        """Read these entries, and delete those that neither began nor had a packet after `end`."""
        held = self._look_up(to_check)
        foreign = self._select_foreign(to_check)
        obsolete = []
        for ends, (record, entry) in zip(extract_server_ends(held), held.items(), strict=True):
            # Two kinds of entries stay: a closed one, because it keeps its ports from early reuse, and a
            # half-closed one of this node, because a client may go on sending after the server's FIN.
            is_spared = record[STATE_BYTE] in CLOSED_STATES or (entry.has_ended and ends not in foreign)
            if is_spared or entry.stamp > end.earliest:
                continue
            if not entry.outlives(end):
                obsolete.append(ends)
            elif is_open(record):  # the report is wrong, and the members have deleted their copies
                self.missing.append(ends)
        self._delete(obsolete)

    def _select_foreign(self, ends: Collection[Ends]) -> set[Ends]:
        """Return those of the server's ends that have another node's local address."""
        return set(ends).difference(select_destinations(ends, self._local)) if self._local else set()

    def _look_up(self, ends: Iterable[Ends]) -> dict[Record, Entry]:
        held: dict[Record, Entry] = {}
        for size, body in join_records(ends):
            held |= self.table.find(size, body)
        return held

    def _delete(self, ends: Iterable[Ends]) -> None:
        for size, body in join_records(ends):
            self.table.delete(size, body)
