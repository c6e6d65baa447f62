"""Keeps the tables of this package in the kernel, as a part of the daemon. The work is done in a thread."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.dataplane import IPVS
from keepalive_py.dataplane.fullnat.snat import SnatDataplane
from keepalive_py.dataplane.fwmark import FwmarkDataplane
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.session_rules import TABLES
from keepalive_py.dataplane.session_rules.writer import RuleWriter, remove_orphaned_guard
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel.nft_table import has_table
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.switch_interval import short_switch_interval
from keepalive_py.system.tasks import cancel_and_wait

CHECK_INTERVAL: Final = 5.0  # s between two comparisons with the kernel


class SessionRules(Component):
    """The component. `marks` returns the firewall marks of groups."""

    name = "session rules"

    def __init__(self, dataplane: Dataplane, marks: Callable[[], FwmarkAllocation]) -> None:
        inner = dataplane.inner if isinstance(dataplane, FwmarkDataplane) else dataplane
        self._is_active = False
        self._wake = asyncio.Event()
        if isinstance(inner, SnatDataplane) and not inner.in_kernel:
            self._is_active, inner.on_foreign_change = True, self._wake.set
        self._dataplane = dataplane
        self._marks = marks
        self._namespace: str | None = None
        self._writer: RuleWriter | None = None
        self._problems: list[Problem] = []
        self._task: asyncio.Task[None] | None = None

    async def prepare(self, config: Config) -> None:
        """Write the rules before the first FULLNAT service makes IPVS track the connections of the others."""
        if self._writer is None:
            await self.configure(config)

    async def configure(self, config: Config) -> None:
        self._namespace = config.global_defs.net_namespace_ipvs
        if self._writer is None:
            if not self._is_active:
                return
            if not self._is_needed(config):
                await asyncio.to_thread(run_in, self._namespace, remove_orphaned_guard)
                return
            self._writer = RuleWriter(in_ipvs=self._dataplane.name == IPVS)
            self._task = asyncio.get_running_loop().create_task(self._keep(), name=self.name)
        self._writer.source = config, self._marks()
        await self._update()

    def _is_needed(self, config: Config) -> bool:
        """Without virtual servers the tables may be those of another daemon."""
        services = config.virtual_servers
        return bool(services) and (
            self._dataplane.name != IPVS
            or any(vs.syn_proxy or vs.local_address_group for vs in services)
            or any(has_table(name, self._namespace) for name in TABLES)
        )

    async def close(self, *, keep_table: bool) -> None:
        await cancel_and_wait([self._task] if self._task else [])
        if self._writer is not None:
            await asyncio.to_thread(self._writer.close, keep_table=keep_table)

    def status(self) -> Mapping[str, Any]:
        """Return the state of `syn_proxy`, {} without it."""
        return {} if self._writer is None else self._writer.syn_proxy_status

    def problems(self) -> list[Problem]:
        return self._problems

    async def _keep(self) -> None:
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL):
                    await self._wake.wait()
            self._wake.clear()
            await self._update()

    async def _update(self) -> None:
        writer = self._writer
        assert writer is not None
        with log.guard(self.name):
            try:
                timeouts = await self._dataplane.timeouts()
                with short_switch_interval():
                    problems = await asyncio.to_thread(
                        run_in, self._namespace, lambda: writer.update(timeouts)
                    )
            except (KeepaliveError, OSError) as error:
                what = "the state of the rules for sessions is unknown"
                problems = [Problem("session_rules_missing", what, "", str(error), "see the log")]
            for problem in problems:
                if problem not in self._problems:
                    log.warning(f"{problem}: {problem.remedy}")
            self._problems = problems
