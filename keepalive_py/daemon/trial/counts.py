"""Reads what the dataplane and the limits have counted for each service since a trial began.

A *trial* is a reload that is watched, and rolled back if clients suffer. The counts show, for example,
whether a lowered `max_connections` drops clients.

A *service* (`ServiceKey`) is one entry of the dataplane's table. A virtual server with a group has several
services, and several virtual servers can name the same service. `ConfiguredServices.limiting_block` gives the
index of the virtual server whose limits apply to a service.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from keepalive_py.config.model import VirtualServer
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.trial.services import ConfiguredServices
from keepalive_py.daemon.trial.views import Counts
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.dataplane.limits.thresholds import is_full
from keepalive_py.errors import KeepaliveError
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.sessions.owners import Member
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["DescribeLimits", "ServiceCounts"]

# Returns the limits by keyword, such as {"max_connections": {"limit": 100, "dropped_packets": 7}}.
DescribeLimits = Callable[[VirtualServer], Mapping[str, Any]]


class ServiceCounts:
    """The counters of the services during one trial.

    Unlike a sample of connections, they are exact for any size of the table. The addresses of a group share
    them, as they share their limits."""

    def __init__(self, balancer: LoadBalancer, describe_limits: DescribeLimits) -> None:
        self._balancer = balancer
        self._describe_limits = describe_limits
        self._baselines: dict[ServiceKey, Counts] = {}

    async def read_connections(self) -> dict[Member, int]:
        """Return the connections that each server has now."""
        counters = await self._read_counters(servers=True)
        connections = {}
        for key, service in counters.items():
            if service.knows_open_connections:  # not with DPVS
                for endpoint, server in service.destinations.items():
                    connections[key, endpoint] = server.active_connections + server.inactive_connections
        return connections

    async def read(
        self, services: ConfiguredServices, lowered_limits: Mapping[ServiceKey, Collection[str]]
    ) -> dict[ServiceKey, Counts]:
        """Return the counts of each service since the first call that included it.

        The keys of `lowered_limits` are the services to read. Its values are the keywords of the limits that
        the edit has lowered, if any.
        """
        if not lowered_limits:
            return {}
        needs_servers = any("uthreshold" in keywords for keywords in lowered_limits.values())
        counters = await self._read_counters(servers=needs_servers)
        if not counters:
            return {}
        totals_by_vs: dict[int, Counts] = {}
        result = {}
        time_slice = TimeSlice()
        for key, keywords in lowered_limits.items():
            vs_index = services.limiting_block(key)
            if vs_index not in totals_by_vs:
                totals_by_vs[vs_index] = self._totals(services, vs_index, keywords, counters)
            totals = totals_by_vs[vs_index]
            baseline = self._baselines.setdefault(key, totals)
            result[key] = totals.since(baseline)
            await time_slice.checkpoint()
        return result

    def _totals(
        self,
        services: ConfiguredServices,
        vs_index: int,
        keywords: Collection[str],
        counters: Mapping[ServiceKey, ServiceCounters],
    ) -> Counts:
        """Return the absolute counters of a virtual server, summed over its services.

        `seconds` is the present time here. `Counts.since` turns it into a duration.
        """
        vs = services.config.virtual_servers[vs_index]
        keys = (slot.service.key for slot in slots(vs, services.config, self._balancer.desired.fwmarks))
        vs_counters = {key: counters[key] for key in keys if key in counters}
        limits = self._describe_limits(vs)
        return Counts(
            seconds=self._balancer.engine.clock(),
            admitted=sum(counted.service.connections for counted in vs_counters.values()),
            packets_in=sum(counted.service.packets_in for counted in vs_counters.values()),
            packets_out=sum(counted.service.packets_out for counted in vs_counters.values()),
            dropped=sum(limits[keyword]["dropped_packets"] for keyword in keywords if keyword in limits),
            is_full="uthreshold" in keywords
            and any(self._is_full(key, vs_counters[key]) for key in vs_counters),
        )

    def _is_full(self, key: ServiceKey, counters: ServiceCounters) -> bool:
        """Return whether every server with a weight has reached its `uthreshold`."""
        present_table = self._balancer.writer.mirror.present
        entry = present_table.get(key)
        pool = entry.serving() if entry else []
        counts = counters.destinations
        # `was_full=False` compares with `uthreshold` alone, without the hysteresis of `lthreshold`.
        return bool(pool) and all(
            server.endpoint in counts and is_full(server, counts[server.endpoint], was_full=False)
            for server in pool
        )

    async def _read_counters(self, *, servers: bool) -> dict[ServiceKey, ServiceCounters]:
        try:
            return await self._balancer.writer.dataplane.counters(servers=servers)
        except (KeepaliveError, OSError):
            # Without counts, the trial waits until its time is over, and then reports the limit as not
            # verified.
            return {}
