"""Bring the kernel's table in line with what other members report, as `holdings` decides.

The methods raise ValueError, KeyError or struct.error for a malformed message.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container
from itertools import chain

from keepalive_py.kernel.codecs.conntrack_changes import (
    RECORDS,
    Ends,
    Record,
    extract_ends,
    extract_server_ends,
    select_destinations,
)
from keepalive_py.net import Protocol
from keepalive_py.sessions.replication import holdings
from keepalive_py.sessions.replication.holdings import CLOSED_STATES
from keepalive_py.sessions.replication.messages import decode_ends, decode_records, join_records
from keepalive_py.sessions.replication.pending import QUIET_TIME, PendingChanges
from keepalive_py.sessions.replication.table import ConnectionTable


class Keeper:
    """`disputed` are the server's ends of connections that are used here although a member has reported
    their end or its loss. Their copies are gone, and have to be made again."""

    def __init__(
        self, table: ConnectionTable, pending: PendingChanges, counters: Counter[str], local: Container[bytes]
    ) -> None:
        self.table = table
        self._local = local
        self.disputed: list[Ends] = []
        self._pending = pending
        self._counters = counters

    def add(self, size: int, records: bytes, *, are_new: bool = False) -> tuple[int, list[Record]]:
        """Keep copies. Return how many were created, and the connections that this node still lacks."""
        taken, refused = self.table.create(size, records)
        if are_new and records and records[0] == Protocol.UDP:
            self._pending.revive(extract_server_ends(decode_records(size, records)))
        created = len(records) // RECORDS[size].size - len(taken) - len(refused)
        if taken:
            held = self.table.find(size, b"".join(extract_ends(taken)))
            strangers = [record for record in taken if record not in held]
            held |= self.table.find(size, b"".join(extract_server_ends(strangers)))
            changes = holdings.merge(taken, held, self.table.timeouts, are_new=are_new)
            self.table.delete(size, b"".join(changes.delete))
            self.table.prolong(size, b"".join(changes.prolong))
            failed = list(chain(*self.table.create(size, b"".join(changes.create))))
            created += len(changes.create) - len(failed)
            refused += changes.refused + failed
        self._counters["refused"] += len(refused)
        return created, refused

    def find(self, size: int, ends: bytes) -> list[Record]:
        """Return the connections that a member asks for."""
        found = list(self.table.find(size, ends))
        self._pending.share(extract_server_ends(found))
        return found

    def renew(self, size: int, ends: bytes) -> None:
        """Have those copied again that are used here. Copies would renew each other for ever."""
        used = holdings.split_by_use(self.table.find(size, ends), self.table.timeouts, math.inf)[1]
        self.disputed += extract_server_ends(used)

    def end(self, size: int, ends: bytes) -> None:
        """Take a member's report of ends, which is LINGER_TIME old. This node may have used them again: with
        its local addresses at any moment, with others in an entry that was left."""
        reported = set(decode_ends(size, ends))
        doubted = self._pending.just_begun(reported).union(select_destinations(reported, self._local))
        if doubted:
            self.forget_idle(size, b"".join(doubted), QUIET_TIME)
        self.forget(size, b"".join(reported - doubted) if doubted else ends)

    def forget(self, size: int, ends: bytes) -> None:
        """Delete the entries to which packets with these ends belong."""
        self.table.delete(size, ends)
        if self._pending.has_new:
            self._pending.drop(decode_ends(size, ends))

    def forget_idle(self, size: int, ends: bytes, age: float, spared: Container[int] = CLOSED_STATES) -> None:
        """Like `forget`, for those that had no packet in the last `age` seconds. Entries in the states
        `spared` stay: a closed one keeps the server's ends from being used too soon."""
        held = {
            record: left for record, left in self.table.find(size, ends).items() if record[-1] not in spared
        }
        ended, alive = holdings.split_by_use(held, self.table.timeouts, age)
        for _, body in join_records(extract_server_ends(ended)):
            self.forget(size, body)
        self.disputed += extract_server_ends(alive)
