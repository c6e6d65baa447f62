"""The clients that a drained server still has on this node. What is not known is not counted as none."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.dataplane.layer import counters_of
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Key, Override
from keepalive_py.health.service_state import ServiceState
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.plan.desired import place_in, slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["Remaining", "count_of_server", "count_remaining", "keys_named_by", "keys_of", "read_counters"]

# Their inactive connections are being closed. Flows of UDP, which a fwmark can have, are never active.
WITH_STATES: Final = (Protocol.TCP, Protocol.SCTP)


class Remaining(NamedTuple):
    """`connections` is None if it is not known, or can still grow; `obstacle` then says why."""

    connections: int | None
    obstacle: str = ""


def keys_of(balancer: LoadBalancer, services: Iterable[ServiceState]) -> list[ServiceKey]:
    """Return the services of the table that belong to these virtual servers."""
    config, marks = balancer.running.config, balancer.desired.fwmarks
    return [slot.service.key for service in services for slot in slots(service.vs, config, marks)]


async def keys_named_by(balancer: LoadBalancer, overrides: Iterable[Override]) -> list[ServiceKey]:
    """Return the services of the table in which these overrides name a server."""
    targets = {override.key for override in overrides}
    named, time_slice = [], TimeSlice()
    for service in balancer.services if targets else ():
        name = vs_name(service.vs)
        if any(targets & _targets_of(name, rs.endpoint) for rs in service.vs.real_servers):
            named.append(service)
        await time_slice.checkpoint()
    return keys_of(balancer, named)


async def read_counters(
    balancer: LoadBalancer, overrides: Iterable[Override]
) -> Mapping[ServiceKey, ServiceCounters]:
    """Return the exact counters that `count_remaining` needs. Raises KeepaliveError, OSError."""
    return await counters_of(balancer.writer.dataplane, await keys_named_by(balancer, overrides))


def _targets_of(service: str, server: Endpoint) -> set[Key]:
    """Return the keys of the overrides that would apply to a server of this virtual server."""
    return {(each, spelled) for each in (service, "") for spelled in (str(server), str(server.address))}


async def count_remaining(
    balancer: LoadBalancer,
    overrides: list[Override],
    counters: Mapping[ServiceKey, ServiceCounters],
    services: Iterable[ServiceState] | None = None,
) -> list[Remaining]:
    """Count for each override the connections of all servers that it names, also of those for which
    another one is in force. With `services`, only their servers count."""
    results, time_slice = [Remaining(0)] * len(overrides), TimeSlice()
    positions = {override.key: position for position, override in enumerate(overrides)}
    for service in balancer.services if services is None else services:
        name = vs_name(service.vs)
        for index, rs in enumerate(service.vs.real_servers):
            for key in positions.keys() & _targets_of(name, rs.endpoint):
                total = results[positions[key]]
                if total.connections is not None:
                    own = count_of_server(balancer, service, index, counters)
                    results[positions[key]] = (
                        own if own.connections is None else Remaining(total.connections + own.connections)
                    )
        await time_slice.checkpoint()
    return [results[positions[override.key]] for override in overrides]


def count_of_server(
    balancer: LoadBalancer, service: ServiceState, index: int, counters: Mapping[ServiceKey, ServiceCounters]
) -> Remaining:
    if obstacle := balancer.writer.error or balancer.flow_expiry.obstacle(service):
        return Remaining(None, obstacle)
    rs, count = service.vs.real_servers[index], 0
    for slot in slots(service.vs, balancer.running.config, balancer.desired.fwmarks):
        key, endpoint = slot.service.key, place_in(slot, rs.endpoint, rs.forwarding)
        entry = balancer.writer.mirror.present.get(key)
        if entry is None or endpoint is None or endpoint not in entry.destinations:
            continue
        if entry.destinations[endpoint].weight:
            return Remaining(None, f"{endpoint} still gets new connections of {key}")
        own = counters[key].destinations.get(endpoint) if key in counters else None
        if own is None:
            return Remaining(None, f"the dataplane has no counters for {endpoint} of {key}")
        if not counters[key].knows_open_connections:
            return Remaining(None, f"{balancer.writer.dataplane.name} does not report open connections")
        count += own.active_connections + (0 if key.protocol in WITH_STATES else own.inactive_connections)
    return Remaining(count)
