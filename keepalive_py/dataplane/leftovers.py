"""Removes from our nf_tables tables what the configuration does not have.

Such rules and tables were left by an earlier process, or came back when a saved ruleset was loaded, at a boot
or while we run. Tables that are in use are not handled here: the `TableReconciler` repairs them.

A search (`Leftovers._remove`) first deletes the services that are not configured, and then whole tables that
no configured feature needs. It runs for each new configuration, after a change by another program, and every
CHECK_INTERVAL if there are virtual servers. It ends early if the kernel's ruleset has not changed, unless it
is *forced*. A search is forced after a new configuration, and after a search that has found unneeded tables.

The `TableWriter` writes the services to the dataplane, and keeps track of them in its `mirror`:

- `entries`: all services in the dataplane, as last read or written, including those of other programs.
- `present`: `entries` without those of our services that another program is known to have deleted.
- `owned`: the keys of this daemon's services. The writer removes an owned service that is not configured.

A `Layer` is a dataplane that wraps another one, and adds nftables rules for its services.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks import session_replication
from keepalive_py.config.blocks.flowtable import flowtable_of
from keepalive_py.config.model import Config
from keepalive_py.dataplane.access import table as access
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.dataplane.claims import EVERYTHING
from keepalive_py.dataplane.fwmark import snat_layer
from keepalive_py.dataplane.layer import Layer
from keepalive_py.dataplane.session_rules.component import needs_rules
from keepalive_py.dataplane.table_managers import OURS, find_conflicts
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.kernel import nft_inventory
from keepalive_py.kernel.nft_inventory import OwnTable
from keepalive_py.kernel_resources import (
    ACCESS_TABLE,
    GROUPS_CHAINS,
    TABLES,
    Use,
)
from keepalive_py.net import IPVS, NFTABLES
from keepalive_py.plan.steps import DeleteService
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition

CHECK_INTERVAL: Final = 5.0  # s
# The kernel raises the generation of its ruleset with each change. This value equals no real generation, so
# it forces the next search.
FORCE_SEARCH: Final = -1
FAILURE: Final = Problem(
    "leftover_rules", "cannot remove nftables rules that are not configured", remedy="see `nft list tables`"
)


def _unneeded(config: Config, *, in_ipvs: bool) -> set[str]:
    """Return the tables that the configuration cannot need."""
    needs = {
        Use.SERVICES: config.virtual_servers and not in_ipvs,
        Use.FLOWTABLE: config.virtual_servers and not in_ipvs and flowtable_of(config.extensions),
        Use.OBSERVING: any(vs.observe_clients for vs in config.virtual_servers),
        Use.RELAYING: any(vs.observe_clients or vs.check_via_service for vs in config.virtual_servers),
        Use.REPLICATION: session_replication.session_replication_of(config.extensions),
        Use.SESSIONS: needs_rules(config, in_ipvs=in_ipvs),
        Use.LIMITS: any(vs.has_limits for vs in config.virtual_servers),
        Use.ACCESS: Policies(config).guarded,
        # These tables count as needed here, because their own writers remove them.
        **dict.fromkeys((Use.FULLNAT, Use.GROUPS, Use.VRRP, Use.DOCTOR, Use.CONNECTION_LOG), True),
    }
    return {name for name, use in TABLES.items() if not needs[use]}


class Leftovers(Component):
    """The component that removes these rules and tables, whenever the kernel's ruleset has changed.

    `balances` is false if this daemon does no load balancing, as with --vrrp. The component then does
    nothing, because the tables belong to another daemon. `spared` are the services of a stopped daemon.
    """

    name = "leftovers"

    def __init__(
        self,
        writer: TableWriter,
        reconciler: TableReconciler,
        *,
        balances: bool,
        spared: Collection[ServiceKey] = (),
    ) -> None:
        self._spared = frozenset(spared)
        self._writer = writer
        self._condition = Condition()  # repeats the search, and reports its errors as FAILURE
        # Only IPVS and the nftables dataplane have a layer for source NAT.
        self._is_active = balances and snat_layer(writer.dataplane) is not None
        reconciler.on_foreign_change.append(self._condition.wake)
        self._config = Config()
        self._unneeded: set[str] = set()
        # The ruleset's generation at the last search, or FORCE_SEARCH. That value also makes `_find_tables`
        # look for the tables of virtual server groups.
        self._searched_generation = FORCE_SEARCH

    async def prepare(self, config: Config) -> None:
        await self._condition.pause()
        if self._is_active and config.virtual_servers:
            self._own_all_services()

    async def configure(self, config: Config) -> None:
        if self._is_active:
            in_ipvs = self._writer.dataplane.name == IPVS
            self._unneeded = await asyncio.to_thread(_unneeded, config, in_ipvs=in_ipvs)
            self._config = config
            self._searched_generation = FORCE_SEARCH
            every = CHECK_INTERVAL if config.virtual_servers else None
            await self._condition.keep(self._remove, FAILURE, every=every)

    async def release(self, *, keep_table: bool) -> None:
        await self._condition.end()

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()

    def _own_all_services(self) -> bool:
        """Add all services to `mirror.owned`, so that the writer removes those that are not configured.

        Return whether any was added. This applies only to the nftables dataplane: in IPVS, an unknown service
        may belong to another program.
        """
        if self._writer.dataplane.name != NFTABLES:
            return False
        mirror = self._writer.mirror
        unowned = mirror.entries.keys() - mirror.owned - self._spared
        mirror.owned.update(dict.fromkeys(unowned))
        return bool(unowned)

    async def _remove(self) -> None:
        namespace = self._config.global_defs.net_namespace_ipvs
        generation = nft_inventory.generation(namespace)
        if generation is None or generation == self._searched_generation:  # None: nf_tables cannot be used
            return
        if await self._may_belong_to_other_daemon():
            return
        await self._remove_unconfigured_services()
        tables = await asyncio.to_thread(self._find_tables)
        # Remove the tables in the event loop, and not in the thread. A thread would go on even if a reload
        # cancels this task and begins to use one of the tables. The access lists go last, because they must
        # stay while another of these tables has a service that they protect.
        access_table_last = sorted(tables, key=lambda table: table.name == ACCESS_TABLE)
        for table in access_table_last:
            if not self._is_in_use(table):
                nft_inventory.remove([table], namespace)
                log.info(f"Removed the nftables table {table}, which the configuration does not need")
        # After a search that has found tables, the next one is forced: a table that had to stay can become
        # removable without a change of the ruleset.
        self._searched_generation = FORCE_SEARCH if tables else generation

    async def _remove_unconfigured_services(self) -> None:
        writer = self._writer
        await writer.wait_synced()
        if self._own_all_services():
            writer.mark_all_dirty()  # requests the full comparison
            await writer.wait_synced()
        async with writer.paused():
            with_rules = writer.dataplane.services_in_rules() if isinstance(writer.dataplane, Layer) else ()
            orphans = set(with_rules).difference(writer.mirror.entries, writer.mirror.owned)
            if orphans:  # they have rules, but are neither in the table nor configured
                await writer.dataplane.apply([DeleteService(key) for key in orphans])

    async def _may_belong_to_other_daemon(self) -> bool:
        """Return whether the tables may be those of another daemon in this network namespace.

        For one that runs, that is possible only if we have no virtual servers. Otherwise `claims` rules out a
        second daemon that uses nftables.
        """
        settings = self._config.global_defs
        if self._spared:
            return True
        if self._config.virtual_servers:
            return False
        if settings.instance:  # this keyword exists to run several daemons on a host
            return True
        # Look for other keepalive-py daemons (OURS), whichever services they manage (EVERYTHING).
        others = await asyncio.to_thread(find_conflicts, EVERYTHING, settings.net_namespace_ipvs, only=OURS)
        return bool(others)

    def _find_tables(self) -> list[OwnTable]:
        settings = self._config.global_defs
        namespace = settings.net_namespace_ipvs
        tables = [table for table in nft_inventory.named(namespace) if table.name in self._unneeded]
        # A table for virtual server groups has a configurable name, so `signed` recognizes it by its content:
        # it has only our chains, and each rule has a digest as its comment. That reads the chains of all the
        # host's tables, so it is done only in a forced search.
        if self._searched_generation == FORCE_SEARCH:
            in_use = settings.nftables_ipvs if self._writer.dataplane.supports_fwmarks else None
            group_tables = nft_inventory.signed(GROUPS_CHAINS, namespace)
            tables += (table for table in group_tables if table.name != in_use)
        return tables

    def _is_in_use(self, table: OwnTable) -> bool:
        """Return whether an unneeded table has to stay.

        That applies only to the access lists, as long as they protect an existing service that is not ours.
        """
        if table.name != ACCESS_TABLE:
            return False
        mirror = self._writer.mirror
        namespace = self._config.global_defs.net_namespace_ipvs
        others = access.guarded_services(namespace).difference(mirror.owned)
        return bool(access.existing(others, mirror.present, namespace))
