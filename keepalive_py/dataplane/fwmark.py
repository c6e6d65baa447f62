"""Groups that are served by fwmark: IPVS, and the nf_tables table that marks its packets.

To its callers this is the inner dataplane, in which a service by fwmark also has the ranges that get its mark
(`ServiceEntry.fwmark_ranges`). Packets are marked after the service and its destinations were added, and
until the service is deleted.

The configuration names the table. A table of that name with chains of another program is not touched: opening
fails then, as on a kernel without nf_tables.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Callable, Collection, Mapping, Sequence

from keepalive_py.config.model import LvsSyncDaemon, LvsTimeouts
from keepalive_py.dataclasses import dataclass, field, replace
from keepalive_py.dataplane.interface import Dataplane, ServiceCounters, StepError
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import nft_fwmarks as wire
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.nft_socket import NfTables
from keepalive_py.net import Family, Protocol
from keepalive_py.plan.fwmarks import Coverage, FwmarkSettings
from keepalive_py.plan.steps import AddService, DeleteService, SetFwmarkRanges, Step
from keepalive_py.plan.table import FwmarkRange, ServiceKey, Table

NEEDS = "nf_tables with sets of concatenated ranges (CONFIG_NF_TABLES, Linux 5.6)"
TAMPERING_ERRORS = frozenset((errno.EEXIST, errno.ENOENT, errno.ENOTEMPTY, errno.EBUSY))

Ranges = dict[ServiceKey, tuple[FwmarkRange, ...]]


@dataclass(slots=True)
class Contents:
    """The content of the tables. `maps` has the protocols of item table that has our rules."""

    maps: dict[Family, set[Protocol]] = field(default_factory=dict)
    ranges: Ranges = field(default_factory=dict)


class FwmarkTable(NfTables):
    """Reads and changes the tables, one per address family."""

    needs = NEEDS

    def __init__(self, settings: FwmarkSettings, namespace: str | None = None) -> None:
        super().__init__(namespace)
        self._settings = settings

    def read(self) -> Contents:
        """Read the tables. Raises KernelError if another program uses one of them."""
        contents = Contents()
        for family in Family:
            chains = [wire.decode_chain(body) for body in self._dump(wire.dump_chains(family))]
            names = [name for table, name in chains if table == self._settings.table]
            if any(name != wire.CHAIN for name in names):
                raise self._foreign()
            rules = [nft.decode_rule(body) for body in self._dump(wire.dump_rules(self._settings, family))]
            maps_used = [name for _, name in rules]
            if (
                not names
                or len(set(maps_used)) < len(maps_used)
                or not set(maps_used) <= wire.PROTOCOLS.keys()
            ):
                continue
            contents.maps[family] = {wire.PROTOCOLS[name] for name in maps_used}
            for name in maps_used:
                self._read_map(family, name, contents.ranges)
        return contents

    def _foreign(self) -> KernelError:
        name = self._settings.table
        hint = (
            f"the nf_tables table {name} has chains of another program, set another name with nftables_ipvs"
        )
        return KernelError("mark the addresses of groups", errno.EEXIST, hint)

    def _read_map(self, family: Family, name: str, ranges: Ranges) -> None:
        ranges_by_key: dict[ServiceKey, list[FwmarkRange]] = {}
        for body in self._dump(wire.dump_elements(self._settings, family, name)):
            for element in wire.decode_elements(body, family, wire.PROTOCOLS[name]):
                ranges_by_key.setdefault(ServiceKey(family, fwmark=element.mark), []).append(element.range)
        for key, key_ranges in ranges_by_key.items():
            ranges[key] = tuple(sorted((*ranges.get(key, ()), *key_ranges)))

    def change(self, before: Contents, desired: Mapping[ServiceKey, tuple[FwmarkRange, ...]]) -> Contents:
        """Make the tables have exactly these ranges, in one transaction. Tables that another program
        changed are created again. Raises KernelError."""
        try:
            return self._changed(before, desired)
        except KernelError as error:
            if error.errno not in TAMPERING_ERRORS:
                raise
            self.read()  # raises if another program uses the table now
            return self._changed(Contents(), desired)

    def _changed(self, before: Contents, desired: Mapping[ServiceKey, tuple[FwmarkRange, ...]]) -> Contents:
        after = Contents(ranges={key: ranges for key, ranges in desired.items() if ranges})
        messages: list[bytes] = []
        for family in Family:
            keys = [key for key in after.ranges if key.family is family]
            if not keys:
                messages += [wire.delete_table(self._settings, family)] if family in before.maps else []
                continue
            maps, ranges = before.maps.get(family), before.ranges
            if maps is None:
                messages += wire.new_table(self._settings, family)
                maps, ranges = set(), {}
            old, new = _differences(family, ranges, after.ranges)
            lacking = {element.range.protocol for element in new} - maps
            for protocol in sorted(lacking):
                messages += wire.new_map(self._settings, family, protocol)
            after.maps[family] = maps | lacking
            messages += wire.change_elements(nft.DELETE_ELEMENT, self._settings, old)
            messages += wire.change_elements(nft.NEW_ELEMENT, self._settings, new)
        self.transact(messages)
        return after


def _differences(
    family: Family, before: Ranges, after: Ranges
) -> tuple[list[wire.FwmarkElement], list[wire.FwmarkElement]]:
    """Return the elements to remove and those to add. Unchanged services cost almost nothing."""
    removed: list[wire.FwmarkElement] = []
    added: list[wire.FwmarkElement] = []
    for key in dict.fromkeys((*before, *after)):
        old, new = before.get(key, ()), after.get(key, ())
        if key.family is family and old is not new and old != new:
            removed += (wire.FwmarkElement(family, item, key.fwmark) for item in set(old).difference(new))
            added += (wire.FwmarkElement(family, item, key.fwmark) for item in set(new).difference(old))
    return removed, added


class FwmarkDataplane:
    """The dataplane `inner` with services by fwmark."""

    supports_fwmarks = True

    def __init__(self, inner: Dataplane, settings: FwmarkSettings, *, namespace: str | None = None) -> None:
        self.inner = inner
        self.name = inner.name
        self._settings = settings
        self._namespace = namespace
        self._table: FwmarkTable | None = None
        self._contents = Contents()
        self._hulls: dict[ServiceKey, tuple[tuple[FwmarkRange, ...], int, int]] = {}
        self._lock = asyncio.Lock()

    @property
    def service_options(self) -> Collection[str]:
        return self.inner.service_options

    async def open(self) -> None:
        """Open the tables; `inner` is already open. Raises FeatureMissing, KernelError."""
        self._table = FwmarkTable(self._settings, self._namespace)
        try:
            self._contents = self._table.read()
        except BaseException:
            self._close_table()
            raise

    async def close(self) -> None:
        self._close_table()
        await self.inner.close()

    def _close_table(self) -> None:
        if self._table is not None:
            self._table.close()
            self._table = None

    @property
    def _open_table(self) -> FwmarkTable:
        if self._table is None:
            raise KernelError("use nf_tables", errno.EBADF, "the dataplane is not open")
        return self._table

    # ------------------------------------------------------------ the table

    def watch(self, changed: Callable[[], None]) -> None:
        self.inner.watch(changed)

    async def read(self) -> Table:
        """Return the table of `inner` with the ranges. If these cannot be read, the last known ones are used,
        so that IPVS is still maintained."""
        async with self._lock:
            table = await self.inner.read()
            with contextlib.suppress(KernelError, OSError):
                self._contents = self._open_table.read()
        for key, ranges in self._contents.ranges.items():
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
        """Remove the marks of deleted services. After an error the next reading finds the rest."""
        gone = {step.key for step in deleted if step.key in self._contents.ranges}
        if not gone:
            return
        kept = {key: ranges for key, ranges in self._contents.ranges.items() if key not in gone}
        try:
            self._contents = self._open_table.change(self._contents, kept)
        except (KernelError, OSError):
            self._contents = Contents()

    def _apply_marks(self, steps: Sequence[SetFwmarkRanges]) -> list[StepError]:
        if not steps:
            return []
        try:
            self._contents = self._set_ranges({step.key: step.ranges for step in steps})
        except KernelError as error:
            return [StepError(step, error.errno, error.hint) for step in steps]
        except OSError as error:
            return [StepError(step, error.errno or errno.EIO) for step in steps]
        return []

    def _set_ranges(self, ranges: Ranges) -> Contents:
        """Give ranges to services, and take overlapping ones from other services.

        The kernel refuses some overlapping ranges and accepts others, so it would be undefined which of them
        counts.
        """
        after = {**self._contents.ranges, **ranges}
        for family in Family:
            added = Coverage(
                item for key, key_ranges in ranges.items() if key.family is family for item in key_ranges
            )
            for key, key_ranges in self._contents.ranges.items():
                if key.family is family and key not in ranges and added.reaches(*self._hull(key, key_ranges)):
                    after[key] = tuple(item for item in key_ranges if not added.overlaps(item))
        return self._open_table.change(self._contents, after)

    def _hull(self, key: ServiceKey, key_ranges: tuple[FwmarkRange, ...]) -> tuple[int, int]:
        """Return the lowest and the highest address of a service, cached while its ranges are the same."""
        known = self._hulls.get(key)
        if known is None or known[0] is not key_ranges:
            lowest = min((int(item.first) for item in key_ranges), default=0)
            highest = max((int(item.last) for item in key_ranges), default=-1)
            known = self._hulls[key] = key_ranges, lowest, highest
        return known[1:]

    async def unmet_requirements(self, table: Table) -> list[str]:
        return await self.inner.unmet_requirements(table)

    async def flush(self) -> None:
        async with self._lock:
            self._contents = self._open_table.change(self._open_table.read(), {})
            await self.inner.flush()

    # ------------------------------------------------------------ the rest is that of `inner`

    async def counters(self, *, servers: bool = True) -> dict[ServiceKey, ServiceCounters]:
        return await self.inner.counters(servers=servers)

    async def timeouts(self) -> LvsTimeouts:
        return await self.inner.timeouts()

    async def set_timeouts(self, timeouts: LvsTimeouts) -> None:
        await self.inner.set_timeouts(timeouts)

    async def start_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        await self.inner.start_sync_daemon(daemon, master=master)

    async def stop_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        await self.inner.stop_sync_daemon(daemon, master=master)
