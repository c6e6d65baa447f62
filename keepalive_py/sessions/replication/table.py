"""The kernel's connection tracking table, for session replication: events, copies and unknown packets."""

from __future__ import annotations

import errno
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from keepalive_py.kernel.codecs import conntrack, nflog
from keepalive_py.kernel.codecs import conntrack_changes as changes
from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import ENDS_RECORDS, RECORDS, Ends
from keepalive_py.kernel.codecs.conntrack_events import decode_event
from keepalive_py.kernel.codecs.netlink import NETFILTER, NLMSG_ERROR, Message, outcome
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.kernel.raw_tcp import DROP, PASS, attach
from keepalive_py.net import Family, Protocol
from keepalive_py.sessions import kernel as sessions
from keepalive_py.sessions.replication.messages import MAX_RECORDS, Entry, decode_entries
from keepalive_py.sessions.replication.rules import ENDED_GROUP, UNKNOWN_GROUP
from keepalive_py.system import log
from keepalive_py.system.switch_interval import TimeSlice

UPDATE_GROUP, DESTROY_GROUP = 1 << 1, 1 << 2  # NFNLGRP_CONNTRACK_UPDATE and _DESTROY as a mask
EVENT_QUEUE_BYTES: Final = 64 << 20  # about a second of 50,000 new connections
MAX_REQUESTS: Final = 500  # at once; their answers must fit into the receive queue
PORT_OFFSET: Final = 12  # of the cause, in the header of an event
ESTABLISHED: Final = TCP_STATES.index("ESTABLISHED")
OPEN_STATES: Final = frozenset((0, ESTABLISHED))  # 0: UDP
MAX_UDP_TIME: Final = 600  # s; a UDP flow that has more left is a copy
LOG_THRESHOLD: Final = 100  # packets in one datagram
UNKNOWN_DELAY, ENDED_DELAY = 1, 10  # hundredths of a second until fewer are sent


class ConnectionTable:
    """The table of this network namespace. 1,000 connections take some 10 ms."""

    def __init__(self) -> None:
        """Subscribe to the events. Raises OSError."""
        self.copy_time = sessions.copy_time()
        self.refused = 0  # copies that the kernel did not take
        self._socket = NetlinkSocket(NETLINK_NETFILTER)
        self._events = NetlinkSocket(
            NETLINK_NETFILTER, groups=UPDATE_GROUP | DESTROY_GROUP, queue=EVENT_QUEUE_BYTES
        )
        _ignore_changes_by(self._socket, self._events)
        self.packets = _open_log(UNKNOWN_GROUP, UNKNOWN_DELAY)
        self._ended = _open_log(ENDED_GROUP, ENDED_DELAY)

    def close(self) -> None:
        for each in (self._socket, self._events, self.packets, self._ended):
            each.close()

    def read_events(self) -> tuple[list[Entry], list[Ends], bool]:
        """Return the connections that were established and the client's ends of those that were closed, and
        whether events were lost."""
        opened: list[Entry] = []
        # These are read first, so the event of their begin is in the queue already.
        closed = [
            Ends(protocol, client, client_port, virtual, virtual_port)
            for protocol, virtual, virtual_port, client, client_port in _read_log(self._ended)
        ]
        lost = False
        for datagram in self._events.datagrams():
            if datagram is None:
                lost = True
                continue
            event = decode_event(datagram)
            if event is None:
                continue
            is_end, flow, state = event
            if not is_end:
                if state in OPEN_STATES:
                    opened.append(Entry(flow, state))
            # Others were removed by an operator or ran out of time, and may be used on another node.
            elif state != ESTABLISHED:
                closed.append(Ends(*flow[:5]))
        return opened, closed, lost

    def read_packets(self) -> set[Ends]:
        """Return the ends of packets that belong to no known connection."""
        return set(_read_log(self.packets))

    async def read_all(self) -> AsyncIterator[list[tuple[Entry, bool]]]:
        """Yield the established connections in batches, and whether each is used here; others are copies.
        Other tasks run in between. Raises KernelError."""
        time_slice = TimeSlice()
        batch: list[tuple[Entry, bool]] = []
        for family in Family:
            for view in sessions.entries(family):
                found = _decode(view)
                if found is not None and found[0].state in OPEN_STATES:
                    batch.append((found[0], self._is_used(*found)))
                if len(batch) == MAX_RECORDS:
                    yield batch
                    batch = []
                await time_slice.checkpoint()
        yield batch

    def _is_used(self, entry: Entry, timeout: int) -> bool:
        return timeout > self.copy_time if entry.flow.protocol == Protocol.TCP else timeout <= MAX_UDP_TIME

    def find(self, packets: Sequence[Ends]) -> list[Entry]:
        """Return the connections to which these packets belong."""
        return [entry for entry, _ in self._find(packets)]

    def add(self, size: int, records: bytes) -> int:
        """Add copies, and return how many are new. Those that were there live longer now. Raises ValueError,
        KeyError if the records are malformed."""
        length = RECORDS[size].size
        answers = self._request(
            lambda part, sequence: changes.create(part, size, self.copy_time, sequence), records, length
        )
        errors = {i: outcome(message).errno for i, message in answers}
        known = [records[i * length : (i + 1) * length] for i in errors if errors[i] == errno.EEXIST]
        self.refused += len(errors) - self._prolong(decode_entries(size, b"".join(known)))
        for number in set(errors.values()) - {errno.EEXIST}:
            hint = "; raise net.netfilter.nf_conntrack_max" if number == errno.ENOMEM else ""
            log.warn_ratelimited(f"Session replication: cannot keep copies: {os.strerror(number)}{hint}")
        return len(records) // length - len(errors)

    def _prolong(self, entries: Sequence[Entry]) -> int:
        """Prolong the copies of these connections, and return how many of the connections are in the table.
        The addresses and ports of the others are taken."""
        flows = {entry.flow for entry in entries}
        found = self._find([Ends(*entry.flow[:5]) for entry in entries])
        present = [(entry.flow, timeout) for entry, timeout in found if entry.flow in flows]
        # A connection that is used here has a longer timeout, and keeps it.
        copies = [flow for flow, timeout in present if timeout < self.copy_time]
        prolong = _each(lambda flow, sequence: changes.prolong(flow, self.copy_time, sequence))
        for _ in self._request(prolong, copies):
            pass
        return len(present)

    def delete(self, size: int, records: bytes) -> None:
        """Delete the connections to which packets with these ends belong. Raises ValueError, KeyError if the
        records are malformed."""
        for _ in self._request(
            lambda part, sequence: changes.delete(part, size, sequence), records, ENDS_RECORDS[size].size
        ):
            pass  # an entry that has ended already

    def _find(self, packets: Sequence[Ends]) -> list[tuple[Entry, int]]:
        """Return the connections to which these packets belong, with their timeouts."""
        answers = (
            _decode(message.payload[NETFILTER.size :])
            for _, message in self._request(_each(changes.find), packets)
            if message.type != NLMSG_ERROR
        )
        return [found for found in answers if found is not None]

    def _request(
        self, encode: Callable[[Any, int], bytes], items: Sequence[Any], length: int = 1
    ) -> Iterator[tuple[int, Message]]:
        """Send a request for each item, and yield each answer with the index of its item. Changes that
        succeed have none. `encode` gets some items and the first sequence number, `length` is that of one."""
        size = MAX_REQUESTS * length
        for start in range(0, len(items), size):
            part = items[start : start + size]
            count = len(part) // length
            first = self._socket.reserve(count)
            self._socket.send(encode(part, first))
            for message in self._socket.notifications():
                if message is not None and first <= message.sequence < first + count:
                    yield start // length + message.sequence - first, message


def _decode(view: memoryview) -> tuple[Entry, int] | None:
    """Return an established connection with its timeout; None if it is not translated."""
    flow = conntrack.decode(view, 0)
    if flow is None:
        return None
    status, timeout, state = conntrack.decode_details(view, 0, len(view))
    return (Entry(flow, state), timeout) if status & conntrack.ASSURED else None


def _each(encode: Callable[[Any, int], bytes]) -> Callable[[Sequence[Any], int], bytes]:
    """Return a function that encodes a request for each item, with consecutive sequence numbers."""
    return lambda items, first: b"".join(map(encode, items, range(first, first + len(items))))


def _open_log(group: int, delay: int) -> NetlinkSocket:
    """Receive the packets that the rules report to this group. Raises OSError."""
    opened = NetlinkSocket(NETLINK_NETFILTER)
    sequence = opened.reserve(1)
    opened.send(nflog.bind(group, threshold=LOG_THRESHOLD, delay=delay, sequence=sequence))
    refusal = outcome(next(opened.answers(sequence, sequence))).errno
    if refusal:
        opened.close()
        raise OSError(refusal, "the kernel does not report packets (nfnetlink_log)")
    return opened


def _read_log(channel: NetlinkSocket) -> Iterable[Ends]:
    for datagram in channel.datagrams():
        if datagram is not None:
            yield from nflog.decode_all(datagram)


def _ignore_changes_by(cause: NetlinkSocket, events: NetlinkSocket) -> None:
    """Have the kernel drop the events that `cause` causes."""
    port = int.from_bytes(cause.port.to_bytes(4, sys.byteorder), "big")  # as BPF loads it
    with socket.fromfd(events.fileno(), socket.AF_NETLINK, socket.SOCK_RAW) as opened:
        attach(opened, [(0x20, 0, 0, PORT_OFFSET), (0x15, 0, 1, port), DROP, PASS])
