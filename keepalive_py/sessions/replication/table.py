"""The kernel's connection tracking table, for session replication: events, copies and unknown packets."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import os
import socket
import struct
from collections.abc import AsyncIterator, Container, Iterator, Sequence
from functools import partial
from typing import Final

from keepalive_py.kernel.codecs import conntrack, conntrack_offsets, nflog
from keepalive_py.kernel.codecs import conntrack_changes as changes
from keepalive_py.kernel.codecs.columns import split
from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import (
    ENDS_RECORDS,
    RECORDS,
    Ends,
    Record,
    extract_ends,
    extract_server_ends,
    select_destinations,
)
from keepalive_py.kernel.codecs.conntrack_events import DELETED, build_filter, decode_events
from keepalive_py.kernel.codecs.netlink import NETFILTER, NLMSG_ERROR, Message, outcome
from keepalive_py.kernel.codecs.nftables import LENGTH
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel.raw_tcp import attach
from keepalive_py.net import Protocol
from keepalive_py.problem import Problem
from keepalive_py.sessions import kernel as sessions
from keepalive_py.sessions.replication import rules
from keepalive_py.sessions.replication.holdings import (
    CLOSED_STATES,
    CLOSING_STATES,
    ESTABLISHED,
    OPEN_STATES,
    Timeouts,
)
from keepalive_py.sessions.replication.pending import Events
from keepalive_py.system.atomic_write import read_setting
from keepalive_py.system.conditions import Condition

UPDATE_GROUP, DESTROY_GROUP = 1 << 1, 1 << 2  # NFNLGRP_CONNTRACK_UPDATE and _DESTROY as a mask
EVENT_QUEUE_BYTES: Final = 64 << 20  # about a second of 50,000 new connections
# The kernel doubles the size of a queue, and counts more than 512 bytes for each event.
MAX_QUEUED_EVENTS: Final = 2 * EVENT_QUEUE_BYTES // 512
EVENT_BATCH_SIZE, LOG_BATCH_SIZE = 1000, 50  # datagrams that take about 3 ms
ENTRY_BATCH_SIZE: Final = 500  # entries of the table that take as long
MAX_REQUESTS: Final = 500  # at once; their answers must fit into the receive queue
MAX_EXPECTED: Final = 100_000  # offsets whose connections have not come
REFUSAL_TIME: Final = 10.0  # s; a member offers a refused copy again much sooner
LOG_THRESHOLD: Final = 100  # packets in one datagram
UNKNOWN_DELAY, ENDED_DELAY = 1, 10  # hundredths of a second until fewer are sent


class ConnectionTable:
    """The table of this network namespace. 1,000 connections take some 10 ms."""

    def __init__(self) -> None:
        """Subscribe to the events. Raises OSError."""
        self.timeouts = _read_timeouts()
        self._offsets: dict[Ends, bytes] = {}
        self._refusals = Condition()
        self._socket = NetlinkSocket(NETLINK_NETFILTER)
        self._events = NetlinkSocket(
            NETLINK_NETFILTER, groups=UPDATE_GROUP | DESTROY_GROUP, queue=EVENT_QUEUE_BYTES
        )
        with socket.fromfd(self._events.fileno(), socket.AF_NETLINK, socket.SOCK_RAW) as events:
            attach(events, build_filter(self._socket.port))
        self.packets = _open_log(rules.UNKNOWN_GROUP, UNKNOWN_DELAY)
        self.resets = _open_log(rules.UNKNOWN_RESET_GROUP, UNKNOWN_DELAY)
        self._ended = _open_log(rules.ENDED_GROUP, ENDED_DELAY)
        self._reset = _open_log(rules.RESET_GROUP, ENDED_DELAY)
        self._syns = _open_log(rules.SYN_GROUP, ENDED_DELAY)

    def close(self) -> None:
        logs = (self.packets, self.resets, self._ended, self._reset, self._syns)
        for each in (self._socket, self._events, *logs):
            each.close()

    def end_reports(self) -> None:
        """Have the kernel deliver the packets that it holds back for ENDED_DELAY, and report no more."""
        self._ended.send(nflog.unbind(rules.ENDED_GROUP))
        self._reset.send(nflog.unbind(rules.RESET_GROUP))
        self._syns.send(nflog.unbind(rules.SYN_GROUP))

    async def read_events(self, virtual: Container[bytes]) -> tuple[Events, bool]:
        """Return what happened to the connections to these addresses, and whether events were lost. Other
        tasks run in between."""
        opened: list[Record] = []
        closed: list[Ends] = []
        abandoned: list[Ends] = []
        lost: list[Ends] = []
        deleted: list[Ends] = []
        expired: list[Ends] = []
        by_state = {0: abandoned, ESTABLISHED: lost, DELETED: deleted}  # of an entry that is gone
        queues = (self._ended, self._reset, self._events)
        overflows = sum(each.overflows for each in queues)
        # These are read first, so the event of their begin is in the queue already.
        async for datagrams in _read_queue(self._ended, LOG_BATCH_SIZE):
            closed += nflog.decode_ends(datagrams)
        async for datagrams in _read_queue(self._reset, LOG_BATCH_SIZE):
            abandoned += nflog.decode_ends(datagrams, reverse=True)
        async for datagrams in _read_queue(self._events, EVENT_BATCH_SIZE):
            for is_end, state, records in decode_events(datagrams):
                if not is_end and state in OPEN_STATES:
                    opened += select_destinations(records, virtual)
                elif is_end:
                    ends = extract_server_ends(select_destinations(records, virtual))
                    if records[0][0] != Protocol.UDP:
                        by_state.get(state, expired).extend(ends)
                    else:  # a flow also expires on a node from which it has moved away
                        abandoned += ends
                        lost += () if state == DELETED else ends
        if expired:  # a SYN removes the closed entry of its ports
            abandoned += set(expired).difference(extract_server_ends(opened))
        has_overflowed = sum(each.overflows for each in queues) > overflows
        return Events(opened, closed, abandoned, lost, deleted), has_overflowed

    def read_packets(self) -> set[Ends]:
        """Return the ends of packets that belong to no known connection."""
        return set(nflog.decode_ends(self.packets.read_batch(LOG_BATCH_SIZE)))

    def read_reopened(self) -> list[Ends]:
        """Return the server's ends of established entries that a SYN has passed."""
        return nflog.decode_ends(self._syns.read_batch(LOG_BATCH_SIZE), reverse=True)

    def read_resets(self) -> dict[Ends, int]:
        """Return the sequence numbers of resets that conntrack has not accepted."""
        return nflog.decode_sequences(self.resets.read_batch(LOG_BATCH_SIZE))

    def read_doubted_resets(self) -> Iterator[tuple[Ends, float]]:
        """Yield the server's ends of established entries whose last packet was a client's RST, with its age.
        That shows only until they are prolonged. Raises KernelError, OSError."""
        with contextlib.closing(NamedTable(rules.NAME)) as kernel:
            for family, name in rules.RESETS.items():
                size = LENGTH[family]
                key, layout = struct.Struct(f"!{size}sH2x{size}sH2x"), ENDS_RECORDS[size]
                ages = {
                    layout.pack(Protocol.TCP, *key.unpack(each)): rules.RESET_TIME - left / 1000
                    for each, left in kernel.expirations(name)
                }
                found = self.find(size, b"".join(ages))
                for ends, (record, left) in zip(extract_server_ends(found), found.items(), strict=True):
                    if ends in ages and self.timeouts.has_doubted_reset(record, left, ages[ends]):
                        yield ends, ages[ends]

    async def read_all(self) -> AsyncIterator[tuple[list[Record], list[Record]]]:
        """Yield the established connections in batches: those that are used here, and copies. Other tasks run
        in between. Raises KernelError."""
        self.timeouts = _read_timeouts()
        used: list[Record] = []
        copies: list[Record] = []
        for number, view in enumerate(sessions.entries(), 1):
            record, timeout = _decode(view, OPEN_STATES)
            if record:
                is_sending = timeout <= self.timeouts.unacknowledged and conntrack.has_seen_packets(view)
                (used if is_sending or self.timeouts.is_used(record, timeout) else copies).append(record)
            if not number % ENTRY_BATCH_SIZE:
                if used or copies:  # before other tasks can learn of their end
                    yield used, copies
                    used, copies = [], []
                await asyncio.sleep(0)
        yield used, copies

    async def read_closed(self, virtual: Container[bytes], limit: int) -> dict[Record, float]:
        """Return the closing connections to these addresses that the kernel still has, each with the seconds
        since its end; infinity if the server may go on. Other tasks run in between. Raises KernelError."""
        closed: dict[Record, float] = {}
        for number, view in enumerate(sessions.entries(), 1):
            record, timeout = _decode(view, CLOSING_STATES)
            if record and len(closed) < limit and select_destinations([record], virtual):
                has_ended = record[-1] in CLOSED_STATES or conntrack.has_server_closed_first(view)
                closed[record] = self.timeouts.idle_time(record, timeout) if has_ended else math.inf
            if not number % ENTRY_BATCH_SIZE:
                await asyncio.sleep(0)
        return closed

    def find(self, size: int, ends: bytes) -> dict[Record, int]:
        """Return the connections to which packets with these ends belong, with their timeouts. Raises
        ValueError, KeyError if the ends are malformed."""
        answers = self._request(partial(changes.find, size=size), ends, ENDS_RECORDS[size].size)
        entries = (
            _decode(answer.payload[NETFILTER.size :]) for _, answer in answers if answer.type != NLMSG_ERROR
        )
        return {record: timeout for record, timeout in entries if record}

    def create(self, size: int, records: bytes) -> tuple[list[Record], list[Record]]:
        """Create copies. Return the connections whose ends are taken, and others that the kernel has
        refused. Raises ValueError, KeyError if the records are malformed."""
        length, timeout = RECORDS[size].size, self.timeouts.copy
        answers = self._request(partial(changes.create, size=size, timeout=timeout), records, length)
        errors = {i: outcome(message).errno for i, message in answers}
        if self._offsets:
            self._assign_offsets(size, split(records, length), refused=errors)
        for number in set(errors.values()) - {errno.EEXIST}:
            remedy = "raise net.netfilter.nf_conntrack_max" if number == errno.ENOMEM else "see the log"
            what, reason = "cannot keep copies", os.strerror(number)
            problem = Problem("copies_missing", what, "Session replication", reason, remedy)
            self._refusals.report(problem, lasts=REFUSAL_TIME)
        failed = {records[i * length : (i + 1) * length]: errors[i] == errno.EEXIST for i in errors}
        return [each for each in failed if failed[each]], [each for each in failed if not failed[each]]

    def read_offsets(self, size: int, records: Sequence[Record]) -> bytes:
        """Return the client's ends and the offsets of each of these connections that the SYN proxy opened."""
        ends = extract_ends(records)
        answers = self._request(partial(changes.find, size=size), b"".join(ends), ENDS_RECORDS[size].size)
        return b"".join(
            ends[index] + offsets
            for index, answer in answers
            if answer.type != NLMSG_ERROR
            and (offsets := conntrack_offsets.decode(bytes(answer.payload[NETFILTER.size :])))
        )

    def expect_offsets(self, size: int, body: bytes) -> None:
        """Keep a result of `read_offsets` for `create`. Raises struct.error, KeyError if it is malformed."""
        if len(self._offsets) > MAX_EXPECTED:
            self._offsets.clear()
        length = ENDS_RECORDS[size].size
        for each in split(body, length + conntrack_offsets.OFFSETS.size):
            self._offsets[each[:length]] = each[length:]

    def _assign_offsets(self, size: int, records: Sequence[Record], refused: Container[int]) -> None:
        """An entry that was there before may be another connection, and keeps its offsets."""
        for index, ends in enumerate(extract_ends(records)):
            if index not in refused and (offsets := self._offsets.pop(ends, None)):
                self._socket.send(conntrack_offsets.assign(ends, offsets, size, self._socket.reserve(1)))
        self._socket.drain()

    def prolong(self, size: int, records: bytes) -> None:
        """Give these copies their full time again."""
        prolong = partial(changes.prolong, size=size, timeout=self.timeouts.copy)
        for _ in self._request(prolong, records, RECORDS[size].size):
            pass  # an entry that has ended meanwhile

    def delete(self, size: int, ends: bytes) -> None:
        """Delete the connections to which packets with these ends belong. Raises ValueError, KeyError if the
        ends are malformed."""
        for _ in self._request(partial(changes.delete, size=size), ends, ENDS_RECORDS[size].size):
            pass  # an entry that has ended already

    def _request(self, encode: partial[bytes], records: bytes, length: int) -> Iterator[tuple[int, Message]]:
        """Send a request for each record of this length, and yield each answer with the index of its record.
        Changes that succeed have none."""
        size = MAX_REQUESTS * length
        for start in range(0, len(records), size):
            part = records[start : start + size]
            count = len(part) // length
            first = self._socket.reserve(count)
            self._socket.send(encode(part, sequence=first))
            for message in self._socket.notifications():
                if message is not None and first <= message.sequence < first + count:
                    yield start // length + message.sequence - first, message


def _read_timeouts() -> Timeouts:
    def read(name: str) -> int:
        return int(read_setting(f"/proc/sys/net/netfilter/nf_conntrack_{name}"))

    states = (ESTABLISHED, *CLOSING_STATES)
    tcp = {state: read(f"tcp_timeout_{TCP_STATES[state].lower()}") for state in states}
    return Timeouts(sessions.copy_time(), tcp, read("tcp_timeout_unacknowledged"))


def _decode(view: memoryview, states: Container[int] = range(256)) -> tuple[Record, int]:
    """Return a connection with its timeout. The record is empty unless the connection was established, is
    translated and has one of these states."""
    status, timeout, state = conntrack.decode_details(view, 0, len(view))
    flow = conntrack.decode(view, 0) if status & conntrack.ASSURED and state in states else None
    return b"" if flow is None else RECORDS[len(flow.client)].pack(*flow, state), timeout


def _open_log(group: int, delay: int) -> NetlinkSocket:
    """Receive the packets that the rules report to this group. Raises OSError."""
    opened = NetlinkSocket(NETLINK_NETFILTER, queue=EVENT_QUEUE_BYTES)
    sequence = opened.reserve(1)
    opened.send(nflog.bind(group, threshold=LOG_THRESHOLD, delay=delay, sequence=sequence))
    refusal = outcome(next(opened.answers(sequence, sequence))).errno
    if refusal:
        opened.close()
        raise OSError(refusal, "the kernel does not report packets (nfnetlink_log)")
    return opened


async def _read_queue(channel: NetlinkSocket, batch_size: int) -> AsyncIterator[list[bytes]]:
    """Yield at least the datagrams that are queued now. End even if the queue never gets empty."""
    for _ in range(0, MAX_QUEUED_EVENTS, batch_size):
        batch = channel.read_batch(batch_size)
        yield batch
        if len(batch) < batch_size:
            return
        await asyncio.sleep(0)
