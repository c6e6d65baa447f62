"""FULLNAT on a stock kernel: IPVS translates the destination (NAT), nf_tables the source address.

To its callers this is an IPVS that has FULLNAT. A service with local addresses gets NAT destinations in IPVS
and an entry in the nf_tables table `keepalive_py`; reading combines the two again. The source address is in
place before a destination can get traffic, and is removed after the last destination. Services without local
addresses do not use nf_tables.

`FullnatSysctls.prepare` makes IPVS pass its connections to conntrack, and returns an errno and a hint for
each family that still lacks a setting, such as forwarding. `restore` undoes that after the last local
address.

One-packet scheduling does not work with FULLNAT: conntrack does not follow such datagrams.

A kernel with the FULLNAT patches has local addresses in IPVS (`in_kernel`): it gets every step unchanged.

`SnatDataplane` adds source NAT to any dataplane with NAT. Its subclasses are `FullnatSnatDataplane` below,
for IPVS, and `NftablesDataplane`. Two kinds of tables appear:

- A `Table` has the services with their destinations, as callers see them. A `Step` is one change of it, and a
  `LocalStep` adds or deletes a local address.
- The `SnatTable` is our table in nf_tables, and `Contents` is what we know to be in it. It maps each service
  to a *pool*, which here means the service's local addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from keepalive_py.config.model import Forwarding
from keepalive_py.dataplane.flows import ConnectionCounts
from keepalive_py.dataplane.fullnat.moved_connections import recounted
from keepalive_py.dataplane.fullnat.older_flows import OlderFlows
from keepalive_py.dataplane.fullnat.snat_table import Contents, LocalStep, Pools, SnatTable
from keepalive_py.dataplane.fullnat.sysctl import FullnatSysctls
from keepalive_py.dataplane.interface import Dataplane, LetPass, ServiceCounters, StepError, nothing_passes
from keepalive_py.dataplane.ipvs import IpvsDataplane
from keepalive_py.dataplane.layer import Layer, read_in_slices
from keepalive_py.dataplane.step_errors import service_of
from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.codecs.ipvs import TRANSLATED
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel.nft_socket import NfTables, NftablesMonitor
from keepalive_py.kernel.nft_table import has_table
from keepalive_py.kernel_resources import REPLICATION_TABLE
from keepalive_py.net import IPVS, Address, Family, Protocol, family_of
from keepalive_py.plan.steps import (
    AddDestination,
    AddLocalAddress,
    AddService,
    DeleteService,
    EditDestination,
    Step,
)
from keepalive_py.plan.table import Destination, ServiceEntry, ServiceKey, Table
from keepalive_py.system.switch_interval import TimeSlice

BATCH_SIZE: Final = 256  # steps between two turns of the event loop
# From so many steps on, the monitor of nf_tables is paused during a batch. The kernel would otherwise spend
# more time on the notifications than on the changes.
UNWATCHED_SIZE: Final = 4096


class Combined(NamedTuple):
    """A cached result of `_as_fullnat`: `entry` is the service `inner` with the local `addresses`.

    It is reused while both are unchanged, so that `diff` can compare entries by identity.
    """

    inner: ServiceEntry
    addresses: tuple[Address, ...]
    entry: ServiceEntry


class SnatDataplane(Layer):
    """A Dataplane that adds source NAT from local addresses to the dataplane `inner`, which has only NAT.

    `Layer` passes the calls for counters, timeouts and the sync daemon on to `inner`.
    """

    supports_fwmarks = False  # it does not mark the packets of groups; the layer in `dataplane.fwmark` does
    batch_size = BATCH_SIZE

    def __init__(self, inner: Dataplane, sysctls: FullnatSysctls, namespace: str | None) -> None:
        self._namespace = namespace
        self.inner = inner
        self._sysctls = sysctls
        self._snat_table: SnatTable | None = None
        self._snat_contents = Contents()
        # The services to which we have written FULLNAT destinations. IPVS returns those as NAT, and normally
        # the service's entry in nf_tables shows that they are FULLNAT. But that entry is missing if the local
        # addresses were refused, so the services are also recorded here.
        self._fullnat_services: set[ServiceKey] = set()
        self._combined: dict[ServiceKey, Combined] = {}  # of the last reading
        # Two callbacks for a change of our rules by another program. `_on_change` tells the table writer.
        # `on_foreign_change` tells the `TableReconciler`, because the change may have hit its tables too.
        self._on_change: Callable[[], None] | None = None
        self.on_foreign_change: Callable[[], None] = lambda: None
        self.on_other_change: Callable[[], None] = lambda: None  # of only the reconciler's own tables
        # Further tables for the monitor to watch. They must be added before the first reading.
        self.other_tables: list[NfTables] = []
        self.monitor: NftablesMonitor | None = None
        self._watched: list[NfTables] = []  # the tables of the dataplane
        self._lock = asyncio.Lock()

    async def open(self) -> None:
        await self.inner.open()

    @property
    def in_kernel(self) -> bool:
        """Return whether the kernel has the FULLNAT patches, so that `inner` needs no source NAT from us."""
        return False

    async def estimate_counters(
        self, keys: Collection[ServiceKey] | None = None
    ) -> dict[ServiceKey, ServiceCounters]:
        """Like `counters`, for displays: the open connections of a large table may come from a sample."""
        return await self.counters()

    async def close(self) -> None:
        self._sysctls.manager.close()
        await self.inner.close()
        if self.monitor is not None:
            asyncio.get_running_loop().remove_reader(self.monitor)
            self.monitor.close()
            self.monitor = None
        if self._snat_table is not None:
            self._snat_table.close()
            self._snat_table = None

    # ------------------------------------------------------------ reading

    async def read(self) -> Table:
        return await self.read_in_slices(nothing_passes)

    async def read_in_slices(self, let_pass: LetPass) -> Table:
        # Opening our table starts the monitor. Do that first, so that it sees each change after this reading.
        if self.other_tables and not self.in_kernel:
            with contextlib.suppress(FeatureMissing, KernelError, OSError):
                self._open_snat_table()
        table = await read_in_slices(self.inner, let_pass)
        if self.in_kernel:
            return table
        async with self._lock:
            self._snat_contents = await self._read_contents()
            unready_families = self._sysctls.prepare({key.family for key in self._snat_contents.services})
        await self._add_local_addresses(table, unready_families)
        return table

    async def _add_local_addresses(self, table: Table, unready_families: Collection[Family]) -> None:
        """Turn the NAT services of `inner` back into FULLNAT. The `unready_families` lack a sysctl."""
        time_slice = TimeSlice()
        combined = {}
        for key in self._fullnat_services.union(self._snat_contents.services):
            if key in table:
                # Addresses are useless without the settings they need. They are returned as missing, so that
                # they are added again, and the refusal names the setting.
                addresses = () if key.family in unready_families else self._snat_contents.addresses(key)
                cached = self._combined.get(key)
                if cached is None or cached.inner is not table[key] or cached.addresses != addresses:
                    cached = Combined(table[key], addresses, _as_fullnat(table[key], addresses))
                combined[key] = cached
                table[key] = cached.entry
            await time_slice.checkpoint()
        self._combined = combined

    def services_in_rules(self) -> Collection[ServiceKey]:
        return self._snat_contents.services.keys()

    async def _read_contents(self) -> Contents:
        """Read our nf_tables table. Without nf_tables there are no FULLNAT services."""
        try:
            return await self._open_snat_table().read()
        except (FeatureMissing, KernelError, OSError):
            return Contents()

    def _open_snat_table(self) -> SnatTable:
        if self._snat_table is None:
            self._snat_table = SnatTable(self._namespace)
            self._start_monitor(self._snat_table)
        return self._snat_table

    # ------------------------------------------------------------ writing

    async def apply(self, steps: Sequence[Step]) -> list[StepError]:
        if self.in_kernel:
            return await self.inner.apply(steps)
        refusals: list[StepError] = []
        async with self._lock:
            for batch in _batches(steps, self.batch_size):
                with self._monitor_paused_if_large(self._size_of(batch)):
                    refusals += await self._apply_batch(batch)
        return refusals

    async def _apply_batch(self, steps: Sequence[Step]) -> list[StepError]:
        """Add source addresses, then change IPVS, then remove the source addresses of deleted services."""
        local = [step for step in steps if isinstance(step, LocalStep)]
        # Writing an empty pool removes the service's entry.
        deleted: Pools = {
            step.key: ()
            for step in steps
            if isinstance(step, DeleteService) and step.key in self._snat_contents.services
        }
        new_services = [step.service.key for step in steps if isinstance(step, AddService)]
        refusals = await self._change_local_addresses(local, new_services)
        refusals += await self.inner.apply([step for step in steps if not isinstance(step, LocalStep)])
        await self._remove_pools(deleted)
        self._remember_fullnat(steps)
        return refusals

    def _remember_fullnat(self, steps: Sequence[Step]) -> None:
        for step in steps:
            if isinstance(step, DeleteService):
                self._fullnat_services.discard(step.key)
            elif isinstance(step, AddDestination | EditDestination):
                if step.destination.forwarding is Forwarding.FNAT:
                    self._fullnat_services.add(step.key)
                elif step.destination.forwarding is Forwarding.NAT:
                    self._fullnat_services.discard(step.key)

    async def _change_local_addresses(
        self, steps: Sequence[LocalStep], new_services: Sequence[ServiceKey]
    ) -> list[StepError]:
        """Write the pools that result from the steps, and return the refusals.

        The `new_services` begin with an empty pool, even if a saved ruleset has left addresses for them.
        """
        refusals = list(self._refuse_unusable(steps))
        refused = {id(refusal.step) for refusal in refusals}
        accepted = [step for step in steps if id(step) not in refused]
        pools = self._snat_contents.pools_after(accepted, new_services)
        if not pools:
            return refusals
        try:
            await self._write_pools(pools)
        except KernelError as error:
            refusals += [StepError(step, error.errno, error.hint) for step in accepted]
        except (FeatureMissing, OSError) as error:
            number = getattr(error, "errno", None) or errno.EOPNOTSUPP
            refusals += [StepError(step, number, str(error)) for step in accepted]
        return refusals

    def _refuse_unusable(self, steps: Sequence[LocalStep]) -> Iterator[StepError]:
        """Refuse addresses of the other family, and families for which the kernel is not set up."""
        families = {step.key.family for step in steps if isinstance(step, AddLocalAddress)}
        unready_families = self._sysctls.prepare(families)
        for step in steps:
            if family_of(step.address) is not step.key.family:
                yield StepError(step, errno.EAFNOSUPPORT, "a local address must be of the service's family")
            elif step.key.family in unready_families and isinstance(step, AddLocalAddress):
                error_number, hint = unready_families[step.key.family]
                yield StepError(step, error_number, hint)

    async def _write_pools(self, pools: Pools) -> None:
        self._snat_contents = await self._open_snat_table().change(self._snat_contents, pools)
        if not self._snat_contents.services:
            self._sysctls.restore()

    async def _remove_pools(self, deleted: Pools) -> None:
        """Remove the nf_tables entries of deleted services.

        A failure is harmless: the entries match no packets, and the next reading finds them.
        """
        if not deleted:
            return
        try:
            await self._write_pools(deleted)
        except (KernelError, OSError):
            self._snat_contents = await self._read_contents()

    async def unmet_requirements(self, table: Table) -> list[str]:
        # One pool of each family serves as a sample, with which the kernel checks our table in a dry run.
        pools = {key.family: entry.local_addresses for key, entry in table.items() if entry.local_addresses}
        unmet = await self.inner.unmet_requirements(table)
        if self.in_kernel or not pools:
            return unmet
        unmet += self._sysctls.unmet_requirements(pools.keys())
        async with self._lock:
            try:
                await self._open_snat_table().check(pools)
            except (FeatureMissing, KernelError, OSError) as error:
                unmet.append(f"FULLNAT: {error}")
        return unmet

    async def flush(self) -> None:
        async with self._lock:
            self._fullnat_services.clear()
            await self.inner.flush()
            if self._snat_contents.kinds:  # our table exists, with all its rules
                self._open_snat_table().remove()
                self._snat_contents = Contents()
            self._sysctls.restore()

    # ------------------------------------------------------------ changes by other programs

    def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` when another program changes our nf_tables rules.

        A quick repair matters: without the rules, the kernel may stop translating even established
        connections.
        """
        self._on_change = changed

    def _start_monitor(self, table: SnatTable) -> None:
        if self._on_change is None:
            return
        loop = asyncio.get_running_loop()
        self._watched = [table, *self.other_tables]

        def on_change(names: set[str]) -> None:
            if any(watched.name in names for watched in self._watched):
                loop.call_soon_threadsafe(self._on_notification)
            else:
                loop.call_soon_threadsafe(self.on_other_change)

        # Without the monitor, the next reading finds the changes.
        with contextlib.suppress(FeatureMissing, KernelError, OSError):
            self.monitor = NftablesMonitor(self._namespace, on_change)
            loop.add_reader(self.monitor, self.monitor.read_changes)
            for watched in self._watched:
                self.monitor.watch(watched)

    def _on_notification(self) -> None:
        if self.monitor is not None and self._on_change is not None:
            self._on_change()
            self.on_foreign_change()

    def _size_of(self, steps: Sequence[Step]) -> int:
        """Return the size to compare with UNWATCHED_SIZE. A subclass counts costly steps several times."""
        return len(steps)

    def _monitor_paused_if_large(self, steps: int) -> contextlib.AbstractContextManager[None]:
        if steps < UNWATCHED_SIZE or self.monitor is None:
            return contextlib.nullcontext()
        return self.monitor.paused(self._watched)


class FullnatSnatDataplane(SnatDataplane):
    """The Dataplane `ipvs`, with FULLNAT. `namespace` is the network namespace (None: this process's)."""

    name = IPVS

    def __init__(self, *, namespace: str | None = None) -> None:
        # With TRANSLATED, a stock kernel gets FULLNAT destinations as NAT.
        self._ipvs = IpvsDataplane(namespace=namespace, mainline=TRANSLATED)
        super().__init__(self._ipvs, FullnatSysctls(namespace), namespace)
        self._older_flows = OlderFlows(namespace)
        self._counts = ConnectionCounts()
        self._estimates = ConnectionCounts(is_exact=False)

    async def apply(self, steps: Sequence[Step]) -> list[StepError]:
        """Apply the steps, and delete the untranslated older flows of UDP services that become FULLNAT.

        Conntrack would never translate such a flow, and keeps it as long as its client sends.
        """
        with_new_servers = {step.key for step in steps if isinstance(step, AddDestination)}
        not_yet_fullnat = with_new_servers - self._fullnat_services
        refusals = await super().apply(steps)
        newly_fullnat = not_yet_fullnat & self._fullnat_services
        self._older_flows.delete(key for key in newly_fullnat if key.protocol is Protocol.UDP)
        return refusals

    async def counters(self, *, servers: bool = True) -> dict[ServiceKey, ServiceCounters]:
        counters = await super().counters(servers=servers)
        return await self._recount(counters, self._counts) if servers else counters

    async def counters_of(self, keys: Collection[ServiceKey]) -> dict[ServiceKey, ServiceCounters]:
        return await self._recount(await super().counters_of(keys), self._counts)

    async def estimate_counters(
        self, keys: Collection[ServiceKey] | None = None
    ) -> dict[ServiceKey, ServiceCounters]:
        counters = await (super().counters() if keys is None else super().counters_of(keys))
        return await self._recount(counters, self._estimates)

    async def _recount(
        self, counters: dict[ServiceKey, ServiceCounters], counts: ConnectionCounts
    ) -> dict[ServiceKey, ServiceCounters]:
        """With session replication, replace IPVS's counts of open connections with those of conntrack.

        IPVS miscounts the connections that have moved between nodes.
        """
        if self.in_kernel or not await asyncio.to_thread(has_table, REPLICATION_TABLE, self._namespace):
            return counters
        recount = partial(recounted, counters, await self._ipvs.read(), counts)
        return await asyncio.to_thread(run_in, self._namespace, recount)

    async def close(self) -> None:
        await self._older_flows.wait()
        await super().close()

    @property
    def in_kernel(self) -> bool:
        return self._ipvs.flavour.local_addresses


def _batches(steps: Sequence[Step], size: int) -> Iterator[Sequence[Step]]:
    """Yield about `size` steps at a time. Consecutive steps on one service stay together.

    With size 2, steps on the services A A A B C D give the batches A A A, then B C, then D.
    """
    start = 0
    for index in range(size, len(steps)):
        if index - start >= size and service_of(steps[index]) != service_of(steps[index - 1]):
            yield steps[start:index]
            start = index
    if start < len(steps):
        yield steps[start:]


def _as_fullnat(entry: ServiceEntry, addresses: tuple[Address, ...]) -> ServiceEntry:
    destinations = {endpoint: _fullnat(destination) for endpoint, destination in entry.destinations.items()}
    return replace(entry, destinations=destinations, local_addresses=addresses)


def _fullnat(destination: Destination) -> Destination:
    if destination.forwarding is not Forwarding.NAT:
        return destination
    return Destination(
        destination.endpoint,
        Forwarding.FNAT,
        destination.weight,
        destination.u_threshold,
        destination.l_threshold,
        destination.tunnel,
    )
