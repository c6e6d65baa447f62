"""Counts the connections that a drained server still has on this node.

An *override* is an operator's order for a server, such as a drain. A *slot* is one IPVS service of a virtual
server; a group has several.

A count that is unknown is reported as None and never as 0, because 0 tells `drain --wait` that the drain is
complete.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.dataplane.layer import counters_of
from keepalive_py.health.override import Override
from keepalive_py.health.service_state import ServiceState
from keepalive_py.net import Protocol
from keepalive_py.plan.desired import place_in, slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["Remaining", "count_of_server", "count_remaining", "keys_named_by", "keys_of", "read_counters"]

# For these protocols only active connections count, because the inactive ones are being closed. IPVS never
# counts a UDP flow as active. So for UDP, and for a fwmark service, which can have UDP flows, the inactive
# connections count too.
WITH_STATES: Final = (Protocol.TCP, Protocol.SCTP)
NO_COUNTERS: Final = "the dataplane has no counters for"


class Remaining(NamedTuple):
    """A count of connections. It is None if it is unknown or can still grow; `blocker` then says why."""

    connections: int | None
    blocker: str = ""

    @property
    def needs_fresh_counters(self) -> bool:
        """Whether older counters cannot be trusted: they lack the server, or would end a drain."""
        return self.connections == 0 or self.blocker.startswith(NO_COUNTERS)


def keys_of(balancer: LoadBalancer, services: Iterable[ServiceState]) -> list[ServiceKey]:
    """Return the services of the table that belong to these virtual servers."""
    config = balancer.running.config
    marks = balancer.desired.fwmarks
    return [slot.service.key for service in services for slot in slots(service.vs, config, marks)]


def keys_named_by(balancer: LoadBalancer, overrides: Iterable[Override]) -> list[ServiceKey]:
    """Return the services of the table in which these overrides name a server."""
    return keys_of(balancer, (balancer.services[index] for index in balancer.desired.find(overrides)))


async def read_counters(
    balancer: LoadBalancer, overrides: Iterable[Override]
) -> Mapping[ServiceKey, ServiceCounters]:
    """Return the exact counters that `count_remaining` needs. Raises KeepaliveError, OSError."""
    return await counters_of(balancer.writer.dataplane, keys_named_by(balancer, overrides))


async def count_remaining(
    balancer: LoadBalancer,
    overrides: list[Override],
    counters: Mapping[ServiceKey, ServiceCounters],
    services: Iterable[ServiceState] | None = None,
) -> list[Remaining]:
    """Return for each override the remaining connections of all servers that it names.

    A server counts even if another override is in force for it. The overrides of one order by name all get
    the count of the whole order. With `services`, only their servers count.
    """
    results = {override.order: Remaining(0) for override in overrides}  # one order is counted once
    time_slice = TimeSlice()
    visible = None if services is None else set(services)
    for service in [balancer.services[index] for index in balancer.desired.find(overrides)]:
        for index, rs in enumerate(service.vs.real_servers if visible is None or service in visible else ()):
            for override in balancer.overrides.overrides.covering(service.vs, rs.endpoint):
                total = results.get(override.order, Remaining(None)).connections
                if total is None:  # one unknown count makes the sum unknown
                    continue
                count = count_of_server(balancer, service, index, counters)
                is_known = count.connections is not None
                results[override.order] = Remaining(total + (count.connections or 0)) if is_known else count
        await time_slice.checkpoint()
    # An override that has ended meanwhile has covered no server above.
    present = balancer.overrides.overrides
    return [
        results[each.order]
        if each in present.all_of(each.key)
        else Remaining(None, "the override has changed")
        for each in overrides
    ]


def count_of_server(
    balancer: LoadBalancer, service: ServiceState, index: int, counters: Mapping[ServiceKey, ServiceCounters]
) -> Remaining:
    """Count the connections of the real server at `index`, in all IPVS services of its virtual server."""
    # There is no count while the table cannot be written, or while the counters may miss clients.
    if blocker := balancer.writer.error or balancer.flow_expiry.blocker(service):
        return Remaining(None, blocker)
    rs = service.vs.real_servers[index]
    count = 0
    for slot in slots(service.vs, balancer.running.config, balancer.desired.fwmarks):
        key = slot.service.key
        endpoint = place_in(slot, rs.endpoint, rs.forwarding)  # as in the table; None if the family differs
        entry = balancer.writer.mirror.present.get(key)  # from our copy of the dataplane's table
        if entry is None or endpoint is None or endpoint not in entry.destinations:
            continue
        if entry.destinations[endpoint].weight:
            return Remaining(None, f"{endpoint} still gets new connections of {key}")
        server_counters = counters[key].destinations.get(endpoint) if key in counters else None
        if server_counters is None:
            return Remaining(None, f"{NO_COUNTERS} {endpoint} of {key}")
        if not counters[key].knows_open_connections:
            return Remaining(None, f"{balancer.writer.dataplane.name} does not report open connections")
        count += server_counters.active_connections
        if key.protocol not in WITH_STATES:
            count += server_counters.inactive_connections
    return Remaining(count)
