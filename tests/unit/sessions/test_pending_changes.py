"""Connections that end early are never copied."""

from __future__ import annotations

from keepalive_py.kernel.codecs.conntrack_changes import ENDS_RECORDS, RECORDS, Ends, Record
from keepalive_py.sessions.replication.pending import LINGER_TIME, PendingChanges


def entry(port: int) -> Record:
    return RECORDS[4].pack(6, bytes(4), port, bytes(4), 80, bytes(4), port, bytes(4), 80, 3)


def ends(port: int) -> Ends:
    return ENDS_RECORDS[4].pack(6, bytes(4), port, bytes(4), 80)


def test_only_connections_that_last_are_copied() -> None:
    pending = PendingChanges(2.0)
    pending.update([entry(1), entry(2)], [], now=10.0)
    pending.update([entry(3)], [], now=11.0)
    pending.update([], [ends(2)], now=11.0)

    assert pending.exclude_new([entry(1), entry(4)]) == [entry(4)]
    assert pending.take(11.9) == ([], [])
    assert pending.take(12.0) == ([], [entry(1)])
    assert pending.exclude_new([entry(1), entry(3)]) == [entry(1)]
    assert pending.take(13.0) == ([], [entry(3)])
    assert pending.take(100.0) == ([], [])


def test_copies_are_deleted_when_the_last_packets_have_arrived() -> None:
    pending = PendingChanges(2.0)
    pending.update([], [ends(1)], now=10.0)
    assert pending.take(10.0 + LINGER_TIME / 2) == ([], [])
    assert pending.take(10.0 + LINGER_TIME) == ([ends(1)], [])


def test_the_client_uses_its_port_again() -> None:
    """The old copy leads to another real server, so it has to go first."""
    pending = PendingChanges(0.0)
    pending.update([], [ends(1)], now=10.0)
    pending.update([entry(1)], [], now=10.1)
    assert pending.take(10.1) == ([ends(1)], [entry(1)])
    assert pending.take(100.0) == ([], [])
