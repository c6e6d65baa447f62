"""The one loop of the main process that repairs our nf_tables tables after changes by other programs.

The tables of services, local addresses and groups are not here: they are a part of the dataplane's table.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, NamedTuple, TypeVar

from keepalive_py.dataplane.fwmark import snat_layer
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.errors import KeepaliveError, KernelError
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import CLIENTS_TABLE, LIMITS_TABLE, PRIVATE, TABLES
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition
from keepalive_py.system.switch_interval import short_switch_interval

T = TypeVar("T")
Repair = Callable[[], Awaitable[None]]

INTERVAL: Final = 0.5  # s between two rounds of the loop
# After another program's change, these tables are repaired only once the services are back. They take long to
# write on a large node, and clients are served without them.
AFTER_SERVICES: Final = (LIMITS_TABLE, CLIENTS_TABLE)
FAILURE: Final = Problem("internal_error", "the nftables tables are not repaired", remedy="see the log")


class _PeriodicRepair(NamedTuple):
    repair: Repair
    interval: float
    is_known_intact: Callable[[], bool]


class TableReconciler:
    """The reconciler of our tables: a loop that calls the repair function of each, while there is any.

    The loop sleeps while the monitor of nf_tables vouches for all tables. The owner of a table reports the
    failures of its repair.

    `wait_written` returns when the dataplane has got the changes that are pending."""

    def __init__(
        self, dataplane: Dataplane, wait_written: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        self._wait_written = wait_written
        # Pending while the writer restores the services after another program's change.
        self._restoring: asyncio.Future[None] | None = None
        self.on_foreign_change: list[Callable[[], None]] = []  # other components append their callbacks
        self._repairs: dict[str, _PeriodicRepair] = {}
        self._due: dict[str, float] = {}
        # The task that repeats `_repair`, and reports FAILURE if that raises. None without any table.
        self._loop: Condition | None = None
        self._is_asleep = False  # the loop has no timer
        # The dataplane's layer for source NAT has the monitor of nf_tables, which reports changes by other
        # programs. The layer is None unless the dataplane is IPVS or nftables.
        self._snat_layer = snat_layer(dataplane)
        if self._snat_layer is not None:
            self._snat_layer.on_foreign_change = self._on_foreign_change
            self._snat_layer.on_other_change = self._repair_now

    @property
    def is_restoring_services(self) -> bool:
        return self._restoring is not None

    def watch(self, table: NamedTable, namespace: str | None) -> None:
        """Register a table with the dataplane's monitor of nf_tables, if there is one for that namespace.

        The table then needs to be read only after another program has changed it. Raises OSError.
        """
        monitor = self._snat_layer.monitor if self._snat_layer else None
        if monitor is not None and monitor.namespace == namespace:
            monitor.watch(table)

    def add(
        self, name: str, repair: Repair, is_known_intact: Callable[[], bool], every: float = INTERVAL
    ) -> None:
        """Call `repair` at intervals of `every` seconds, and at once after another program's change.

        That is left out while `is_known_intact`: a monitor watches the table, and has seen no such change.
        """
        self._repairs[name] = _PeriodicRepair(repair, every, is_known_intact)
        if self._loop is None:
            self._loop, self._is_asleep = Condition(), False
            self._loop.start(self._repair, FAILURE, every=self._next_pause, is_due=False)
        elif self._is_asleep:
            self._loop.wake()

    def _next_pause(self) -> float | None:
        return None if self._is_asleep else INTERVAL

    def drop(self, name: str) -> None:
        self._repairs.pop(name, None)
        if not self._repairs and self._loop is not None:
            self._loop.cancel()
            self._loop = None
            if self._restoring is not None:
                self._restoring.cancel()

    def _on_foreign_change(self) -> None:
        if self._loop is not None and self._wait_written is not None and self._restoring is None:
            self._restoring = asyncio.ensure_future(self._wait_written())
            self._restoring.add_done_callback(self._on_restored)
        self._repair_now()
        for wake in self.on_foreign_change:
            wake()

    def _on_restored(self, _: object) -> None:
        self._restoring = None
        self._repair_now()

    def _repair_now(self) -> None:
        self._due.clear()
        if self._loop is not None:
            self._loop.wake()

    async def _repair(self) -> None:
        self._is_asleep = False
        # TABLES gives the order of the repairs.
        for name in TABLES:
            if self.is_restoring_services and name in AFTER_SERVICES:
                continue
            if name not in self._repairs:
                continue
            now = time.monotonic()
            if now >= self._due.get(name, 0):
                repair, every, is_known_intact = self._repairs[name]
                # Take the last round within `every`, instead of the first after it. With `every` 2 s, the
                # repair is due after 1.5 s, and a round follows within INTERVAL.
                self._due[name] = now + every - INTERVAL
                if not is_known_intact():
                    await repair()
        self._is_asleep = all(each.is_known_intact() for each in self._repairs.values())


class ManagedTable:
    """A table that the `reconciler` repairs after changes by other programs.

    Call `write` with each new content, and `close` at the end. If a repair fails, the `owner` is woken, and
    its next `write` tries again and reports the error.

    `kind` is the class that accesses the kernel's table. Without `adopts`, a table that is already in the
    kernel is replaced instead of reused. The methods work in a thread, and raise KeepaliveError and OSError.
    """

    def __init__(
        self,
        reconciler: TableReconciler,
        name: str,
        owner: Condition | None = None,
        *,
        adopts: bool = True,
        every: float = INTERVAL,
        kind: type[NamedTable] = NamedTable,
    ) -> None:
        self._reconciler = reconciler
        self._name = name
        self._owner = owner
        self._adopts = adopts
        self._every = every
        self._kind = kind
        self.kernel: NamedTable | None = None
        self._wanted = Objects()
        # The content of the last successful write. None during a write, and after a failed write or repair:
        # the next `write` is then not skipped, and repairs pause until it has succeeded.
        self._written: Objects | None = None
        # A thread keeps running when its caller is cancelled, so the next call has to wait for it.
        self._lock = threading.Lock()

    async def write(self, wanted: Objects, namespace: str | None = None) -> None:
        """Make the table have just these objects; without chains, remove it."""
        # Objects are compared by identity, so a caller passes the same one to avoid a write.
        if wanted is self._written:
            return
        if self.kernel is None:
            self.kernel = self._kind(self._name, namespace)
            self._reconciler.watch(self.kernel, namespace)
        self._written = None
        self._wanted = wanted
        await self.use(self._write)
        self._written = wanted
        if wanted.chains:
            self._reconciler.add(self._name, self._repair, self._is_known_intact, self._every)
        else:
            self._reconciler.drop(self._name)

    def _write(self, table: NamedTable) -> None:
        # Read the attribute here, so that the latest content is written even if an older thread runs last.
        wanted = self._wanted
        # A table with a PRIVATE name must be owned by our socket, so that a flush of the ruleset spares it.
        # `own` creates the table in that way and sets `owner_flags`, or returns False if the kernel cannot.
        must_be_owned = wanted.chains and self._name.endswith(PRIVATE)
        if must_be_owned and not (table.owner_flags or table.own()):
            raise KernelError("own a table", errno.EOPNOTSUPP)
        table.keep(wanted, adopts=self._adopts)  # writes the objects, and remembers them for repairs

    async def use(self, work: Callable[[NamedTable], T]) -> T:
        with short_switch_interval():
            return await asyncio.to_thread(self.use_blocking, work)

    def use_blocking(self, work: Callable[[NamedTable], T]) -> T:
        with self._lock:
            if self.kernel is None:
                raise KernelError(f"use the table {self._name}", errno.EBADF, "it is closed")
            return work(self.kernel)

    async def close(self, *, keep_table: bool) -> None:
        """Close the table, and remove it unless `keep_table`. A table that our socket owns never stays."""
        self._reconciler.drop(self._name)
        table = self.kernel
        self.kernel = None
        self._written = None
        if table is not None:
            await asyncio.to_thread(partial(self._close, table, keep_table=keep_table))

    def _close(self, table: NamedTable, *, keep_table: bool) -> None:
        with self._lock, contextlib.closing(table):
            if table.owner_flags or not keep_table:
                table.remove()

    def _is_known_intact(self) -> bool:
        """Return whether the monitor has seen no foreign change. This needs no request, and so no thread."""
        return self.kernel is not None and self.kernel.monitor is not None and self.kernel.is_intact()

    async def _repair(self) -> None:
        try:
            if self._written is not None:
                await self.use(self._kind.repair)
        except (KeepaliveError, OSError):
            self._written = None
            if self._owner is not None:
                self._owner.wake()
