"""Connections that end early are never copied, and the ends of others are remembered."""

from __future__ import annotations

from keepalive_py.kernel.codecs.conntrack_changes import FIVE_TUPLES, RECORDS, FiveTuple, Record
from keepalive_py.sessions.replication import journal as journals
from keepalive_py.sessions.replication.entry_rules import EndTime
from keepalive_py.sessions.replication.journal import GENERATION_TIME, EndReport, Journal
from keepalive_py.sessions.replication.pending import LINGER_TIME, PendingChanges


def entry(port: int) -> Record:
    return RECORDS[4].pack(6, bytes(4), port, bytes(4), 80, bytes(4), port, bytes(4), 80, 3)


def ends(port: int) -> FiveTuple:
    return FIVE_TUPLES[4].pack(6, bytes(4), 80, bytes(4), port)


def test_only_connections_that_last_are_copied() -> None:
    pending = PendingChanges(2.0)
    pending.update([entry(1), entry(2)], now=10.0)
    pending.update([entry(3)], now=11.0)
    assert pending.drop([ends(2), ends(5)]) == [ends(5)]

    assert pending.exclude_new([entry(1), entry(4)]) == [entry(4)]
    assert pending.take(11.9) == {}
    assert pending.take(12.0) == {entry(1): 10.0}
    assert pending.exclude_new([entry(1), entry(3)]) == [entry(1)]
    assert pending.take(13.0) == {entry(3): 11.0}
    assert pending.take(100.0) == {}


def test_a_member_that_asked_for_a_young_connection_learns_of_its_end() -> None:
    pending = PendingChanges(2.0)
    pending.update([entry(1), entry(2)], now=10.0)
    pending.share([ends(1)])
    assert pending.drop([ends(1), ends(2)]) == [ends(1)]


def test_copies_are_deleted_when_the_last_packets_have_arrived() -> None:
    journal, report = Journal(), EndReport([ends(1)], EndTime(9.8, 10.0))
    journal.add(report)
    assert journal.take(10.0 + LINGER_TIME / 2) == []
    assert journal.take(10.0 + LINGER_TIME) == [report]
    assert journal.take(100.0) == []


def test_an_end_is_remembered_until_all_members_have_been_back_for_a_while():
    journal = Journal()
    journal.note([ends(1)], EndTime(2, 2))
    journal.note([ends(1)], EndTime(1, 1))
    for step, is_member_away in enumerate((True, True, True, False, False)):
        assert journal.look_up([ends(1), ends(2)]) == {ends(1): EndTime(2, 2)}
        journal.expire(step * (GENERATION_TIME + 1), is_member_away=is_member_away)
    assert journal.look_up([ends(1)]) == {}


def test_only_the_latest_ends_are_remembered(monkeypatch):
    monkeypatch.setattr(journals, "GENERATION_SIZE", 10)
    journal = Journal()
    for port in range(100):
        journal.note([ends(port)], EndTime(port, port))
    assert set(journal.look_up(list(map(ends, range(100))))) == set(map(ends, range(80, 100)))


def test_a_late_end_needs_no_look_at_the_table_until_later_timestamps_are_forgotten(monkeypatch):
    """Otherwise a node that has fallen behind would get slower."""
    monkeypatch.setattr(journals, "GENERATION_SIZE", 1)
    journal, end = Journal(), EndTime(2, 2)
    for port in (1, 3, 4):
        journal.note_timestamp([ends(port)], port)
    journal.expire(1000, is_member_away=True)
    assert journal.knows_timestamps_after(end)
    assert journal.select_reused([ends(1), ends(3), ends(4)], end) == {ends(3), ends(4)}
    journal.note_timestamp([ends(5)], 5)
    assert not journal.knows_timestamps_after(end)
