"""The daemon's component for the nftables dataplane.

It keeps the flowtable in step with the configuration and the host's interfaces, and reports the settings that
work differently than with IPVS. A flowtable is the kernel's fast path for established connections. It names
its interfaces, so it has to be written again when one of them comes or goes.

A `Condition` shows problems in the daemon's status, and `Condition.keep` repeats a job. `Objects` is the
content of an nftables table, which `ManagedTable` writes to the kernel.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.flowtable import Flowtable, flowtable_of
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config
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
from keepalive_py.problem import Problem, merged
from keepalive_py.system.conditions import Condition

CHECK_INTERVAL: Final = 0.5  # s between two searches for new interfaces


class NftablesOptions(Component):
    """The component that writes the flowtable and reports substituted settings."""

    name = "nftables dataplane"

    def __init__(self, capabilities: Capabilities, reconciler: TableReconciler) -> None:
        self._capabilities = capabilities
        self._is_active = capabilities.forwarder == NFTABLES
        # True once this daemon has had services on this dataplane. Until then the flowtable may belong to
        # another daemon.
        self._owns_flowtable = False
        self._namespace: str | None = None
        self._config_problems = Condition()
        self._update_job = Condition()  # repeats `_update`, and shows its problems
        self._table = ManagedTable(reconciler, FLOW_TABLE, self._update_job)
        self._wanted = Objects()

    async def configure(self, config: Config) -> None:
        await self._update_job.pause()  # until `keep` below starts it with the new settings
        self._namespace = config.global_defs.net_namespace_ipvs
        if self._is_active and config.virtual_servers:
            self._owns_flowtable = True

        problems = merged(self.substitutions(config))
        # `block` is None unless a flowtable is both configured and possible on this host.
        block = None if self._capabilities.lack(FLOWTABLE) else flowtable_of(config.extensions)
        if block is not None and session_replication_of(config.extensions) is not None:
            problems.append(
                _flowtable_unused("session_replication must see each packet", "remove one of them")
            )
            block = None
        rules = flowtable.table(keys_of(config)) if block and config.virtual_servers else Objects()
        self._config_problems.set(problems)

        # Reported if `_update` raises. The exception then becomes the evidence.
        failure = _flowtable_unused(evidence="", remedy="remove the block `flowtable`")
        interval = CHECK_INTERVAL if block else None
        await self._update_job.keep(partial(self._update, block, rules), failure, every=interval)

    def substitutions(self, config: Config) -> Iterable[Problem]:
        return _substitutions(config) if self._is_active else ()

    async def close(self, *, keep_table: bool) -> None:
        await self._update_job.end()
        self._config_problems.forget()
        await self._table.close(keep_table=keep_table)

    async def _update(self, block: Flowtable | None, rules: Objects) -> list[Problem]:
        """Write the flowtable for the interfaces that exist now, or remove it. Return its problems."""
        if not self._owns_flowtable:
            return []
        interfaces = await asyncio.to_thread(run_in, self._namespace, socket.if_nameindex)
        present = {name for _, name in interfaces}
        requested = _requested_interfaces(block, present)
        usable = requested & present
        wanted = replace(rules, flowtables={flowtable.NAME: usable}) if usable else Objects()
        # Keep the old object if the content is equal, because `ManagedTable.write` skips a write only for the
        # same object.
        if wanted != self._wanted:
            self._wanted = wanted
        await self._table.write(self._wanted, self._namespace)

        missing = sorted(requested - present)
        problems = [
            _flowtable_unused("there is no such interface", "correct its name", name) for name in missing
        ]
        if block:  # a saved firewall that contains our flowtable may fail to load at boot
            problems += await asyncio.to_thread(lambda: list(find_saved()))
        return problems


def _requested_interfaces(block: Flowtable | None, present: set[str]) -> set[str]:
    if block is None:
        return set()
    if block.interfaces:
        return set(block.interfaces)
    return present - {"lo"}


def _flowtable_unused(evidence: str, remedy: str, where: str = "") -> Problem:
    return Problem("flowtable_unused", "the flowtable is not used", where, evidence, remedy)


def _substitutions(config: Config) -> Iterator[Problem]:
    """Yield a problem for each service and setting that works differently than with IPVS."""
    remedy = f"change the setting, or use {REMEDY}"
    for vs in config.virtual_servers:
        services = [slot.service for slot in slots(vs, config)]  # a group has several
        found = [(service.key, text) for service in services for text in substitutions(service)]
        if splits_persistence(vs, config):
            found.insert(0, (services[0].key, SPLIT_PERSISTENCE))
        for key, text in found:
            yield Problem("setting_substituted", text, str(key), "the dataplane is nftables", remedy)
