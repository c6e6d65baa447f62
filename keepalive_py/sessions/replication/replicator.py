"""Session replication on one node: copies its connections to others, keeps theirs, and finds those of unknown
packets."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter, deque
from collections.abc import Container, Iterable, Sequence
from itertools import chain, islice
from typing import Final

from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.conntrack_changes import (
    Ends,
    Record,
    extract_ends,
    extract_server_ends,
    select_destinations,
)
from keepalive_py.net import Protocol
from keepalive_py.problem import Problem
from keepalive_py.sessions.replication.holdings import (
    CLOSED_STATES,
    CLOSING_STATES,
    buddy_of,
    is_open,
    keeps_copies,
)
from keepalive_py.sessions.replication.keeper import Keeper
from keepalive_py.sessions.replication.messages import (
    MAX_RECORDS,
    TIME,
    Kind,
    Settings,
    Status,
    decode_ends,
    decode_records,
    encode,
    encode_records,
    join_records,
)
from keepalive_py.sessions.replication.offsets import encode_offsets
from keepalive_py.sessions.replication.peer import SILENCE_LIMIT, Peer, create_contexts
from keepalive_py.sessions.replication.pending import (
    LINGER_TIME,
    MAX_MISSED,
    QUIET_TIME,
    Events,
    MissedEnds,
    PendingChanges,
)
from keepalive_py.sessions.replication.resets import send_resets
from keepalive_py.sessions.replication.rules import FORGET_TIME
from keepalive_py.sessions.replication.server import ReplicationServer
from keepalive_py.sessions.replication.table import ConnectionTable
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.tasks import cancel_and_wait

BATCH_TIME: Final = 0.2  # s in which events are collected: one message costs as much as 30 connections
RECENT_BATCHES: Final = round(2 * SILENCE_LIMIT / BATCH_TIME)  # a member is gone before that is noticed
MIN_COUNT_INTERVAL, MAX_COUNT_INTERVAL = 10.0, 300.0  # s
EXCHANGE_TIME: Final = 3.0  # s after a change of members in which their copies may still arrive
MIN_END_AGE: Final = 1.5  # s: idle times are rounded up, so a lower age would delete an entry in use
PURGE_PAUSE: Final = 0.01  # s between two messages, in which a member can answer pings
MAX_COUNT_DUTY_CYCLE: Final = 0.001  # of a processor
RETRY_INTERVAL: Final = 0.5  # s between two messages with copies that were refused
RESET_TIME: Final = 1.0  # s that a reset waits for its connection. Later, its ports may be another one's


class Replicator:
    """Replicates the connections of this network namespace. `settings` cannot change; the next replicator
    can go on with `missed`."""

    def __init__(self, settings: Settings, table: ConnectionTable, missed: MissedEnds | None = None) -> None:
        """Raises KernelError, and OSError, as when the certificate cannot be read."""
        connecting, listening = create_contexts(settings)
        self.settings = settings
        self.counters: Counter[str] = Counter(refused=0)
        self._loop = asyncio.get_running_loop()
        self._table = table
        self._pending = PendingChanges(settings.copy_after - BATCH_TIME / 2)  # the mean age of an event
        self._local = frozenset(settings.local_addresses)
        self._keeper = Keeper(table, self._pending, self.counters, self._local)
        self._disputed: list[Ends] = []  # those of the keeper, after the members have deleted their copies
        self._missed = missed or MissedEnds()
        for ends, age in table.read_doubted_resets():
            self._missed.add([ends], self._loop.time() - age)
        self._recent: deque[tuple[list[Ends], float, Sequence[Record]]] = deque(maxlen=RECENT_BATCHES)
        self._resets: deque[tuple[float, dict[Ends, int]]] = deque()  # with the time when they came
        self._purge = asyncio.Event()
        self._server = ReplicationServer(settings, listening, self._keeper, self.counters)
        self._virtual = {address for address, _, _ in settings.services}
        self._buddy: Peer | None = None
        self._copied_at = math.inf  # when the last of all connections was sent to the buddy
        self._lost_at = -math.inf  # when an open entry first vanished after the last answer of a member
        self._refused: set[Ends] = set()  # by a member that should keep them
        self._used = self._copies = 0  # connections that are used here, and copies for others
        self._copy_all = asyncio.Event()
        self._copying = Condition()
        self._peers = [
            Peer(address, settings, connecting, self._on_entries, self._on_member_change)
            for address in settings.members
            if address != settings.own
        ]
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Listen for other members. Raises OSError."""
        await self._server.start()
        self._loop.add_reader(self._table.packets, self._ask_for_packets)
        self._loop.add_reader(self._table.resets, self._ask_for_resets)
        self._tasks = [
            self._loop.create_task(self._copy_repeatedly(), name="copies"),
            self._loop.create_task(self._retry_repeatedly(), name="refused copies"),
            self._loop.create_task(self._send_repeatedly(), name="changes"),
            self._loop.create_task(self._purge_repeatedly(), name="old copies"),
            self._loop.create_task(self._count_repeatedly(), name="counts"),
        ]

    async def close(self) -> None:
        """Send what the kernel and this replicator have held back, and disconnect."""
        self._loop.remove_reader(self._table.packets)
        self._loop.remove_reader(self._table.resets)
        with log.guard("copying connections"):
            self._table.end_reports()
            self._note_events((await self._table.read_events(self._virtual))[0])
        for step in range(1, round(LINGER_TIME / BATCH_TIME) + 1):  # so that each end keeps its time
            self._send_changes(self._loop.time() + step * BATCH_TIME)
        self._send_changes(math.inf)
        self._note_missed()  # the members may be closing too
        for peer in self._peers:
            peer.close()
        self._server.close()
        self._copying.forget()
        await cancel_and_wait(self._tasks)

    def start_over(self) -> None:
        """Compare all connections with the members, since events or members may have been missed."""
        self._copied_at = math.inf
        self._copy_all.set()
        self._purge.set()

    @property
    def waits_for_members(self) -> bool:
        """A node that is cut off takes its real servers for dead, and deletes their connections. These go on
        elsewhere, so their packets must get no reset before a member could be asked."""
        return self._buddy is None and self._answered_at() < self._lost_at > self._loop.time() - FORGET_TIME

    def _answered_at(self) -> float:
        return max((peer.confirmed_at for peer in self._peers), default=-math.inf)

    def status(self) -> Status:
        needed = math.inf if self._refused else max(self._copied_at, self._loop.time() - SILENCE_LIMIT)
        return Status(
            is_complete=all(peer.has_answered for peer in self._peers),
            buddy="" if self._buddy is None else self._buddy.address,
            is_copied=self._buddy is not None and self._buddy.confirmed_at >= needed,
            connections=self._used,
            copies_held=self._copies,
            peers={peer.address: peer.status() for peer in self._peers},
            counters=dict(self.counters),
        )

    # ------------------------------------------------------------ our connections

    async def _send_repeatedly(self) -> None:
        while True:
            await asyncio.sleep(BATCH_TIME)
            is_complete = False  # after an error, the events that were read are gone
            with log.guard("copying connections"):
                events, has_overflowed = await self._table.read_events(self._virtual)
                reopened = self._note_events(events)
                self._send_changes(self._loop.time())
                self._send_to_all(encode_records(Kind.LOST, events.lost))
                has_lost = any(ends[0] == Protocol.TCP for ends in chain(events.lost, events.deleted))
                if has_lost and self._lost_at < self._answered_at():
                    self._lost_at = self._loop.time()
                self._forget_guests(reopened, spared=())
                disputed, self._disputed, self._keeper.disputed = self._disputed, self._keeper.disputed, []
                self._copy_again(disputed)
                is_complete = not has_overflowed
                if has_overflowed:
                    log.frequent_event(
                        "Session replication: the queue of conntrack events overflowed (too many new "
                        "connections, or too little CPU); copying all connections again"
                    )
            if not is_complete:
                self.counters["lost_events"] += 1
                self.start_over()

    def _note_events(self, events: Events) -> list[Ends]:
        """Add them to the pending changes, and return the entries that a SYN has opened again."""
        reopened = self._table.read_reopened()  # members may have what these entries were before
        self._pending.share([*extract_server_ends(self._missed.discard(events.opened)), *reopened])
        self._pending.update(events, self._loop.time())
        return reopened

    def _send_changes(self, due: float) -> None:
        """Tell all members of the connections that have ended or begun: any of them may have an entry."""
        opened, closed, abandoned, *_ = self._pending.take(due)
        self.counters["ended"] += len(closed) + len(abandoned)
        self._send_to_all(encode_records(Kind.ENDED, closed))
        self._forget_guests(closed, spared=CLOSED_STATES)
        for size, body in join_records(abandoned):
            self._end_everywhere(size, body, QUIET_TIME)
        self._recent.append(([*closed, *abandoned], min(due - LINGER_TIME, self._loop.time()), opened))
        if not self._are_all_connected():
            self._note_missed()
        self._copy(opened, are_new=True)

    def _send_to_all(self, messages: Iterable[bytes]) -> None:
        if listed := list(messages):
            for peer in self._peers:
                peer.send(listed)

    def _end_everywhere(self, size: int, ends: bytes, age: float) -> None:
        """This node may have them as open, too: it got them back, or conntrack has doubted their reset."""
        self._keeper.forget_idle(size, ends, age, CLOSING_STATES)  # the client may still send
        for peer in self._peers:
            if peer.has_welcomed:
                peer.send([encode(Kind.ENDED_BEFORE, size, TIME.pack(age) + ends)])
            else:
                peer.send([encode(Kind.STALE, size, ends)])

    def _copy(self, records: Sequence[Record], *, are_new: bool = False) -> None:
        """Send connections to the members that keep them. New ones take their ports on all members."""
        self.counters["copied"] += len(records)
        for size, body in join_records(records):
            offsets = encode_offsets(self._table, self.settings, size, body)
            for peer in self._peers:
                keeps = keeps_copies(body[0], is_buddy=peer is self._buddy)
                if are_new and keeps and peer.has_welcomed:
                    peer.send([*offsets, encode(Kind.OPENED, size, body)])
                    continue
                if are_new:
                    peer.send(encode_records(Kind.ENDED, extract_ends(decode_records(size, body))))
                if keeps:
                    peer.send([*offsets, encode(Kind.COPY, size, body)])

    def _forget_guests(self, ends: Sequence[Ends], spared: Container[int]) -> None:
        """Delete those that are idle and have another node's local address. Such an entry, which saw only a
        part of its end or none, would block the next connection from that port."""
        if self._local:
            for size, body in join_records(set(ends).difference(select_destinations(ends, self._local))):
                self._keeper.forget_idle(size, body, LINGER_TIME, spared)

    def _copy_again(self, ends: Iterable[Ends]) -> None:
        for size, body in join_records(ends):
            found = self._table.find(size, body)
            records = self._pending.exclude_new(list(filter(is_open, found)))
            busy = {record for record in records if self._table.timeouts.is_busy(record, found[record])}
            self._copy(sorted(busy), are_new=True)
            self._copy([record for record in records if record not in busy])

    # ------------------------------------------------------------ changes of members

    def _are_all_connected(self) -> bool:
        return all(peer.is_connected for peer in self._peers)

    def _on_member_change(self) -> None:
        """Choose the buddy, and copy everything: a dead member's connections have only one copy left."""
        alive = {peer.address: peer for peer in self._peers if peer.is_connected}
        buddy = buddy_of(self.settings.own, alive)
        self._buddy = None if buddy is None else alive[buddy]
        self.start_over()

    def _note_missed(self) -> None:
        while self._recent:
            ended, ended_at, opened = self._recent.popleft()
            self._missed.add(ended, ended_at)
            self._missed.discard(opened)  # an earlier end would delete their copies

    async def _purge_repeatedly(self) -> None:
        """Delete the entries of connections whose end a member has missed. It copies them on when it returns,
        also to this node, so that is done twice."""
        while True:
            await self._purge.wait()
            self._purge.clear()
            with log.guard("deleting old copies"):
                self._note_missed()  # first, since these may be older than what the table shows
                await self._compare_closed()
                await self._delete_missed()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(EXCHANGE_TIME):
                        await self._purge.wait()
                    continue  # the member is back already, or another has gone
                await self._delete_missed()
                if self._are_all_connected() and not self._purge.is_set():
                    self._missed.clear()

    async def _compare_closed(self) -> None:
        """These connections may have ended unnoticed, and their ports may be in use on another node now."""
        closed = await self._table.read_closed(self._virtual, MAX_MISSED)
        for size, body in join_records(closed):
            records = decode_records(size, body)
            for record, ends in zip(records, extract_server_ends(records), strict=True):
                if closed[record] < math.inf:  # rounded up: the last packet must not seem to follow the end
                    self._missed.add([ends], self._loop.time() - max(closed[record] - 1, 0))
            self._send_to_all(encode_records(Kind.FIND, extract_ends(records)))
            await asyncio.sleep(PURGE_PAUSE)

    async def _delete_missed(self) -> None:
        self._note_missed()
        for ended_at, size, body in self._missed.batches():
            self._end_everywhere(size, body, max(self._loop.time() - ended_at, MIN_END_AGE))
            await asyncio.sleep(PURGE_PAUSE)

    async def _copy_repeatedly(self) -> None:
        """Copy all connections when something changed, and those that are used here before their copies
        expire."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._table.timeouts.copy / 3):
                    await self._copy_all.wait()
            copies_too = self._copy_all.is_set()
            self._copy_all.clear()
            try:
                await self._copy_table(copies_too=copies_too)
                self._copying.clear()
            except (KeepaliveError, OSError) as error:
                problem = Problem(
                    "copies_missing", "cannot copy the connections", "", str(error), "see the log"
                )
                self._copying.report(problem, f"Session replication: {error}; trying again")
                await asyncio.sleep(1)
                self._copy_all.set()

    async def _copy_table(self, *, copies_too: bool) -> None:
        buddy = self._buddy
        async for used, copies in self._table.read_all():
            ours = select_destinations(used + copies if copies_too else used, self._virtual)
            self._copy(self._pending.exclude_new(ours))
            if buddy is not None:
                await buddy.drain()
        if copies_too and buddy is not None and not self._copy_all.is_set():
            self._copied_at = self._loop.time()
            buddy.ping()

    async def _retry_repeatedly(self) -> None:
        """Send refused copies again, unless they have ended. The cause may last, so that is done slowly."""
        while True:
            await asyncio.sleep(RETRY_INTERVAL)
            if some := set(islice(self._refused, MAX_RECORDS)):
                self._refused -= some
                with log.guard("copying connections"):
                    self._copy_again(some)
                self._copied_at = max(self._copied_at, self._loop.time())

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

    def _ask_for_packets(self) -> None:
        """Ask all members for the connections of packets that are unknown here."""
        packets = self._table.read_packets()
        self.counters["unknown_packets"] += len(packets)
        self._send_to_all(encode_records(Kind.FIND, packets))

    def _ask_for_resets(self) -> None:
        resets, now = self._table.read_resets(), self._loop.time()
        self._resets.append((now, resets))
        while self._resets[0][0] < now - RESET_TIME:
            self._resets.popleft()
        self._send_to_all(encode_records(Kind.FIND, resets))

    def _on_entries(self, peer: Peer, kind: Kind, size: int, body: bytes) -> None:
        """Take an answer of a member. Connections that it found are used here from now on. Raises
        ValueError, KeyError if it is malformed."""
        if kind is Kind.OFFSETS:
            self._table.expect_offsets(size, body)
        elif kind is Kind.OURS:
            self._keeper.add(size, body)
        elif kind is Kind.REFUSED:
            if body and keeps_copies(body[0], is_buddy=peer is self._buddy):
                self._refused.update(decode_ends(size, body))
        elif found := self._keeper.add(size, body)[0]:
            self.counters["found"] += found
            records = decode_records(size, body)
            if peer is not self._buddy:
                self._copy(list(filter(is_open, records)))
            self._repeat_resets({*extract_ends(records), *extract_server_ends(records)})

    def _repeat_resets(self, found: set[Ends]) -> None:
        recent = (resets for at, resets in self._resets if at >= self._loop.time() - RESET_TIME)
        try:
            send_resets([(ends, resets.pop(ends)) for resets in recent for ends in resets.keys() & found])
        except OSError as error:
            log.frequent_event(f"Session replication: cannot pass on a reset: {error.strerror}")
