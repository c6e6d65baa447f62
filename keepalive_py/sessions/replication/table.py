"""Session replication's access to conntrack: read events and entries, and create or delete copies.

It uses ctnetlink, and the nflog groups to which the nftables rules (`rules`) report packets.

A FULLNAT connection has two sides. A `Record` packs both into bytes, with the protocol and the TCP state. A
`FiveTuple` packs one side, and either side finds the conntrack entry:

    client -> virtual address           the client's 5-tuple
    real server -> local address        the server's 5-tuple

Many methods take concatenated records or 5-tuples of one family: `address_size` is 4 or 16 bytes.

A *member* is a node that takes part in the replication. A *timestamp* is the time at which a connection
began, and tells successive uses of the same ports apart. A *copy* is an entry for another node's connection
that no packet has used here. It has its timestamp and its time of expiry in its conntrack labels.

If the SYN proxy has opened a connection, the kernel corrects the sequence numbers and TCP timestamps of its
packets by *offsets*. A copy needs the same offsets.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import select
import socket
import struct
import time
from collections.abc import AsyncIterator, Container, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from keepalive_py.kernel.codecs import conntrack_changes as changes
from keepalive_py.kernel.codecs import conntrack_offsets, nflog
from keepalive_py.kernel.codecs.columns import split
from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import (
    FIVE_TUPLES,
    RECORDS,
    FiveTuple,
    Record,
    extract_client_tuples,
    extract_server_tuples,
    select_destinations,
)
from keepalive_py.kernel.codecs.conntrack_entries import decode_entries
from keepalive_py.kernel.codecs.conntrack_events import DELETED, build_filter, decode_events
from keepalive_py.kernel.codecs.netlink import NETFILTER, NLMSG_ERROR, Message, outcome
from keepalive_py.kernel.codecs.nftables import LENGTH
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel.raw_tcp import attach
from keepalive_py.net import Family, Protocol
from keepalive_py.problem import Problem
from keepalive_py.sessions import kernel as sessions
from keepalive_py.sessions.replication import rules
from keepalive_py.sessions.replication.entry_rules import (
    CLOSING_STATES,
    ESTABLISHED,
    OPEN_STATES,
    PROTOCOL_BYTE,
    Entries,
    Entry,
    TimedRecords,
    Timeouts,
)
from keepalive_py.sessions.replication.messages import group_records
from keepalive_py.sessions.replication.pending import Events
from keepalive_py.sessions.replication.rows import entries_from_rows
from keepalive_py.system.atomic_write import read_setting
from keepalive_py.system.conditions import Condition

UPDATE_GROUP: Final = 1 << 1  # NFNLGRP_CONNTRACK_UPDATE as a mask
DESTROY_GROUP: Final = 1 << 2  # NFNLGRP_CONNTRACK_DESTROY as a mask
EVENT_QUEUE_BYTES: Final = 64 << 20  # about a second of 50,000 new connections
# The kernel doubles the size of a queue, and counts more than 512 bytes for each event.
MAX_QUEUED_EVENTS: Final = 2 * EVENT_QUEUE_BYTES // 512
# A batch is what can be handled in about 3 ms. The first two sizes are in datagrams.
EVENT_BATCH_SIZE: Final = 1000
LOG_BATCH_SIZE: Final = 50
ENTRY_BATCH_SIZE: Final = 500  # entries of the table
MAX_REQUESTS: Final = 500  # at once; their answers must fit into the receive queue
# The limit of stored sequence offsets whose connections have not been created yet.
MAX_EXPECTED: Final = 100_000
# Seconds for which the problem of a refused copy is shown. A member offers the copy again much sooner, so the
# problem stays while its cause does.
REFUSAL_TIME: Final = 10.0
LOG_THRESHOLD: Final = 100  # packets in one datagram
# Hundredths of a second after which the kernel sends a datagram with fewer packets.
UNKNOWN_DELAY: Final = 1
ENDED_DELAY: Final = 10
ALL_STATES: Final = range(256)
NO_STATE: Final = 0  # of an event that has no TCP state


class ConnectionTable:
    """The conntrack table of this network namespace. 1,000 connections take some 10 ms."""

    def __init__(self) -> None:
        """Subscribe to the events. Raises OSError."""
        self.timeouts = _read_timeouts()
        # The SYN proxy's sequence offsets that members have sent, kept until `create` makes their entries.
        self._offsets: dict[FiveTuple, bytes] = {}
        self._refusals = Condition()
        self._socket = NetlinkSocket(NETLINK_NETFILTER)
        self._events = NetlinkSocket(
            NETLINK_NETFILTER, groups=UPDATE_GROUP | DESTROY_GROUP, queue=EVENT_QUEUE_BYTES
        )
        with socket.fromfd(self._events.fileno(), socket.AF_NETLINK, socket.SOCK_RAW) as events:
            # Drop the events of our own changes, and of connections that were never established.
            attach(events, build_filter(self._socket.port))
        # One nflog socket for each group of `rules`. The replicator polls the two public ones, which get the
        # packets and the resets of unknown connections.
        self.packets = _open_log(rules.UNKNOWN_GROUP, UNKNOWN_DELAY)
        self.resets = _open_log(rules.UNKNOWN_RESET_GROUP, UNKNOWN_DELAY)
        self._server_close_log = _open_log(rules.ENDED_GROUP, ENDED_DELAY)
        self._client_reset_log = _open_log(rules.RESET_GROUP, ENDED_DELAY)
        self._syn_log = _open_log(rules.SYN_GROUP, ENDED_DELAY)
        self._queues = (self._server_close_log, self._client_reset_log, self._events)
        self._ready = select.poll()
        for queue in self._queues:
            self._ready.register(queue, select.POLLIN)

    def close(self) -> None:
        logs = (self.packets, self.resets, self._server_close_log, self._client_reset_log, self._syn_log)
        for channel in (self._socket, self._events, *logs):
            channel.close()

    def now(self) -> float:
        """Return the time on the clock of the timestamps, which cannot be set and lasts as long as
        conntrack."""
        return time.monotonic()

    def end_reports(self) -> None:
        """Unbind from the nflog groups of ends and SYNs, so that the kernel flushes its buffers."""
        self._server_close_log.send(nflog.unbind(rules.ENDED_GROUP))
        self._client_reset_log.send(nflog.unbind(rules.RESET_GROUP))
        self._syn_log.send(nflog.unbind(rules.SYN_GROUP))

    async def read_events(self, virtual: Container[bytes]) -> tuple[Events, bool]:
        """Return what happened to the connections to these addresses, and whether events were lost. Other
        tasks run in between."""
        if not self._ready.poll(0):  # an overflow counts as ready
            return Events(), False
        opened: list[Record] = []
        closed: list[FiveTuple] = []  # by the server
        abandoned: list[FiveTuple] = []  # reset by the client, or UDP flows that are gone
        lost: list[FiveTuple] = []  # dropped by the kernel while they were open
        deleted: list[FiveTuple] = []  # removed by a program while they were open
        expired: list[tuple[int, list[FiveTuple]]] = []  # while closing; each group with its timeout
        # The list for a removed TCP entry, by its state. DELETED stands for "open, and removed by a program".
        removed_by_state = {NO_STATE: abandoned, ESTABLISHED: lost, DELETED: deleted}
        overflows = sum(queue.overflows for queue in self._queues)

        # Read the ends first. A connection opens before it ends, so its opening is then among the events
        # below, or was read earlier.
        async for datagrams in _read_queue(self._server_close_log, LOG_BATCH_SIZE):
            closed += nflog.decode_tuples(datagrams)
        async for datagrams in _read_queue(self._client_reset_log, LOG_BATCH_SIZE):
            # These packets are on their way to the server, so `reverse` gives the server's 5-tuple.
            abandoned += nflog.decode_tuples(datagrams, reverse=True)

        async for datagrams in _read_queue(self._events, EVENT_BATCH_SIZE):
            for is_removal, state, records in decode_events(datagrams):
                if not is_removal:
                    if state in OPEN_STATES:
                        opened += select_destinations(records, virtual)
                    continue
                tuples = extract_server_tuples(select_destinations(records, virtual))
                if records[0][PROTOCOL_BYTE] == Protocol.UDP:  # all `records` have the same protocol
                    abandoned += tuples
                    if state != DELETED:
                        # The entry has expired, which also happens on a node from which its flow has moved.
                        # Reporting it as lost makes the member that uses the flow copy it again.
                        lost += tuples
                elif state in removed_by_state:
                    removed_by_state[state] += tuples
                else:
                    expired.append((self.timeouts.tcp.get(state, 0), tuples))
        has_overflowed = sum(queue.overflows for queue in self._queues) > overflows
        return Events(opened, closed, abandoned, lost, deleted, expired), has_overflowed

    def read_packets(self) -> set[FiveTuple]:
        """Return the 5-tuples of packets that belong to no known connection."""
        return set(nflog.decode_tuples(self.packets.read_batch(LOG_BATCH_SIZE)))

    def read_reopened(self) -> list[FiveTuple]:
        """Return the server's 5-tuple of established entries that a SYN has passed."""
        return nflog.decode_tuples(self._syn_log.read_batch(LOG_BATCH_SIZE), reverse=True)

    def read_resets(self) -> dict[FiveTuple, int]:
        """Return the sequence numbers of resets that conntrack has not accepted."""
        return nflog.decode_sequences(self.resets.read_batch(LOG_BATCH_SIZE))

    def read_noted(self, sets: Mapping[Family, str]) -> Iterator[tuple[FiveTuple, float]]:
        """Yield the server's 5-tuple and the time of the packets that the rules have noted in these sets,
        also while no replicator ran. Raises KernelError, OSError."""
        with contextlib.closing(NamedTable(rules.NAME)) as kernel:
            for family, name in sets.items():
                address_size = LENGTH[family]
                # Each element lives for RESET_TIME, so one with 3 s left was added 3 s after `oldest`.
                oldest = self.now() - rules.RESET_TIME
                # Two addresses with padded ports.
                key_layout = struct.Struct(f"!{address_size}sH2x{address_size}sH2x")
                for key, milliseconds_left in kernel.expirations(name):
                    five_tuple = FIVE_TUPLES[address_size].pack(Protocol.TCP, *key_layout.unpack(key))
                    yield five_tuple, oldest + milliseconds_left / 1000

    async def read_all(self) -> AsyncIterator[Entries]:
        """Yield the established connections in batches. Other tasks run in between. Raises KernelError."""
        self.timeouts = _read_timeouts()
        raw_entries = map(bytes, sessions.entries())
        asked_at = self.now()
        while True:
            batch = list(islice(raw_entries, ENTRY_BATCH_SIZE))
            if len(batch) < ENTRY_BATCH_SIZE:
                break
            read_at = self.now()
            entries = entries_from_rows(decode_entries(batch, OPEN_STATES), self.timeouts, asked_at, self.now)
            if entries:
                yield entries
            # `entries_from_rows` needs a time that is not after the reading. The kernel fills each datagram
            # in advance, so the next batch may be as old as `read_at`.
            asked_at = read_at
            await asyncio.sleep(0)
        yield entries_from_rows(decode_entries(batch, OPEN_STATES), self.timeouts, asked_at, self.now)

    def find(self, address_size: int, tuples: bytes, *, attempts_too: bool = False) -> dict[Record, Entry]:
        """Return the connections to which packets with these concatenated 5-tuples belong.

        `attempts_too` includes entries that were never established. Raises ValueError, KeyError if the
        5-tuples are malformed.
        """
        answers = self._request(
            partial(changes.find, address_size=address_size), tuples, FIVE_TUPLES[address_size].size
        )
        entries = (answer.payload[NETFILTER.size :] for _, answer in answers if answer.type != NLMSG_ERROR)
        rows = decode_entries(entries, ALL_STATES, attempts_too=attempts_too)
        return entries_from_rows(rows, self.timeouts, asked_at=self.now(), clock=self.now)

    def create(
        self, address_size: int, records: bytes, timestamps: Sequence[float] = ()
    ) -> tuple[list[Record], list[Record]]:
        """Create copies of the concatenated `records`, and return two lists of those that failed.

        The first list has the connections whose 5-tuple another entry has. The second has those that the
        kernel has refused for another reason. Raises ValueError, KeyError if the records are malformed.
        """
        length = RECORDS[address_size].size
        timeout = self.timeouts.copy  # the lifetime of a copy
        create = partial(
            changes.create, address_size=address_size, timeout=timeout, expiry=int(self.now()) + timeout
        )
        answers = self._request(create, records, length, timestamps)
        errors = {index: outcome(message).errno for index, message in answers}
        if self._offsets:
            self._assign_offsets(address_size, split(records, length), refused=errors)
        self._report_refusals(set(errors.values()) - {errno.EEXIST})
        failed = {records[index * length : (index + 1) * length]: errors[index] for index in errors}
        colliding = [record for record, number in failed.items() if number == errno.EEXIST]
        refused = [record for record, number in failed.items() if number != errno.EEXIST]
        return colliding, refused

    def _report_refusals(self, error_numbers: set[int]) -> None:
        for number in error_numbers:
            remedy = "raise net.netfilter.nf_conntrack_max" if number == errno.ENOMEM else "see the log"
            reason = os.strerror(number)
            problem = Problem("copies_missing", "cannot keep copies", "Session replication", reason, remedy)
            self._refusals.report(problem, lasts=REFUSAL_TIME)

    def read_offsets(self, address_size: int, records: Sequence[Record]) -> bytes:
        """Return the client's 5-tuple and the offsets of each of these connections that the SYN proxy
        opened."""
        tuples = extract_client_tuples(records)
        answers = self._request(
            partial(changes.find, address_size=address_size), b"".join(tuples), FIVE_TUPLES[address_size].size
        )
        items = []
        for index, answer in answers:
            if answer.type == NLMSG_ERROR:
                continue
            offsets = conntrack_offsets.decode(bytes(answer.payload[NETFILTER.size :]))
            if offsets:
                items.append(tuples[index] + offsets)
        return b"".join(items)

    def expect_offsets(self, address_size: int, body: bytes) -> None:
        """Keep a result of `read_offsets` for `create`. Raises struct.error, KeyError if it is malformed."""
        if len(self._offsets) > MAX_EXPECTED:
            self._offsets.clear()
        length = FIVE_TUPLES[address_size].size
        for item in split(body, length + conntrack_offsets.OFFSETS.size):
            self._offsets[item[:length]] = item[length:]

    def _assign_offsets(self, address_size: int, records: Sequence[Record], refused: Container[int]) -> None:
        """Set the expected offsets in the entries that were just created. An entry that was there before may
        be another connection, and keeps its offsets."""
        for index, five_tuple in enumerate(extract_client_tuples(records)):
            if index in refused:
                continue
            offsets = self._offsets.pop(five_tuple, None)
            if offsets:
                self._socket.send(
                    conntrack_offsets.assign(five_tuple, offsets, address_size, self._socket.reserve(1))
                )
        self._socket.drain()  # errors are ignored

    def prolong(self, address_size: int, records: bytes, timestamps: Sequence[float]) -> None:
        """Give these copies their full time again."""
        timeout = self.timeouts.copy  # the lifetime of a copy
        prolong = partial(
            changes.prolong, address_size=address_size, timeout=timeout, expiry=int(self.now()) + timeout
        )
        # This fails for an entry that has ended meanwhile, or has no room for labels.
        self._request_ignoring_errors(prolong, records, RECORDS[address_size].size, timestamps)

    def restamp(self, connections: TimedRecords) -> None:
        """Write these timestamps into the labels of the entries."""
        for address_size, records in group_records(connections):
            restamp = partial(changes.restamp, address_size=address_size)
            timestamps = [connections[record] for record in records]
            self._request_ignoring_errors(restamp, b"".join(records), RECORDS[address_size].size, timestamps)

    def delete(self, address_size: int, tuples: bytes) -> None:
        """Delete the connections to which packets with these 5-tuples belong. Raises ValueError, KeyError if
        the 5-tuples are malformed."""
        # This fails for an entry that has ended already.
        self._request_ignoring_errors(
            partial(changes.delete, address_size=address_size), tuples, FIVE_TUPLES[address_size].size
        )

    def _request_ignoring_errors(
        self, encode: partial[bytes], records: bytes, length: int, timestamps: Sequence[float] = ()
    ) -> None:
        for _ in self._request(encode, records, length, timestamps):
            pass  # the generator sends the requests only while it is consumed

    def _request(
        self, encode: partial[bytes], records: bytes, length: int, timestamps: Sequence[float] = ()
    ) -> Iterator[tuple[int, Message]]:
        """Send a request for each record of `length` bytes, and yield each answer with its record's index.

        A change that succeeds gets no answer.
        """
        batch_bytes = MAX_REQUESTS * length
        for start in range(0, len(records), batch_bytes):
            batch = records[start : start + batch_bytes]
            first_index = start // length
            count = len(batch) // length
            first_sequence = self._socket.reserve(count)
            labels = {"timestamps": timestamps[first_index : first_index + count]} if timestamps else {}
            self._socket.send(encode(batch, sequence=first_sequence, **labels))
            # The kernel answers during `send`. `notifications` yields all that is queued; None is a loss.
            for message in self._socket.notifications():
                if message is not None and first_sequence <= message.sequence < first_sequence + count:
                    yield first_index + message.sequence - first_sequence, message


def _read_timeouts() -> Timeouts:
    def read(name: str) -> int:
        return int(read_setting(f"/proc/sys/net/netfilter/nf_conntrack_{name}"))

    states = (ESTABLISHED, *CLOSING_STATES)
    tcp = {state: read(f"tcp_timeout_{TCP_STATES[state].lower()}") for state in states}
    return Timeouts(sessions.copy_time(), tcp, read("tcp_timeout_unacknowledged"))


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
