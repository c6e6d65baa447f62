"""The flowtable, and the settings that the nftables dataplane replaces, as a part of the daemon."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.flowtable import Flowtable, flowtable_of
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config
from keepalive_py.dataplane.nftables import NAME
from keepalive_py.dataplane.nftables.flowtable import FastPath
from keepalive_py.dataplane.nftables.support import REMEDY, substitutions
from keepalive_py.dataplane.service_ownership import keys_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.tasks import cancel_and_wait

CHECK_INTERVAL: Final = 10.0  # s between two searches for new interfaces and a deleted flowtable


class NftablesOptions(Component):
    """The component. `dataplane` is the name of the dataplane."""

    name = "nftables dataplane"

    def __init__(self, dataplane: str) -> None:
        self._is_active = dataplane == NAME
        self._has_balanced = False  # otherwise a flowtable may be that of another daemon
        self._namespace: str | None = None
        self._of_config: list[Problem] = []
        self._problems: list[Problem] = []
        self._task: asyncio.Task[None] | None = None

    async def configure(self, config: Config) -> None:
        await self._end_task()
        self._namespace = config.global_defs.net_namespace_ipvs
        self._has_balanced |= self._is_active and bool(config.virtual_servers)
        self._of_config = list(_substitutions(config)) if self._is_active else []
        block = flowtable_of(config.extensions)
        if block is not None and not self._is_active:
            self._of_config.append(_unused("only the nftables dataplane has one", "use --dataplane nftables"))
            block = None
        if block is not None and session_replication_of(config.extensions) is not None:
            self._of_config.append(_unused("session_replication must see each packet", "remove one of them"))
            block = None
        services = [] if block is None else keys_of(config)
        await self._update(block, services)
        if block is not None:
            self._task = asyncio.get_running_loop().create_task(self._keep(block, services), name=self.name)

    async def close(self, *, keep_table: bool) -> None:
        await self._end_task()
        if not keep_table:
            await self._update(None, ())

    def problems(self) -> list[Problem]:
        return self._problems

    async def _end_task(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            await cancel_and_wait([task])

    async def _keep(self, block: Flowtable, services: Sequence[ServiceKey]) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            with log.guard(self.name):
                await self._update(block, services)

    async def _update(self, block: Flowtable | None, services: Sequence[ServiceKey]) -> None:
        problems = list(self._of_config)
        try:
            if self._has_balanced:
                problems += await asyncio.to_thread(run_in, self._namespace, lambda: _write(block, services))
        except (KeepaliveError, OSError) as error:
            problems.append(_unused(str(error), "remove the block `flowtable`"))
        for problem in problems:
            if problem not in self._problems:
                log.warning(f"{problem}: {problem.remedy}")
        self._problems = problems


def _write(block: Flowtable | None, services: Sequence[ServiceKey]) -> list[Problem]:
    present = {name for _, name in socket.if_nameindex()}
    wanted = set() if block is None else set(block.interfaces) or present - {"lo"}
    with contextlib.closing(FastPath()) as table:
        if services and wanted & present:
            table.reconcile(services, wanted & present)
        else:
            table.remove()
    return [
        _unused("there is no such interface", "correct its name", name) for name in sorted(wanted - present)
    ]


def _unused(evidence: str, remedy: str, where: str = "") -> Problem:
    return Problem("flowtable_unused", "the flowtable is not used", where, evidence, remedy)


def _substitutions(config: Config) -> Iterator[Problem]:
    services: dict[str, list[ServiceKey]] = defaultdict(list)
    for vs in config.virtual_servers:
        own = list(slots(vs, config))
        if vs.persistence_timeout and config.global_defs.nftables_ipvs is not None and len(own) > 1:
            text = "in spite of nftables_ipvs, each address and port of a group has its own persistence"
            services[text].append(own[0].service.key)
        for slot in own:
            for text in substitutions(slot.service):
                services[text].append(slot.service.key)
    for text, (first, *others) in services.items():
        where = f"{first} and {len(others)} more" if others else str(first)
        remedy = f"change the setting, or use {REMEDY}"
        yield Problem("setting_substituted", text, where, "the dataplane is nftables", remedy)
