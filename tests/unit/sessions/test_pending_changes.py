"""Connections that end early are never copied."""

from __future__ import annotations

from keepalive_py.kernel.codecs.conntrack_changes import ENDS_RECORDS, RECORDS, Ends, Record
from keepalive_py.sessions.replication.pending import LINGER_TIME, Events, MissedEnds, PendingChanges


def entry(port: int) -> Record:
    return RECORDS[4].pack(6, bytes(4), port, bytes(4), 80, bytes(4), port, bytes(4), 80, 3)


def ends(port: int) -> Ends:
    return ENDS_RECORDS[4].pack(6, bytes(4), 80, bytes(4), port)


NOTHING = Events([], [], [])


def test_only_connections_that_last_are_copied() -> None:
    pending = PendingChanges(2.0)
    pending.update(Events([entry(1), entry(2), entry(5)]), now=10.0)
    pending.update(Events([entry(3)]), now=11.0)
    pending.update(Events(closed=[ends(2)], abandoned=[ends(5)]), now=11.0)

    assert pending.exclude_new([entry(1), entry(4)]) == [entry(4)]
    assert pending.take(11.9) == NOTHING
    assert pending.take(12.0) == Events([entry(1)], [], [])
    assert pending.exclude_new([entry(1), entry(3)]) == [entry(1)]
    assert pending.take(13.0) == Events([entry(3)], [], [])
    assert pending.take(100.0) == NOTHING


def test_copies_are_deleted_when_the_last_packets_have_arrived() -> None:
    pending = PendingChanges(2.0)
    pending.update(Events(closed=[ends(1)], abandoned=[ends(2)]), now=10.0)
    assert pending.take(10.0 + LINGER_TIME / 2) == NOTHING
    assert pending.take(10.0 + LINGER_TIME) == Events([], [ends(1)], [ends(2)])


def test_a_member_that_asked_for_a_young_connection_learns_of_its_end() -> None:
    pending = PendingChanges(2.0)
    pending.update(Events([entry(1), entry(2)]), now=10.0)
    pending.share([ends(1)])
    pending.update(Events(closed=[ends(1), ends(2)]), now=10.1)
    assert pending.take(100.0) == Events([], [ends(1)], [])


def test_an_end_is_not_sent_when_its_ports_are_in_use_again() -> None:
    pending, missed = PendingChanges(0.0), MissedEnds()
    pending.update(Events(closed=[ends(1)]), now=10.0)
    pending.update(Events([entry(1)]), now=10.1)
    assert pending.take(100.0) == Events([entry(1)], [], [])
    missed.add([ends(1), ends(2)], 10.5)
    missed.discard([entry(1)])
    missed.add([ends(3)], 11.5)
    batches = missed.batches()
    assert next(batches) == (10.75, 4, ends(2))
    missed.discard([entry(3)])
    assert list(batches) == []
