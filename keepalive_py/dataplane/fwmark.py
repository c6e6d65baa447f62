"""Groups that are served by fwmark: IPVS, and the nf_tables table that marks its packets.

This layer wraps the dataplane `inner`. To its callers it looks like `inner`, except that a service by fwmark
also has the address ranges that get its mark (`ServiceEntry.fwmark_ranges`). Marking begins after the service
and its destinations have been added, and ends before the service is deleted.

A `Table` has the services and destinations of a dataplane. A `FwmarkTable` is the nf_tables table of one
address family. Its `marked` has the ranges of each service (a `Marked`): `read` refreshes them from the
kernel, and `change` replaces all of them.

The configuration names the nf_tables table. A table of that name with chains of another program is not
touched: opening fails then, as on a kernel without nf_tables.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from keepalive_py.dataplane.fullnat.snat import SnatDataplane
from keepalive_py.dataplane.fwmark_table import FwmarkTable, Marked
from keepalive_py.dataplane.interface import Dataplane, LetPass, ServiceCounters, StepError, nothing_passes
from keepalive_py.dataplane.layer import Layer, counters_of, read_in_slices
from keepalive_py.errors import KernelError
from keepalive_py.net import Family
from keepalive_py.plan.fwmarks import Coverage, FwmarkSettings
from keepalive_py.plan.steps import AddService, DeleteService, SetFwmarkRanges, Step
from keepalive_py.plan.table import FwmarkRange, ServiceKey, Table


def snat_layer(dataplane: Dataplane) -> SnatDataplane | None:
    """Return the dataplane's source NAT layer, which also watches nf_tables for changes by other programs.

    Only IPVS and the nftables dataplane have that layer. For the others the result is None.
    """
    inner = dataplane.inner if isinstance(dataplane, FwmarkDataplane) else dataplane
    return inner if isinstance(inner, SnatDataplane) else None


async def estimate_counters(
    dataplane: Dataplane, keys: Collection[ServiceKey] | None = None
) -> dict[ServiceKey, ServiceCounters]:
    """Return the counters for a display, in a time that does not grow with the number of sessions.

    If `keys` is given, the counters of other services may be missing.
    """
    if layer := snat_layer(dataplane):
        return await layer.estimate_counters(keys)
    return await (dataplane.counters() if keys is None else counters_of(dataplane, keys))


class _AddressBounds(NamedTuple):
    """The lowest and the highest address in a service's ranges."""

    ranges: tuple[FwmarkRange, ...]
    lowest: int
    highest: int


class FwmarkDataplane(Layer):
    """The dataplane `inner` with services by fwmark."""

    supports_fwmarks = True

    def __init__(self, inner: Dataplane, settings: FwmarkSettings, *, namespace: str | None = None) -> None:
        self.inner = inner
        self.name = inner.name
        self._settings = settings
        self._namespace = namespace
        self._tables: list[FwmarkTable] = []
        self._bounds_cache: dict[ServiceKey, _AddressBounds] = {}
        self._lock = asyncio.Lock()

    async def open(self) -> None:
        """Open the tables; `inner` is already open. Raises FeatureMissing, KernelError."""
        try:
            for family in Family:
                self._tables.append(FwmarkTable(self._settings, family, self._namespace))
                self._tables[-1].read()
        except BaseException:
            self._close_tables()
            raise

    async def close(self) -> None:
        self._close_tables()
        await self.inner.close()

    def _close_tables(self) -> None:
        while self._tables:
            self._tables.pop().close()

    @property
    def _marked(self) -> Marked:
        return {key: ranges for table in self._tables for key, ranges in table.marked.items()}

    def services_in_rules(self) -> Collection[ServiceKey]:
        """Return the services that have nf_tables rules, even if IPVS no longer has the services."""
        of_inner = self.inner.services_in_rules() if isinstance(self.inner, Layer) else ()
        return {*self._marked, *of_inner}

    def _change(self, marked: Marked) -> None:
        for table in self._tables:
            table.change(marked)

    # ------------------------------------------------------------ the table

    def watch(self, changed: Callable[[], None]) -> None:
        # The inner layer has the monitor of nf_tables. Add our tables to those that it watches.
        if isinstance(self.inner, SnatDataplane):
            self.inner.other_tables += self._tables
        self.inner.watch(changed)

    async def read(self) -> Table:
        return await self.read_in_slices(nothing_passes)

    async def read_in_slices(self, let_pass: LetPass) -> Table:
        """Return the table of `inner`, with the ranges of each service.

        If the ranges cannot be read, the last known ones are used, so that IPVS is still maintained.
        `inner` awaits `let_pass` between slices of its reading, so that urgent changes need not wait.
        """
        table = await read_in_slices(self.inner, let_pass)
        async with self._lock:
            for marks in self._tables:
                with contextlib.suppress(KernelError, OSError):
                    marks.read()
        for key, ranges in self._marked.items():
            if key in table:
                table[key] = replace(table[key], fwmark_ranges=ranges)
        return table

    async def apply(self, steps: Sequence[Step]) -> list[StepError]:
        """Remove marks, then change `inner`, then add or change marks."""
        marking = [step for step in steps if isinstance(step, SetFwmarkRanges)]
        deleted = [step for step in steps if isinstance(step, DeleteService)]
        async with self._lock:
            self._remove_marks(deleted)
            refusals = await self.inner.apply(
                [step for step in steps if not isinstance(step, SetFwmarkRanges)]
            )
            absent = {
                refusal.step.service.key for refusal in refusals if isinstance(refusal.step, AddService)
            }
            refusals += [StepError(step, errno.ESRCH) for step in marking if step.key in absent]
            refusals += self._apply_marks([step for step in marking if step.key not in absent])
        return refusals

    def _remove_marks(self, deleted: Sequence[DeleteService]) -> None:
        """Remove the marks of deleted services. An error is ignored: the next reading finds what is left."""
        if gone := {step.key for step in deleted}:
            with contextlib.suppress(KernelError, OSError):
                self._change({key: ranges for key, ranges in self._marked.items() if key not in gone})

    def _apply_marks(self, steps: Sequence[SetFwmarkRanges]) -> list[StepError]:
        if not steps:
            return []
        try:
            self._set_ranges({step.key: step.ranges for step in steps})
        except KernelError as error:
            return [StepError(step, error.errno, error.hint) for step in steps]
        except OSError as error:
            return [StepError(step, error.errno or errno.EIO) for step in steps]
        return []

    def _set_ranges(self, ranges: Marked) -> None:
        """Give ranges to services, and take overlapping ones from other services.

        The kernel refuses some overlapping ranges and accepts others. If it accepted them, it would be
        undefined which mark a packet gets.
        """
        before = self._marked
        after = before | ranges
        for family in Family:
            added = Coverage(
                item for key, key_ranges in ranges.items() if key.family is family for item in key_ranges
            )
            for key, key_ranges in before.items():
                if key.family is not family or key in ranges:
                    continue
                # A quick test by addresses alone spares most services the comparison of each range.
                if added.reaches(*self._address_bounds(key, key_ranges)):
                    after[key] = tuple(item for item in key_ranges if not added.overlaps(item))
        self._change(after)

    def _address_bounds(self, key: ServiceKey, key_ranges: tuple[FwmarkRange, ...]) -> tuple[int, int]:
        """Return the lowest and the highest address of a service, cached while its ranges are the same."""
        known = self._bounds_cache.get(key)
        if known is None or known.ranges is not key_ranges:
            lowest = min((int(item.first) for item in key_ranges), default=0)
            highest = max((int(item.last) for item in key_ranges), default=-1)
            known = _AddressBounds(key_ranges, lowest, highest)
            self._bounds_cache[key] = known
        return known.lowest, known.highest

    async def unmet_requirements(self, table: Table) -> list[str]:
        return await self.inner.unmet_requirements(table)

    async def flush(self) -> None:
        async with self._lock:
            for table in self._tables:
                table.read()
                table.change({})
            await self.inner.flush()
