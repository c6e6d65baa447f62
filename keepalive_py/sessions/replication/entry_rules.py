"""Decide how this node's conntrack table must change when a member sends its connections. Pure.

The *members* are the nodes that replicate their connections to each other. The reconciler calls `merge`, and
applies the resulting `Changes`. The goals are:

- While a connection is open, a node that forwards it has an entry, and that node's buddy (its replication
  peer) has a *copy*: an entry that no packet has used yet.
- When a connection has ended, no node has it as open.
- A client's address and port belong to the client's newest connection, on every node.

A `Record` is a connection as packed bytes. It contains two 5-tuples, each packed as a `FiveTuple`:

    record            protocol, client, virtual address, local address, real server, state of TCP
    client's 5-tuple  protocol, client -> virtual address
    server's 5-tuple  protocol, real server -> local address

The client's 5-tuple can recur on any node. So an ended connection is identified by the server's 5-tuple,
which only the node with that local address can use again.

A *timestamp* is the time at which a connection began. It tells successive uses of the same ports apart.
Connections and reports of their end both carry times, so the newer one wins in any order of messages. All
times are on this node's monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import (
    FiveTuple,
    Record,
    extract_client_tuples,
    extract_server_tuples,
)
from keepalive_py.net import Protocol
from keepalive_py.sessions.port_usage import closed_time

# Indexes into a Record. A FiveTuple begins with the protocol, too.
PROTOCOL_BYTE: Final = 0
STATE_BYTE: Final = -1  # the state of TCP, or 0 for UDP

ESTABLISHED: Final = TCP_STATES.index("ESTABLISHED")
TIME_WAIT: Final = TCP_STATES.index("TIME_WAIT")
OPEN_STATES: Final = frozenset((0, ESTABLISHED))  # 0: UDP
OPENING_STATES: Final = frozenset(map(TCP_STATES.index, ("SYN_SENT", "SYN_RECV")))
HALF_CLOSED_STATES: Final = frozenset(map(TCP_STATES.index, ("FIN_WAIT", "CLOSE_WAIT")))
CLOSED_STATES: Final = frozenset(map(TCP_STATES.index, ("LAST_ACK", "TIME_WAIT", "CLOSE")))
CLOSING_STATES: Final = HALF_CLOSED_STATES | CLOSED_STATES
ACK_TIME: Final = 3  # s within which data is acknowledged or sent again
UNKNOWN: Final = -math.inf  # a time, such as the timestamp of an entry without a label
CLOCK_ERROR: Final = 0.15  # s by which a timestamp can change on its way through the members
# Seconds by which a copy's timestamp can be late: it is the time at which an event was read.
TIMESTAMP_DELAY: Final = 0.8
TIMEOUT_RESOLUTION: Final = 1  # s: conntrack shows timeouts in whole seconds
END_STEPS_PER_SECOND: Final = 8  # the times of an EndTime are rounded up to these steps


class EndTime(NamedTuple):
    """The time at which some connections ended, as two bounds.

    The connections with a timestamp up to `earliest` have ended, and had no packet after `latest`. So an
    entry with a later timestamp is a new connection, and an entry with a later packet is still alive. With
    EndTime(10, 20), an entry that began at 9 has ended if its last packet was at 19, but not if it was at 21.
    """

    earliest: float
    latest: float

    @classmethod
    def after(cls, earliest: float, latest: float) -> EndTime:
        """Return an EndTime with a margin for the error of the clocks. The times are rounded up, so that many
        connections share a report: 10.0 is 10.15 with the margin, and 10.25 after rounding."""
        steps = END_STEPS_PER_SECOND
        return cls(
            math.ceil((earliest + CLOCK_ERROR) * steps) / steps,
            math.ceil((latest + CLOCK_ERROR) * steps) / steps,
        )

    @property
    def next_timestamp(self) -> float:
        """The new timestamp for a connection that turns out to be alive, so that this EndTime no longer
        covers it."""
        return self.earliest + 2 * CLOCK_ERROR


class Entry(NamedTuple):
    """What this node's conntrack table knows of a connection."""

    timestamp: float  # when the connection began
    is_copy: bool  # no packet has used the entry on this node
    last_packet: float = UNKNOWN  # up to a second early; infinite for a UDP flow in use
    has_ended: bool = False  # the entry saw a reset or the server's FIN
    is_attempt: bool = False  # it was never established, so its source may be forged
    expiry: float = math.inf  # up to a second early; infinite except for a UDP flow in use
    began_here: bool = False  # the timestamp is the time of the first packet

    @property
    def latest_timestamp(self) -> float:
        """The latest timestamp that a copy of this entry can have. A copy is timestamped at the end of the
        handshake, which takes seconds if packets are lost."""
        if self.began_here:
            return max(self.timestamp, self.last_packet) + TIMESTAMP_DELAY
        return self.timestamp + TIMESTAMP_DELAY

    def outlives(self, end: EndTime) -> bool:
        """Return whether the entry had a packet after the reported end."""
        return self.last_packet > end.latest


Entries = Mapping[Record, Entry]
TimedRecords = Mapping[Record, float]  # connections with their timestamps


@dataclass(frozen=True, slots=True)
class Timeouts:
    """The timeouts of conntrack entries, in seconds."""

    copy: int  # of a copy
    tcp: Mapping[int, int]  # after the last packet, by the state of TCP
    unacknowledged: int  # of an established connection whose data is not acknowledged yet

    def idle_time(self, record: Record, seconds_left: int) -> float:
        """Return the seconds since a TCP connection's last packet, rounded up, or infinity if unknown.

        Each packet restarts the entry's timeout, so this is the full timeout less `seconds_left`. Where two
        timeouts are possible, the shorter one that fits is assumed. With 900 s for ESTABLISHED and 300 s for
        unacknowledged data, 890 s left and 290 s left both give 10 s.
        """
        state = record[STATE_BYTE]
        full_timeout = self.tcp.get(state, 0)
        if state == ESTABLISHED and seconds_left <= self.unacknowledged < full_timeout:
            full_timeout = self.unacknowledged
        elif state == TIME_WAIT:
            # The entry has the host's timeout, or the `closed_time` that our rules give it.
            possible = [
                seconds for seconds in (full_timeout, closed_time(full_timeout)) if seconds_left <= seconds
            ]
            full_timeout = min(possible, default=full_timeout)
        return full_timeout - seconds_left if seconds_left <= full_timeout else math.inf


@dataclass(slots=True)
class Changes:
    """The result of `merge`: changes of the conntrack table, and corrections to send to the members."""

    delete: list[FiveTuple] = field(default_factory=list)  # must be applied first
    # The values of these three are the timestamps to write.
    create: dict[Record, float] = field(default_factory=dict)
    prolong: dict[Record, float] = field(default_factory=dict)  # copies that get their full timeout again
    restamp: dict[Record, float] = field(default_factory=dict)  # entries that only get a new timestamp
    # Offered connections whose 5-tuple another entry has, if the timestamps do not tell which one is stale.
    refused: list[Record] = field(default_factory=list)
    # For the members: offered connections that have ended, and entries that have taken the ports of others.
    ended: dict[FiveTuple, EndTime] = field(default_factory=dict)
    newer: dict[Record, float] = field(default_factory=dict)


def is_open(record: Record) -> bool:
    return record[STATE_BYTE] in OPEN_STATES


def buddy_of(own: str, members: Iterable[str]) -> str | None:
    """Return the member that keeps the copies of `own`: the next one in the order of addresses."""
    ordered = sorted(members, key=lambda text: ip_address(text).packed)
    later = [member for member in ordered if ip_address(member).packed > ip_address(own).packed]
    return next(iter(later or ordered), None)


def keeps_copies(protocol: int, *, is_buddy: bool) -> bool:
    """Return whether a member keeps copies of a node's connections of this protocol.

    The buddy keeps all. Every member keeps UDP, because the kernel gives an unknown datagram to any real
    server without asking the members.
    """
    return is_buddy or protocol == Protocol.UDP


def merge(offered: TimedRecords, entries: Entries, now: float, *, wants_copies: bool) -> Changes:
    """Return the changes that follow from the connections that a member has `offered`.

    `entries` are this node's entries that may have the same 5-tuples. `wants_copies` says whether this node
    should have copies of the connections. Without it the caller ignores `create`, so an entry that is
    replaced is only deleted. Each offered connection falls under one case:

    - This node has no established entry for it: `_resolve_conflict` compares it with the entries that have
      its 5-tuples, if any.
    - This node has its entry, and the member has it as closing: nothing changes.
    - It is open on both nodes: `_merge_open` prolongs, restamps or replaces the entry.
    - It is open on the member and closing here: the timestamps tell a new connection from a stale entry.
    """
    records_by_tuple = dict(zip(extract_client_tuples(entries), entries, strict=True))
    records_by_tuple.update(zip(extract_server_tuples(entries), entries, strict=True))
    changes = Changes()
    with_tuples = zip(offered, extract_client_tuples(offered), extract_server_tuples(offered), strict=True)
    for record, client_tuple, server_tuple in with_tuples:
        timestamp = offered[record]
        # The entries that have the connection's 5-tuple in either direction: at most two.
        conflicting: dict[Record, Entry] = {}
        for five_tuple in (client_tuple, server_tuple):
            if five_tuple in records_by_tuple:
                existing = records_by_tuple[five_tuple]
                conflicting[existing] = entries[existing]
        # The record here with the same addresses and ports. Its state of TCP may differ.
        same = next((other for other in conflicting if other[:STATE_BYTE] == record[:STATE_BYTE]), None)

        if same is None or entries[same].is_attempt:
            replaces = _resolve_conflict(record, timestamp, conflicting, now, changes)
        elif not is_open(record):
            continue
        elif is_open(same):
            replaces = _merge_open(record, timestamp, entries[same], changes, wants_copies=wants_copies)
        else:
            # It is open on the member and closing here: the ports were reused, or the member is behind.
            replaces = timestamp > entries[same].latest_timestamp
            if not replaces and entries[same].has_ended:  # tell the members of the end
                changes.ended[server_tuple] = _end_time_of(entries[same], timestamp, now)

        if replaces:
            changes.delete += extract_client_tuples(conflicting)
            changes.create[record] = timestamp
    return changes


def _resolve_conflict(
    record: Record, timestamp: float, conflicting: Entries, now: float, changes: Changes
) -> bool:
    """Return whether an offered connection replaces the entries of other connections with its 5-tuples.

    The first row that fits applies. A loss is noted in `changes` only if the offered connection is open.

    | case | the offered connection | a loss goes into |
    |---|---|---|
    | it has no timestamp | wins if it is open and the entries are finished | `refused` |
    | an established entry began clearly later | loses | `newer` |
    | it is closing, and an open entry has just had a packet | loses | |
    | otherwise | wins if it began after all entries | `refused` |
    """
    established = {other: entry for other, entry in conflicting.items() if not entry.is_attempt}
    # Of the entries that were never established, only handshakes count. Any other comes from a packet of the
    # offered connection that arrived before its copy.
    handshakes = {other: entry for other, entry in conflicting.items() if other[STATE_BYTE] in OPENING_STATES}
    competitors = established | handshakes

    if timestamp == UNKNOWN:  # there is no time to compare, so the states decide
        wins = is_open(record) and _are_finished(competitors, now)
    else:
        newer = {
            other: entry.timestamp
            for other, entry in established.items()
            if entry.timestamp > timestamp + CLOCK_ERROR
        }
        if newer:
            if is_open(record):
                changes.newer |= newer
            return False
        recently = now - TIMEOUT_RESOLUTION - TIMESTAMP_DELAY
        may_be_reopened = not is_open(record) and any(
            is_open(other) and entry.last_packet > recently for other, entry in established.items()
        )
        if may_be_reopened:
            return False  # a SYN may have reopened the entry, and its new timestamp is still to come
        wins = all(entry.timestamp < timestamp for entry in competitors.values())

    if not wins and is_open(record):
        changes.refused.append(record)
    return wins


def _are_finished(entries: Entries, now: float) -> bool:
    """Return whether all are closed, or half-closed and silent. After a FIN, the other side can go on sending
    for a long time."""
    for record, entry in entries.items():
        state = record[STATE_BYTE]
        is_finished = state in CLOSED_STATES or (
            state in HALF_CLOSED_STATES and entry.last_packet < now - ACK_TIME
        )
        if not is_finished:
            return False
    return True


def _merge_open(
    record: Record, timestamp: float, entry: Entry, changes: Changes, *, wants_copies: bool
) -> bool:
    """Handle an offered connection that is open here too, and return whether it replaces the entry.

    The copy of an earlier use of the ports is replaced, because it has other sequence offsets of the SYN
    proxy. The copy of a UDP flow stays, because a datagram does not wait for the new copy.
    """
    is_newer = timestamp > entry.timestamp + CLOCK_ERROR
    is_replaceable = entry.is_copy and (record[PROTOCOL_BYTE] != Protocol.UDP or entry.timestamp == UNKNOWN)
    # A node that is not meant to keep copies needs a wider margin before it replaces one.
    if wants_copies:
        is_later_use = is_newer
    else:
        is_later_use = entry.timestamp != UNKNOWN and timestamp > entry.timestamp + TIMESTAMP_DELAY
    if is_replaceable and is_later_use:
        return True
    if wants_copies and entry.is_copy:
        changes.prolong[record] = timestamp if is_newer else entry.timestamp
    elif is_newer:
        changes.restamp[record] = timestamp
    return False


def _end_time_of(closed: Entry, timestamp: float, now: float) -> EndTime:
    """Return the EndTime of a closed entry, for a member that still has the connection as open with
    `timestamp`."""
    if closed.last_packet == UNKNOWN:
        latest = now
    else:
        latest = min(closed.last_packet + TIMEOUT_RESOLUTION, now)
    began = max(closed.timestamp, timestamp)
    if began == UNKNOWN:
        began = latest - TIMEOUT_RESOLUTION
    end = EndTime.after(began, latest)
    # The margin of `EndTime.after` must not reach into the future, where it would cover new connections.
    return end._replace(earliest=min(end.earliest, now))
