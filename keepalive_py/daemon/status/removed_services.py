"""The running services that a new configuration lacks, with their clients."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from keepalive_py.config.model import Config
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.dataplane.layer import counters_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey

__all__ = ["find_removed"]


async def find_removed(
    balancer: LoadBalancer, new: Config, old: Config | None = None
) -> list[dict[str, Any]]:
    """Return the services that `new` lacks as JSON values, those with most connections on this node first.

    They are the services of `old`, or else the running ones.

    A count of connections is None if it is unknown.
    """
    names = await asyncio.to_thread(_names_of_removed, old or balancer.running.written, new)
    if not names:
        return []
    counters: Mapping[ServiceKey, ServiceCounters]
    try:
        counters = await counters_of(balancer.writer.dataplane, names.keys())
    except (KeepaliveError, OSError):
        counters = {}
    counts = {key: _count_connections(counters.get(key)) for key in names}
    return [
        {"service": str(key), "name": names[key], "connections": counts[key]}
        for key in sorted(names, key=lambda key: -(counts[key] or 0))
    ]


def _names_of_removed(old: Config, new: Config) -> dict[ServiceKey, str]:
    kept = {slot.service.key for vs in new.virtual_servers for slot in slots(vs, new)}
    names = {slot.service.key: vs.name or "" for vs in old.virtual_servers for slot in slots(vs, old)}
    return {key: name for key, name in names.items() if key not in kept}


def _count_connections(service: ServiceCounters | None) -> int | None:
    """Count active and inactive connections. Short requests and UDP leave only inactive ones."""
    if service is None or not service.knows_open_connections:
        return None
    return sum(
        destination.active_connections + destination.inactive_connections
        for destination in service.destinations.values()
    )
