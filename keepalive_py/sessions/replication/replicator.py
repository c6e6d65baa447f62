"""Session replication on one node: copies its connections to others, keeps theirs, and finds those of unknown
packets."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import Final

from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.conntrack_changes import Ends, Record, select_destinations
from keepalive_py.net import Protocol
from keepalive_py.sessions.replication.messages import (
    Kind,
    Settings,
    Status,
    decode_records,
    encode,
    encode_records,
    join_records,
)
from keepalive_py.sessions.replication.offsets import encode_offsets
from keepalive_py.sessions.replication.peer import SILENCE_LIMIT, Peer, create_contexts
from keepalive_py.sessions.replication.pending import MAX_MISSED, MissedEnds, PendingChanges
from keepalive_py.sessions.replication.server import ReplicationServer
from keepalive_py.sessions.replication.table import ConnectionTable
from keepalive_py.system import log
from keepalive_py.system.tasks import cancel_and_wait

BATCH_TIME: Final = 0.2  # s in which events are collected: one message costs as much as 30 connections
MIN_COUNT_INTERVAL, MAX_COUNT_INTERVAL = 10.0, 300.0  # s
EXCHANGE_TIME: Final = 3.0  # s after a change of members in which their copies may still arrive
PURGE_PAUSE: Final = 0.01  # s between two messages, in which a member can answer pings
MAX_COUNT_DUTY_CYCLE: Final = 0.001  # of a processor


def buddy_of(own: str, members: Iterable[str]) -> str | None:
    """Return the member that keeps the copies of `own`: the next one in the order of addresses."""
    ordered = sorted(members, key=lambda text: ip_address(text).packed)
    later = [member for member in ordered if ip_address(member).packed > ip_address(own).packed]
    return next(iter(later or ordered), None)


class Replicator:
    """Replicates the connections of this network namespace. `settings` cannot change."""

    def __init__(self, settings: Settings, table: ConnectionTable) -> None:
        """Raise OSError if the certificate cannot be read."""
        connecting, listening = create_contexts(settings)
        self.settings = settings
        self.counters: Counter[str] = Counter()
        self._table = table
        self._pending = PendingChanges(settings.copy_after)
        self._missed = MissedEnds(table.copy_time)
        self._recent: deque[list[Ends]] = deque(maxlen=round(2 * SILENCE_LIMIT / BATCH_TIME))
        self._has_lost_events = True  # connections may have ended while no replicator ran
        self._spread_until = 0.0  # until then, members other than the buddy may have copies
        self._alive: set[str] = set()
        self._purge = asyncio.Event()
        self._server = ReplicationServer(settings, listening, table, self.counters)
        self._virtual = {address for address, _, _ in settings.services}
        self._buddy: Peer | None = None
        self._is_copied = False
        self._used = self._copies = 0  # connections that are used here, and copies for others
        self._copy_all = asyncio.Event()
        self._peers = [
            Peer(address, settings, connecting, self._on_entries, self._on_member_change)
            for address in settings.members
            if address != settings.own
        ]
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Listen for other members. Raises OSError."""
        await self._server.start()
        loop = asyncio.get_running_loop()
        loop.add_reader(self._table.packets, self._ask)
        self._tasks = [
            loop.create_task(self._copy_repeatedly(), name="copies"),
            loop.create_task(self._send_repeatedly(), name="changes"),
            loop.create_task(self._purge_repeatedly(), name="old copies"),
            loop.create_task(self._count_repeatedly(), name="counts"),
        ]

    async def close(self) -> None:
        """Copy what was held back, and disconnect."""
        asyncio.get_running_loop().remove_reader(self._table.packets)
        self._send_changes(math.inf)
        for peer in self._peers:
            peer.close()
        self._server.close()
        await cancel_and_wait(self._tasks)

    def status(self) -> Status:
        return Status(
            is_complete=all(peer.has_answered for peer in self._peers),
            buddy="" if self._buddy is None else self._buddy.address,
            is_copied=self._is_copied,
            connections=self._used,
            copies_held=self._copies,
            peers={peer.address: peer.status() for peer in self._peers},
            counters={**self.counters, "refused": self._table.refused},
        )

    # ------------------------------------------------------------ our connections

    async def _send_repeatedly(self) -> None:
        while True:
            await asyncio.sleep(BATCH_TIME)
            is_complete = False  # after an error, the events that were read are gone
            with log.guard("copying connections"):
                opened, closed, has_overflowed = await self._table.read_events(self._virtual)
                now = time.monotonic()
                self._pending.update(opened, closed, now)
                self._missed.discard(opened)
                self._send_changes(now)
                is_complete = not has_overflowed
                if has_overflowed:
                    log.warn_ratelimited(
                        "Session replication: the queue of conntrack events overflowed (too many new "
                        "connections, or too little CPU); copying all connections again"
                    )
            if not is_complete:
                self.counters["lost_events"] += 1
                self._is_copied, self._has_lost_events = False, True
                self._copy_all.set()
                self._purge.set()

    def _send_changes(self, now: float) -> None:
        """Tell the buddy of the connections that ended, and copy new ones to it."""
        closed, opened = self._pending.take(now)
        if closed:
            self.counters["ended"] += len(closed)
            self._send(Kind.ENDED, closed)
            if time.monotonic() < self._spread_until:
                for peer in self._peers:
                    if peer is not self._buddy:
                        peer.send(encode_records(Kind.STALE, closed))
        # A member may be gone for SILENCE_LIMIT before that is noticed.
        self._recent.append(closed)
        if not all(peer.is_connected for peer in self._peers):
            while self._recent:
                self._missed.add(self._recent.popleft(), time.monotonic())
        self._copy(opened)

    def _copy(self, records: Sequence[Record]) -> None:
        if records:
            self.counters["copied"] += len(records)
            self._send(Kind.COPY, records)

    def _send(self, kind: Kind, records: Iterable[bytes]) -> None:
        """Send records to the buddy, and those of UDP to all other members."""
        parts = list(join_records(records))
        for peer in self._peers:
            selected = [
                (size, body) for size, body in parts if peer is self._buddy or body[0] == Protocol.UDP
            ]
            for size, body in selected if kind is Kind.COPY else ():
                if offsets := encode_offsets(self._table, self.settings, size, body):
                    peer.send(offsets)
            if selected:
                peer.send(encode(kind, size, body) for size, body in selected)

    def _on_member_change(self) -> None:
        """Choose the buddy, and copy everything: a dead member's connections have only one copy left."""
        alive = {peer.address: peer for peer in self._peers if peer.is_connected}
        buddy = buddy_of(self.settings.own, alive)
        self._buddy = None if buddy is None else alive[buddy]
        self._is_copied = False
        self._copy_all.set()
        self._spread_until = time.monotonic() + self._table.copy_time
        if alive.keys() - self._alive:  # after a loss, a copy may be all that is left of a reused port
            self._purge.set()
        self._alive = set(alive)

    async def _purge_repeatedly(self) -> None:
        """Delete the copies of connections whose end a member has missed. It copies them on when it returns,
        also to this node, so that is done twice."""
        while True:
            await self._purge.wait()
            self._purge.clear()
            with log.guard("deleting old copies"):
                if self._has_lost_events:
                    self._has_lost_events = False
                    self._missed.add(
                        await self._table.read_closed(self._virtual, MAX_MISSED), time.monotonic()
                    )
                await self._delete_missed()
                await asyncio.sleep(EXCHANGE_TIME)
                await self._delete_missed()
                if len(self._alive) == len(self._peers) and not self._purge.is_set():
                    self._missed.clear()

    async def _delete_missed(self) -> None:
        self._missed.add((), time.monotonic())
        for size, body in join_records(self._missed.all()):
            self._table.delete_copies(size, body)
            for peer in self._peers:
                peer.send([encode(Kind.STALE, size, body)])
            await asyncio.sleep(PURGE_PAUSE)

    async def _copy_repeatedly(self) -> None:
        """Copy all connections when something changed, and those that are used here before their copies
        expire."""
        while True:
            try:
                async with asyncio.timeout(self._table.copy_time / 3):
                    await self._copy_all.wait()
            except TimeoutError:
                pass
            copies_too = self._copy_all.is_set()
            self._copy_all.clear()
            try:
                await self._copy_table(copies_too=copies_too)
            except (KeepaliveError, OSError) as error:
                log.warn_ratelimited(f"Session replication: {error}; trying again")
                await asyncio.sleep(1)
                self._copy_all.set()

    async def _copy_table(self, *, copies_too: bool) -> None:
        buddy = self._buddy
        async for used, copies in self._table.read_all():
            ours = select_destinations(used + copies if copies_too else used, self._virtual)
            self._copy(self._pending.exclude_new(ours))
            if buddy is not None:
                await buddy.drain()
        self._is_copied = buddy is not None and not self._copy_all.is_set()

    async def _count_repeatedly(self) -> None:
        """Count the connections for the status; the larger the table, the less often."""
        while True:
            started = time.thread_time()
            used_count = copy_count = 0
            with contextlib.suppress(KeepaliveError, OSError):  # `_copy_repeatedly` logs the same errors
                async for used, copies in self._table.read_all():
                    used_count += len(select_destinations(used, self._virtual))
                    copy_count += len(select_destinations(copies, self._virtual))
                self._used, self._copies = used_count, copy_count
            interval = (time.thread_time() - started) / MAX_COUNT_DUTY_CYCLE
            await asyncio.sleep(min(max(interval, MIN_COUNT_INTERVAL), MAX_COUNT_INTERVAL))

    # ------------------------------------------------------------ unknown packets

    def _ask(self) -> None:
        """Ask all members for the connections of packets that are unknown here."""
        packets = self._table.read_packets()
        if packets:
            self.counters["unknown_packets"] += len(packets)
            messages = list(encode_records(Kind.FIND, packets))
            for peer in self._peers:
                peer.send(messages)

    def _on_entries(self, peer: Peer, kind: Kind, size: int, records: bytes) -> None:
        """Add the connections that a member sent. Those that it found are used here from now on. Raises
        ValueError, KeyError if the records are malformed."""
        if kind is Kind.OFFSETS:
            self._table.expect_offsets(size, records)
            return
        added = self._table.add(size, records)
        if kind is Kind.FOUND:
            self.counters["found"] += added
            if added and peer is not self._buddy:
                self._copy(decode_records(size, records))
