"""Interpret the entries that `table` reads from conntrack: which are copies, and when did each begin?

A `Row` has the kernel's values for one connection. An `Entry` has what replication concludes from them. The
kernel does not say when an entry had its last packet, but each packet restarts its timeout. For example, an
entry with a timeout of 900 s and 880 s left had its last packet 20 s ago.

A *copy* is an entry for another node's connection that no packet has used here. `table` writes its expiry and
its timestamp into its conntrack label. An entry is a copy in either of these cases:

- It still expires when its label says. Any packet would have restarted the timeout.
- It is established, has seen no ACK, and has no more time left than a copy gets. This finds copies
  without a label.

The *timestamp* is the time at which a connection began. For an entry in use, it is the first that exists of:

1. the timestamp in the label;
2. the kernel's start time, which connections lack that began before replication;
3. for TCP, the time of the last packet.

The start time and the values of the label are 0 in a row that lacks them. In an entry, a missing time is
UNKNOWN, which is minus infinity.
"""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Callable, Iterable
from typing import Final

from keepalive_py.kernel.codecs.conntrack import ACK_SEEN, CLOSE_INIT
from keepalive_py.kernel.codecs.conntrack_changes import Record
from keepalive_py.kernel.codecs.conntrack_entries import Row
from keepalive_py.sessions.replication.entry_rules import (
    CLOSED_STATES,
    ESTABLISHED,
    PROTOCOL_BYTE,
    STATE_BYTE,
    TIMEOUT_RESOLUTION,
    UNKNOWN,
    Entry,
    Timeouts,
)

EXPIRY_ERROR: Final = 2  # s: both the time that is left and the label are rounded


def entries_from_rows(
    rows: Iterable[Row], timeouts: Timeouts, asked_at: float, clock: Callable[[], float]
) -> dict[Record, Entry]:
    """Return the entry of each connection, with its times on `clock`.

    `asked_at` must not be later than the kernel's reading of the rows, or a connection's last packet would
    seem to follow its end.
    """
    entries = {}
    clock_offset = clock() - time.time()  # converts the time of day to `clock`
    # The kernel has measured `seconds_left` between these two times.
    earliest = asked_at - EXPIRY_ERROR
    latest = clock() + EXPIRY_ERROR
    for (
        record,
        seconds_left,
        client_flags,
        server_flags,
        start_ns,
        label_expiry,
        label_timestamp,
        is_session,  # the entry is ASSURED, and its destination is translated
    ) in rows:
        state = record[STATE_BYTE]
        is_tcp = record[PROTOCOL_BYTE] == socket.IPPROTO_TCP
        timestamp = label_timestamp or UNKNOWN
        # CLOSE_INIT marks the side that sent the first FIN. A FIN of the client alone is no end, because the
        # server may still be answering.
        has_ended = state in CLOSED_STATES or (state != ESTABLISHED and bool(server_flags & CLOSE_INIT))

        expires_as_labelled = label_expiry != 0 and earliest < label_expiry - seconds_left < latest
        is_unused = is_session and state == ESTABLISHED and not (client_flags | server_flags) & ACK_SEEN
        is_copy = expires_as_labelled or (is_unused and seconds_left <= timeouts.copy)
        if is_copy:
            entries[record] = Entry(timestamp, is_copy, UNKNOWN, has_ended)
            continue

        # A UDP flow in use gets infinity, so that it outlives any end that another node reports.
        last_packet = asked_at - timeouts.idle_time(record, seconds_left) if is_tcp else math.inf
        # A start in the future means that the time of day was set back.
        began_here = start_ns > 0 and not label_timestamp and clock_offset + start_ns / 1e9 < latest
        if began_here:
            timestamp = clock_offset + start_ns / 1e9
        elif timestamp == UNKNOWN and is_tcp:
            # Any time in the connection's life will do: it is later than the previous use of its ports.
            timestamp = last_packet - TIMEOUT_RESOLUTION
        # Only the expiry of UDP is tracked. An entry that is offloaded to a flowtable shows no timeout.
        expires_at = math.inf if is_tcp or not seconds_left else asked_at + seconds_left
        is_attempt = not is_session  # never established, so its source may be forged
        entries[record] = Entry(
            timestamp, is_copy, last_packet, has_ended, is_attempt, expires_at, began_here
        )
    return entries
