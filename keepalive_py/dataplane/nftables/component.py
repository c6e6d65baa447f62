"""The daemon's component for the nftables dataplane.

It keeps the flowtable in step with the configuration and the host's interfaces, and reports the settings that
work differently than with IPVS.
"""

from __future__ import annotations

import asyncio
import socket
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.flowtable import Flowtable, flowtable_of
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config
from keepalive_py.dataclasses import replace
from keepalive_py.dataplane.capabilities import FLOWTABLE, SPLIT_PERSISTENCE, Capabilities, splits_persistence
from keepalive_py.dataplane.nftables import flowtable
from keepalive_py.dataplane.nftables.saved_flowtable import find_saved
from keepalive_py.dataplane.nftables.support import (
    REMEDY,
    substitutions,
)
from keepalive_py.dataplane.service_ownership import keys_of
from keepalive_py.dataplane.table_reconciler import ManagedTable, TableReconciler
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel_resources import FLOW_TABLE
from keepalive_py.net import NFTABLES
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition

CHECK_INTERVAL: Final = 0.5  # s between two searches for new interfaces


class NftablesOptions(Component):
    """The component that writes the flowtable and reports substituted settings."""

    name = "nftables dataplane"

    def __init__(self, capabilities: Capabilities, reconciler: TableReconciler) -> None:
        self._capabilities = capabilities
        self._is_active = capabilities.forwarder == NFTABLES
        # Whether this daemon has had services on this dataplane. Until then it leaves the flowtable alone,
        # which may belong to another daemon.
        self._has_balanced = False
        self._namespace: str | None = None
        self._settings = Condition()  # the problems of the configuration
        self._flowtable = Condition()  # the problems of `_update`, which it also repeats
        self._table = ManagedTable(reconciler, FLOW_TABLE, self._flowtable)
        self._wanted = Objects()

    async def configure(self, config: Config) -> None:
        await self._flowtable.pause()
        self._namespace = config.global_defs.net_namespace_ipvs
        self._has_balanced |= self._is_active and bool(config.virtual_servers)
        problems = list(_substitutions(config)) if self._is_active else []
        block = None if self._capabilities.lack(FLOWTABLE) else flowtable_of(config.extensions)
        if block is not None and session_replication_of(config.extensions) is not None:
            problems.append(_unused("session_replication must see each packet", "remove one of them"))
            block = None
        rules = flowtable.table(keys_of(config)) if block and config.virtual_servers else Objects()
        self._settings.set(problems)
        failure = _unused("", "remove the block `flowtable`")
        interval = CHECK_INTERVAL if block else None
        await self._flowtable.keep(partial(self._update, block, rules), failure, every=interval)

    async def close(self, *, keep_table: bool) -> None:
        await self._flowtable.end()
        self._settings.forget()
        await self._table.close(keep_table=keep_table)

    async def _update(self, block: Flowtable | None, rules: Objects) -> list[Problem]:
        """Write the flowtable for the interfaces that exist now, or remove it. Return its problems."""
        if not self._has_balanced:
            return []
        interfaces = await asyncio.to_thread(run_in, self._namespace, socket.if_nameindex)
        present = {name for _, name in interfaces}
        if block is None:
            requested = set()
        elif block.interfaces:
            requested = set(block.interfaces)
        else:
            requested = present - {"lo"}
        usable = requested & present
        wanted = replace(rules, flowtables={flowtable.NAME: usable}) if usable else Objects()
        # Keep the old object if the content is equal, because `ManagedTable.write` skips a write only for the
        # same object.
        if wanted != self._wanted:
            self._wanted = wanted
        await self._table.write(self._wanted, self._namespace)

        missing = sorted(requested - present)
        problems = [_unused("there is no such interface", "correct its name", name) for name in missing]
        if block:
            problems += await asyncio.to_thread(lambda: list(find_saved()))
        return problems


def _unused(evidence: str, remedy: str, where: str = "") -> Problem:
    return Problem("flowtable_unused", "the flowtable is not used", where, evidence, remedy)


def _substitutions(config: Config) -> Iterator[Problem]:
    """Yield one problem for each setting that works differently than with IPVS, with its services."""
    services: dict[str, list[ServiceKey]] = defaultdict(list)
    for vs in config.virtual_servers:
        service_slots = list(slots(vs, config))
        if splits_persistence(vs, config):
            services[SPLIT_PERSISTENCE].append(service_slots[0].service.key)
        for slot in service_slots:
            for text in substitutions(slot.service):
                services[text].append(slot.service.key)
    for text, (first, *others) in services.items():
        where = f"{first} and {len(others)} more" if others else str(first)
        remedy = f"change the setting, or use {REMEDY}"
        yield Problem("setting_substituted", text, where, "the dataplane is nftables", remedy)
