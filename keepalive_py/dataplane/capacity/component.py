"""Watches connection tracking and the local ports, and makes room before they run out."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from keepalive_py.component import Component
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config, Forwarding
from keepalive_py.dataclasses import replace
from keepalive_py.dataplane import IPVS, NFTABLES
from keepalive_py.dataplane.capacity import kernel
from keepalive_py.dataplane.capacity.eviction import START_RATIO, TARGET_RATIO, Timeouts
from keepalive_py.dataplane.capacity.problems import Shortage
from keepalive_py.dataplane.capacity.usage import CONNTRACK, PORTS, Trend, Usage
from keepalive_py.dataplane.fullnat.patched_kernel import NAME as PATCHED
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.kernel.timed_thread import timed_in_thread
from keepalive_py.plan.desired import local_addresses
from keepalive_py.problem import Problem
from keepalive_py.sessions.port_usage import AVAILABLE_PORTS, PORTS_WARNING_RATIO
from keepalive_py.system.conditions import Condition

T = TypeVar("T")

INTERVAL: Final = 1.0  # s
GROWTH_RATIO: Final = 0.5  # at which conntrack is doubled
LEAD_TIME: Final = 3.0  # s by which room is made before the trend needs it
# Ports are counted so often, and as soon as so many entries have come or gone.
SAMPLE_INTERVAL, SAMPLE_CHANGE = 10.0, AVAILABLE_PORTS // 50
# A pause is so many times the processor time of a sample, or of an eviction that has found no idle session.
SAMPLE_PAUSE, EVICTION_PAUSE = 50, 4
LEVEL_PAUSE: Final = 500  # the same for a sample, while the number of entries stays level
UNKNOWN: Final = Problem(
    "diagnosis_failed",
    "the use of conntrack and local ports is unknown",
    remedy="see keepalive-ctl local-addresses",
)


class Capacity(Component):
    """The component. `forwarder` is what `forwarder_of` returns."""

    name = "capacity"

    def __init__(self, dataplane: Dataplane, forwarder: str) -> None:
        self._dataplane, self._forwarder = dataplane, forwarder
        self._condition, self._config = Condition(), Config()
        self._is_new = True  # the configuration, since the timeouts were read
        self._local: set[bytes] = set()
        self._trend = Trend()
        self._timeouts: Timeouts = {}
        self._shortages = [Shortage(CONNTRACK), Shortage(PORTS)]
        self._sampled_entries = 0
        self._sample_due = self._level_due = self._eviction_due = 0.0

    async def configure(self, config: Config) -> None:
        await self._condition.pause()
        groups = {
            vs.local_address_group: vs
            for vs in config.virtual_servers
            if vs.local_address_group and any(rs.forwarding is Forwarding.FNAT for rs in vs.real_servers)
        }
        self._config, self._is_new, self._level_due = config, True, 0.0
        self._local = {each.packed for vs in groups.values() for each in local_addresses(vs, config)}
        is_tracked = self._forwarder == NFTABLES or session_replication_of(config.extensions) is not None
        if (
            self._forwarder in (IPVS, NFTABLES, PATCHED)
            and config.virtual_servers
            and (is_tracked or self._local)
        ):
            self._condition.start(self._check, UNKNOWN, every=INTERVAL)
        else:
            await self.close(keep_table=True)

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()
        self._trend = Trend()

    def status(self) -> dict[str, Any]:
        """Return {} while nothing is watched."""
        if not (resources := self._trend.latest.resources()):
            return {}
        return {
            "resources": resources,
            "evicted_sessions": {each.resource: each.evicted for each in self._shortages},
            "dropped_connections": {each.resource: each.dropped for each in self._shortages},
        }

    def port_usage(self) -> dict[str, Any]:
        """Return its part of the status of the local addresses."""
        usage = self._trend.latest
        fields = ("sessions", "busiest", "busiest_sessions", "ports")
        return {
            "full": [
                {
                    "address": str(each.address),
                    **{name: getattr(each, name) for name in fields},
                    "ports_used_ratio": round(each.ports_used_ratio, 4),
                }
                for each in usage.addresses
                if each.ports_used_ratio >= PORTS_WARNING_RATIO
            ],
            "conntrack": {"entries": usage.entries, "limit": usage.limit, **usage.failures},
        }

    async def _in_thread(self, work: Callable[[], T]) -> tuple[T, float]:
        return await timed_in_thread(self._config.global_defs.net_namespace_ipvs, work)

    async def _check(self) -> list[Problem]:
        usage, obstacle = Usage(), ""
        if self._forwarder != PATCHED:
            if self._is_new:
                await self._read_timeouts()
                self._is_new = False
            usage, _ = await self._in_thread(kernel.read_conntrack)
        if usage.ratio(CONNTRACK) >= GROWTH_RATIO:
            percent = self._config.global_defs.conntrack_memory
            obstacle, _ = await self._in_thread(partial(kernel.grow, usage, percent))
            usage, _ = await self._in_thread(kernel.read_conntrack)
        self._trend.add(time.monotonic(), await self._with_addresses(usage))
        for each in self._shortages:
            each.update(time.monotonic(), self._trend)
        short = {
            resource
            for resource, start in START_RATIO.items()
            if self._trend.latest.ratio(resource) > TARGET_RATIO[resource]
            and self._trend.ratio_after(resource, LEAD_TIME) >= start
        }
        if short and self._forwarder != PATCHED and time.monotonic() >= self._eviction_due:
            await self._evict(for_conntrack=CONNTRACK in short)
        remedy = (
            obstacle or "raise `expected_sessions` in global_defs, so that it is large enough from the start"
        )
        found = (each.problem(time.monotonic(), self._trend, remedy) for each in self._shortages)
        return list(filter(None, found))

    async def _with_addresses(self, usage: Usage) -> Usage:
        now, before = time.monotonic(), self._trend.latest if self._local else Usage()
        addresses, resting = before.addresses, before.resting
        has_changed = abs(usage.entries - self._sampled_entries) >= SAMPLE_CHANGE
        if self._local and now >= self._sample_due and (has_changed or now >= self._level_due):
            (addresses, resting), cost = await self._in_thread(partial(kernel.read_addresses, self._local))
            self._sampled_entries, self._sample_due = usage.entries, now + SAMPLE_PAUSE * cost
            self._level_due = now + max(SAMPLE_INTERVAL, LEVEL_PAUSE * cost)
        return replace(usage, addresses=addresses, resting=resting)

    async def _read_timeouts(self) -> None:
        ipvs = await self._dataplane.timeouts() if self._forwarder == IPVS else None
        self._timeouts, _ = await self._in_thread(
            partial(kernel.read_timeouts, self._config, ipvs, self._timeouts)
        )

    async def _evict(self, *, for_conntrack: bool) -> None:
        await self._read_timeouts()
        counts, cost = await self._in_thread(
            partial(kernel.evict, self._timeouts, for_conntrack=for_conntrack)
        )
        now = time.monotonic()
        for each in self._shortages:
            each.note_evicted(now, counts[each.resource])
        self._eviction_due = now if any(counts.values()) else now + EVICTION_PAUSE * cost
        self._sample_due = self._level_due = 0.0
