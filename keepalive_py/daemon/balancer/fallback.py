"""Keeps the automatic fallback to nftables from opening a service that the host's firewall restricts.

Packets of IPVS pass the hook `input`, and those of the nftables dataplane do not. So on a kernel that lacks
IPVS, a service would admit the clients that `input` denies. Such a service gets no servers, until the
firewall or the configuration changes. Other services are not affected.

Closing is an outage, so it needs a rule that certainly denies a client of this service. No rule closes a
service that has run on nftables, also if it was removed since, because a rollback must be able to bring it
back. The diagnosis reports such a service as `filter_bypassed`. The state directory has a record of these
services, so that a boot does not close them either. A reload that would close a service, or bring one back
past such a rule, is refused.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.reasons import Reason, ReasonKind
from keepalive_py.daemon.reload.generations import Generations
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.diagnosis.input_filters import InputFilters
from keepalive_py.diagnosis.node_checks import NodeChecks
from keepalive_py.diagnosis.services import Service, services_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import KERNEL_DATAPLANES, NFTABLES
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, Severity, merged
from keepalive_py.system.conditions import Condition
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["FallbackGuard"]

FILE: Final = Format("nftables_services.json", 2)
MAX_REMOVED: Final = 10_000  # removed services in the record; the oldest are forgotten
CLOSED: Final = Problem(
    "fallback_closed",
    "the service is not served, because without IPVS its clients would bypass the firewall",
    remedy="load the module ip_vs and restart, or set `bypass_input_filter`, or use --dataplane nftables",
    severity=Severity.CRITICAL,
)
FAILURE: Final = Problem("diagnosis_failed", "cannot examine the firewall of this node")


class FallbackGuard(Component):
    """The component that withholds such services. `is_automatic`: no option has chosen the dataplane."""

    name = "fallback"

    def __init__(self, writer: TableWriter, state: StateDirectory, *, is_automatic: bool) -> None:
        self._writer = writer
        self._state = state
        self._dataplane = writer.dataplane.name
        self._is_fallback = is_automatic and self._dataplane == NFTABLES
        self._config = Config()
        self._opened: set[str] | None = None  # the services that have run on nftables; None before the start
        self._removed: list[str] = []  # those of them that are no longer configured, the oldest first
        self._saved: Json | None = None
        self._closed: dict[ServiceKey, Problem] = {}
        self._condition = Condition()  # looks again while a service is closed

    def withheld(self) -> Collection[ServiceKey]:
        return self._closed.keys()

    async def review_reload(self, config: Config) -> list[Reason]:
        if not self._is_fallback:
            return []
        opened = await self._opened_services()
        running = _names(self._config) & opened
        added = _with_servers(config) - running - set(map(str, self._closed))
        reasons = []
        for key, evidence in (await _find_restricted(config, added)).items():
            if str(key) in opened:
                text = f"{key} would serve clients that the firewall denies: {evidence}"
                reasons.append(Reason(ReasonKind.BEHAVES_DIFFERENTLY, text))
            else:
                text = f"{key}: {CLOSED.what}: {evidence}; {CLOSED.remedy}"
                reasons.append(Reason(ReasonKind.HOST_LOSS, text))
        return reasons

    async def prepare(self, config: Config) -> None:
        """Close the services before they get servers. Those of the former configuration stay closed."""
        await self._condition.pause()
        self._config = config
        if self._is_fallback:
            await self._opened_services()
            self._set_closed(self._closed | await self._find_closed())

    async def configure(self, config: Config) -> None:
        if self._dataplane in KERNEL_DATAPLANES:
            await self._condition.keep(self._review, FAILURE)

    async def prepare_pools(self, change: PoolChange) -> None:
        """A service without servers cannot be judged, so judge it when it gets its first."""
        self._config = change.config
        if self._gains_service(change):
            await self.prepare(change.config)

    async def follow_pools(self, change: PoolChange) -> None:
        if self._gains_service(change):
            await self.configure(change.config)

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()

    def _gains_service(self, change: PoolChange) -> bool:
        return self._dataplane == NFTABLES and not _with_servers(change.after) <= (self._opened or set())

    async def _opened_services(self) -> set[str]:
        if self._opened is None:
            self._opened = await asyncio.to_thread(self._recall)
            table = self._writer.mirror.present
            self._opened.update(str(key) for key, entry in table.items() if entry.destinations)
        return self._opened

    def _recall(self) -> set[str]:
        """Return the services that last ran on nftables. Blocks."""
        self._saved = self._state.load(FILE, _parse_record)
        if self._saved is not None:
            self._removed = self._saved["removed"]
            return {*self._saved["services"], *self._removed}
        # 0.10.0 did not record its dataplane, so its services may have run on nftables.
        last = Generations(self._state).newest()
        return _with_servers(self._config) if last and last.services else set()

    async def _review(self) -> list[Problem]:
        """Open the services that may open now, record those that are open, and return the problems."""
        if self._is_fallback:
            self._set_closed(await self._find_closed())
        opened = set[str]()
        if self._dataplane == NFTABLES:
            opened = (self._opened or set()) | (_with_servers(self._config) - set(map(str, self._closed)))
        configured = opened & _names(self._config)
        removed = opened - configured
        earlier = [name for name in self._removed if name in removed]
        self._removed = [*earlier, *sorted(removed.difference(earlier))][-MAX_REMOVED:]
        self._opened = configured.union(self._removed)
        record = {"services": sorted(configured), "removed": self._removed}
        if record != self._saved:
            await asyncio.to_thread(self._state.save, FILE, record)
            self._saved = record
        return merged(self._closed.values())

    def _set_closed(self, closed: dict[ServiceKey, Problem]) -> None:
        if closed.keys() != self._closed.keys():
            self._writer.mark_all_dirty()
        self._closed = closed

    async def _find_closed(self) -> dict[ServiceKey, Problem]:
        unopened = _with_servers(self._config) - (self._opened or set())
        evidence = await _find_restricted(self._config, unopened)
        return {key: replace(CLOSED, where=str(key), evidence=text) for key, text in evidence.items()}


def _parse_record(saved: Json) -> Json:
    return {"services": typed(saved["services"], list), "removed": typed(saved.get("removed", []), list)}


async def _find_restricted(config: Config, names: Collection[str]) -> dict[ServiceKey, str]:
    """Return those of the named services whose clients `input` restricts, or may, each with the evidence."""

    def search() -> dict[ServiceKey, str]:
        services = [each for each in services_of(config, config.virtual_servers) if str(each.key) in names]
        try:
            return run_in(
                config.global_defs.net_namespace_ipvs, lambda: dict(_restrictions(config, services))
            )
        except (KeepaliveError, OSError) as error:
            return {service.key: f"the firewall cannot be read: {error}" for service in services}

    return await asyncio.to_thread(search) if names else {}


def _restrictions(config: Config, services: Sequence[Service]) -> Iterator[tuple[ServiceKey, str]]:
    with contextlib.closing(NodeChecks(config, NFTABLES)) as checks:
        filters = InputFilters(checks, Policies(config))
        for service in services:
            # The sorry server gets clients too.
            for problem in filters.bypassed(replace(service, servers=service.servers + service.sorry)):
                if problem.severity is Severity.CRITICAL:
                    yield service.key, problem.evidence


def _names(config: Config) -> set[str]:
    return {str(slot.service.key) for vs in config.virtual_servers for slot in slots(vs, config)}


def _with_servers(config: Config) -> set[str]:
    blocks = (vs for vs in config.virtual_servers if vs.real_servers or vs.sorry_server)
    return {str(slot.service.key) for vs in blocks for slot in slots(vs, config)}
