"""Session replication on one node: copies its connections to others, keeps theirs, and finds those of unknown
packets."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable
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
    CLOCK_ERROR,
    End,
    Stamped,
    buddy_of,
    is_open,
    keeps_copies,
)
from keepalive_py.sessions.replication.journal import Journal, Report, group_reports
from keepalive_py.sessions.replication.keeper import Keeper
from keepalive_py.sessions.replication.messages import (
    MAX_RECORDS,
    Kind,
    Settings,
    Status,
    decode_ends,
    decode_stamped,
    encode,
    encode_records,
)
from keepalive_py.sessions.replication.peer import SILENCE_LIMIT, Peer, create_contexts
from keepalive_py.sessions.replication.pending import LINGER_TIME, Events, PendingChanges
from keepalive_py.sessions.replication.resets import send_resets
from keepalive_py.sessions.replication.rules import ENDED, FORGET_TIME, HEARTBEAT_TIME, REOPENED, RESETS
from keepalive_py.sessions.replication.sender import Sender
from keepalive_py.sessions.replication.server import ReplicationServer
from keepalive_py.sessions.replication.table import ConnectionTable
from keepalive_py.system import disk, log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.pacing import FOLLOW_UP, Pace
from keepalive_py.system.tasks import cancel_and_wait, start_loop

BATCH_TIME: Final = 0.2  # s in which events are collected: one message costs as much as 30 connections
MIN_COMPARE_INTERVAL, COMPARE_INTERVAL = 10.0, 30.0  # s
# Of a processor: comparisons are more frequent below the first share, and rarer above the second.
MIN_COMPARE_DUTY_CYCLE, MAX_COMPARE_DUTY_CYCLE = 0.001, 0.01
SETTLE_TIME: Final = 5.0  # s: a routine comparison leaves younger connections to their events
MAX_BUSY_TIME: Final = 0.02  # s after which other tasks get turns: a member without pongs counts as dead
BACKLOG_POLL_INTERVAL: Final = 0.05  # s
RETRY_INTERVAL: Final = 0.5  # s between two messages with copies that were refused
RESET_TIME: Final = 1.0  # s that a reset waits for its connection. Later, its ports may be another one's


class Replicator:
    """Replicates the connections of this network namespace. Other members or certificates need another
    replicator, which can go on with `journal`."""

    def __init__(self, settings: Settings, table: ConnectionTable, journal: Journal | None = None) -> None:
        """Raises KernelError, and OSError, as when the certificate cannot be read."""
        connecting, listening = disk.call(
            settings.certificate, lambda: create_contexts(settings), wait=disk.STALL_TIME
        )
        self.settings = settings
        self.counters: Counter[str] = Counter(refused=0)
        self._loop = asyncio.get_running_loop()
        self._table = table
        self._pending = PendingChanges(settings.copy_after - BATCH_TIME / 2)  # the mean age of an event
        self._journal = journal or Journal()
        local = frozenset(settings.local_addresses)
        self._keeper = Keeper(table, self._journal, self._pending, self.counters, local)
        self._read_at = table.now()  # when the events were read last
        self._journal.note_gap(self._read_at)
        for ends, at in table.read_noted(REOPENED):
            self._keeper.reopen([ends], at)
        reported = list(table.read_noted(ENDED))  # the last of them have reached no replicator
        since = max((at for _, at in reported), default=0) - 2 * HEARTBEAT_TIME
        for ends, at in (*(each for each in reported if each[1] > since), *table.read_noted(RESETS)):
            self._journal.note([ends], End.after(at, at))
        self._resets: deque[tuple[float, dict[Ends, int]]] = deque()  # with the time when they came
        self._compare = asyncio.Event()
        self._server = ReplicationServer(
            settings, listening, self._keeper, self.counters, self._on_compare, self._on_compared
        )
        self._virtual = {address for address, _, _ in settings.services}
        self._copied_at = math.inf  # when the last of all connections was sent to the buddy
        self._lost_at = -math.inf  # when an open entry first vanished after the last answer of a member
        self._refused: set[Ends] = set()  # by a member that should keep them
        self._used = self._copies = 0  # connections that are used here, and copies for others
        self._must_copy_all = False
        self._audience: set[Peer] = set()  # the members that the next comparison is for
        self._copying = Condition()
        self._peers = [
            Peer(address, settings, connecting, table.now, self._on_entries, self._on_member_change)
            for address in settings.members
            if address != settings.own
        ]
        self._sender = Sender(settings, table, self._journal, self._peers)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Listen for other members. Raises OSError."""
        await self._server.start()
        self._loop.add_reader(self._table.packets, self._ask_for_packets)
        self._loop.add_reader(self._table.resets, self._ask_for_resets)
        self._tasks = [
            start_loop(self._compare_repeatedly, "copies"),
            start_loop(self._retry_repeatedly, "refused copies"),
            start_loop(self._send_repeatedly, "changes"),
        ]

    async def close(self) -> None:
        """Send what the kernel and this replicator have held back, and disconnect."""
        self._loop.remove_reader(self._table.packets)
        self._loop.remove_reader(self._table.resets)
        with log.guard("copying connections"):
            self._table.end_reports()
            await self._read_events()
            self._copy(self._pending.take(math.inf), are_new=True)
            for report in self._journal.take(math.inf):
                self._sender.report_late(report)
                self._journal.add(report._replace(is_own=False, is_certain=False))
        for peer in self._peers:
            peer.close()
        self._server.close()
        self._copying.forget()
        await cancel_and_wait(self._tasks)

    def set_pools(self, digest: bytes) -> None:
        """Compare the members' pools with another digest than that of the settings."""
        self._server.set_pools(digest)
        for peer in self._peers:
            peer.set_pools(digest)

    def set_services(self, settings: Settings) -> None:
        """Take settings that need no restart, after the kernel has their rules."""
        virtual = {address for address, _, _ in settings.services}
        has_new_address = not virtual <= self._virtual
        self.settings, self._virtual = settings, virtual
        self._keeper.set_local_addresses(frozenset(settings.local_addresses))
        self._server.set_services(settings)
        self._sender.set_services(settings)
        for peer in self._peers:
            peer.set_services(settings)
        if has_new_address:  # its first connections may have come before the rules
            self.start_over()

    def start_over(self) -> None:
        """Compare all connections with the members, since events or members may have been missed."""
        self._copied_at = math.inf
        self._must_copy_all = True
        self._compare.set()
        self._audience.update(self._peers)
        self._journal.note_gap(self._table.now())
        self._sender.broadcast([encode(Kind.COMPARE)])

    @property
    def waits_for_members(self) -> bool:
        """A node that is cut off takes its real servers for dead, and deletes their connections. These go on
        elsewhere, so their packets must get no reset before a member could be asked."""
        return (
            self._sender.buddy is None
            and self._answered_at() < self._lost_at > self._table.now() - FORGET_TIME
        )

    def _answered_at(self) -> float:
        return max((peer.confirmed_at for peer in self._peers), default=-math.inf)

    def status(self) -> Status:
        needed = math.inf if self._refused else max(self._copied_at, self._table.now() - SILENCE_LIMIT)
        return Status(
            is_complete=all(peer.has_answered for peer in self._peers),
            buddy="" if self._sender.buddy is None else self._sender.buddy.address,
            is_copied=self._sender.buddy is not None and self._sender.buddy.confirmed_at >= needed,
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
                has_overflowed = await self._read_events()
                await self._send_changes()
                is_complete = not has_overflowed
                if has_overflowed:
                    log.frequent_event(
                        "Session replication: the queue of conntrack events overflowed (too many new "
                        "connections, or too little CPU); copying all connections again"
                    )
            if not is_complete:
                self.counters["lost_events"] += 1
                self.start_over()

    async def _read_events(self) -> bool:
        """Take what the kernel has reported, and return whether it has lost events.

        Events have no time. A begin gets the latest possible one and an end an early one, so that an end
        concerns the connections of earlier batches, and never the next use of their ports."""
        events, has_overflowed = await self._table.read_events(self._virtual)
        before, now = self._read_at, self._table.now()
        self._read_at = now
        if reopened := self._table.read_reopened():
            self._pending.share(reopened)  # members may have what these entries were before
            self._keeper.reopen(reopened, now)
        if opened := self._pending.update(events.opened, now):
            self._journal.note_stamp(opened, now)
            ended = self._journal.look_up(opened)  # their starts in the kernel may precede these times
            self._keeper.stamp((ends for ends in ended if ended[ends].latest > before - LINGER_TIME), now)
        if any(events):
            self._report_ends(events, End(before + BATCH_TIME / 2, now + BATCH_TIME / 2), opened, reopened)
        return has_overflowed

    def _report_ends(self, events: Events, end: End, opened: set[Ends], reopened: list[Ends]) -> None:
        reports = [
            Report(self._pending.drop(events.closed), end, is_certain=True, is_own=True),
            Report(self._pending.drop(events.abandoned), end, is_own=True),
        ]
        # A member has these although they have begun in this batch. If one is open, the end came first.
        begun = opened.union(reopened) if reopened else opened
        if both := begun.intersection(chain(*(report.ends for report in reports))):
            alive = extract_server_ends(self._keeper.find_open(both))
            self._keeper.missing += alive
            brief = (both & opened).difference(alive)
            reports.append(Report(brief, End(end.latest, end.latest), is_own=True))
        for timeout, ends in events.expired:
            reports.append(Report(ends, End(end.earliest - timeout, end.latest - timeout), is_own=True))
        if reports := [report for report in reports if report.ends]:
            self.counters["ended"] += sum(len(report.ends) for report in reports)
            self._sender.report(reports)
        if events.lost:
            self._sender.broadcast(encode_records(Kind.LOST, events.lost))
        has_lost = any(ends[0] == Protocol.TCP for ends in chain(events.lost, events.deleted))
        if has_lost and self._lost_at < self._answered_at():
            self._lost_at = self._table.now()

    async def _send_changes(self) -> None:
        """Copy the connections that have lasted, correct the members, and delete what has ended."""
        keeper, now = self._keeper, self._table.now()
        self._copy(self._pending.take(now), are_new=True)
        if retired := keeper.retire_flows():
            self.counters["ended"] += len(retired.ends)
            self._sender.report([retired])
            self._sender.broadcast(encode_records(Kind.LOST, retired.ends))
        if keeper.ended or keeper.newer:
            ended, newer, keeper.ended, keeper.newer = keeper.ended, keeper.newer, {}, {}
            self._sender.report(group_reports(ended))
            self._sender.show(newer, self._peers)
        for report in self._journal.take(now):
            self._sender.report_late(report)
            keeper.forget(report)
            if self._table.now() > now + MAX_BUSY_TIME:
                await asyncio.sleep(0)
        if keeper.missing:
            missing, keeper.missing = keeper.missing, []
            self._copy_again(missing)
        self._journal.expire(now, is_member_away=not all(peer.is_connected for peer in self._peers))

    def _copy(self, stamped: Stamped, *, are_new: bool = False) -> None:
        self.counters["copied"] += len(stamped)
        if stamped:
            self._sender.copy(stamped, self._peers, are_new=are_new)

    def _copy_again(self, ends: Iterable[Ends]) -> None:
        """For a member without stamps, a connection with a packet in the last second counts as new."""
        held, recently = self._keeper.find_open(ends), self._table.now() - 1 - CLOCK_ERROR
        idle = dict(self._keeper.select_current(held))
        busy = {record: idle.pop(record) for record in list(idle) if held[record].last_packet >= recently}
        self._copy(busy, are_new=True)
        self._copy(idle)

    # ------------------------------------------------------------ comparing the tables

    def _on_member_change(self, changed: Peer) -> None:
        """Choose the buddy, and copy everything: a dead member's connections have only one copy left."""
        alive = {peer.address: peer for peer in self._peers if peer.is_connected}
        buddy = buddy_of(self.settings.own, alive)
        self._sender.buddy = None if buddy is None else alive[buddy]
        self._copied_at, self._must_copy_all = math.inf, True
        self._compare.set()
        if changed.is_connected:
            self._audience.add(changed)
            self._sender.catch_up(changed)

    def _on_compare(self, member: str) -> None:
        self._audience.update([peer for peer in self._peers if peer.address == member] or self._peers)
        self._compare.set()

    def _on_compared(self, member: str) -> None:
        for peer in self._peers:
            peer.has_compared |= peer.address == member

    async def _compare_repeatedly(self) -> None:
        """Send all connections when something may have been missed, and as a routine: the larger the table,
        the less often, but before copies expire."""
        small_table = Pace(FOLLOW_UP, share=MIN_COMPARE_DUTY_CYCLE, interval=0, max_pause=COMPARE_INTERVAL)
        large_table = Pace(FOLLOW_UP, share=MAX_COMPARE_DUTY_CYCLE, interval=MIN_COMPARE_INTERVAL)
        interval = 0.0
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(interval, self._table.timeouts.copy / 3)):
                    await self._compare.wait()
            newest = math.inf if self._compare.is_set() else self._table.now() - SETTLE_TIME
            copies_too, self._must_copy_all = self._must_copy_all, False
            audience, self._audience = self._audience if self._compare.is_set() else set(self._peers), set()
            self._compare.clear()
            started = time.thread_time()
            try:
                await self._send_table(audience, newest, copies_too=copies_too)
                self._copying.clear()
            except (KeepaliveError, OSError) as error:
                problem = Problem(
                    "copies_missing", "cannot copy the connections", "", str(error), "see the log"
                )
                self._copying.report(problem, f"Session replication: {error}; trying again")
                await asyncio.sleep(1)
                self._must_copy_all = True
                self._audience |= audience
                self._compare.set()
            cost = time.thread_time() - started
            interval = max(small_table.after(cost), large_table.after(cost))
            await self._wait_for_backlog()

    async def _wait_for_backlog(self) -> None:
        """Tables must not pile up at a member that is slow."""
        sent_at = self._table.now()
        for peer in self._peers:
            peer.ping()
        for _ in range(round(MIN_COMPARE_INTERVAL / BACKLOG_POLL_INTERVAL)):
            if all(peer.confirmed_at >= sent_at for peer in self._peers if peer.is_connected):
                return
            await asyncio.sleep(BACKLOG_POLL_INTERVAL)

    async def _send_table(self, audience: set[Peer], newest: float, *, copies_too: bool) -> None:
        """Send the entries with stamps up to `newest`, and count all. Without `copies_too` copies are only
        compared, since they would renew each other for ever."""
        buddy, count, copy_count = self._sender.buddy, 0, 0
        lasted = self._table.now() - self.settings.copy_after - 1
        present = [peer for peer in self._peers if peer in audience and peer.is_connected and peer.has_stamps]
        async for held in self._table.read_all():
            ours = select_destinations(held, self._virtual)
            count += len(ours)
            copy_count += sum(held[record].is_copy for record in ours)
            due = {record: held[record] for record in ours if held[record].stamp <= min(newest, lasted)}
            if newest > lasted:  # a short one may have ended since it was read, and nobody would be told
                young = [record for record in ours if lasted < held[record].stamp <= newest]
                due |= self._keeper.find_open(extract_ends(young))
            self._keeper.expiries.watch(due)
            kept = dict(self._keeper.select_current(due))
            if not copies_too:
                self._sender.show(
                    {record: kept.pop(record) for record in list(kept) if due[record].is_copy}, audience
                )
            self.counters["copied"] += len(kept)
            self._sender.copy(kept, audience, are_new=False)
            for peer in self._peers:
                await peer.drain()
        for peer in present:
            peer.send([encode(Kind.COMPARED)])
        self._used, self._copies = count - copy_count, copy_count
        if copies_too and buddy is not None and not self._must_copy_all:
            self._copied_at = self._table.now()

    async def _retry_repeatedly(self) -> None:
        """Send refused copies again, unless they have ended. The cause may last, so that is done slowly."""
        while True:
            await asyncio.sleep(RETRY_INTERVAL)
            if some := set(islice(self._refused, MAX_RECORDS)):
                self._refused -= some
                with log.guard("copying connections"):
                    self._copy_again(some)
                self._copied_at = max(self._copied_at, self._table.now())

    # ------------------------------------------------------------ unknown packets

    def _ask_for_packets(self) -> None:
        """Ask all members for the connections of packets that are unknown here."""
        packets = self._table.read_packets()
        self.counters["unknown_packets"] += len(packets)
        self._sender.broadcast(encode_records(Kind.FIND, packets))

    def _ask_for_resets(self) -> None:
        resets, now = self._table.read_resets(), self._table.now()
        self._resets.append((now, resets))
        while self._resets[0][0] < now - RESET_TIME:
            self._resets.popleft()
        self._sender.broadcast(encode_records(Kind.FIND, resets))

    def _on_entries(self, peer: Peer, kind: Kind, size: int, body: bytes, stamps: bytes) -> None:
        """Take an answer of a member. Connections that it found are used here from now on. Raises
        ValueError, KeyError if it is malformed."""
        if kind is Kind.OFFSETS:
            self._table.expect_offsets(size, body)
        elif kind is Kind.OURS:
            self._keeper.add(size, decode_stamped(size, body, stamps, peer.offset))
        elif kind is Kind.REFUSED:
            if body and keeps_copies(body[0], is_buddy=peer is self._sender.buddy):
                self._refused.update(decode_ends(size, body))
        else:
            self._on_found(peer, size, decode_stamped(size, body, stamps, peer.offset))

    def _on_found(self, peer: Peer, size: int, found: Stamped) -> None:
        if created := self._keeper.add(size, found, is_needed=True)[0]:
            self.counters["found"] += created
            self._journal.note_fetch(extract_server_ends(found), self._table.now())
            if peer is not self._sender.buddy:
                self._copy({record: stamp for record, stamp in found.items() if is_open(record)})
            self._repeat_resets(found)
        elif self._resets and self._resets[-1][0] >= self._table.now() - RESET_TIME:
            # A copy may have come first. An entry in use has refused the reset, and would again.
            held = self._keeper.find_open(extract_ends(found))
            self._repeat_resets([record for record in held if held[record].is_copy])

    def _repeat_resets(self, records: Collection[Record]) -> None:
        found = {*extract_ends(records), *extract_server_ends(records)}
        recent = (resets for at, resets in self._resets if at >= self._table.now() - RESET_TIME)
        try:
            send_resets([(ends, resets.pop(ends)) for resets in recent for ends in resets.keys() & found])
        except OSError as error:
            log.frequent_event(f"Session replication: cannot pass on a reset: {error.strerror}")
