"""What the checks of this node say about the servers of pools. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.net import Address, Endpoint
from keepalive_py.pools.expiries import Health

__all__ = ["Failures", "failures_of", "health_of"]

MAX_DNS_LAG: Final = 60.0  # seconds for which caches and registries may list a server that has ended


class Failures(NamedTuple):
    """The servers of a service that have failed their checks."""

    present: Collection[Endpoint] = ()  # their checks fail now
    # The servers in `present`, plus those from DNS that had worked, went down, and have been passing again
    # for less than MAX_DNS_LAG. If DNS drops such a server, what passes the checks may be another application
    # that has taken its address.
    recent: Collection[Endpoint] = ()


def health_of(services: Iterable[ServiceState], endpoints: Collection[Endpoint]) -> dict[Endpoint, Health]:
    """Return the health of each endpoint. A server passes if it does in any virtual server.

    Servers are found by their address, because a template or DR may give them another port.
    """
    by_address: dict[Address, list[ServerState]] = {endpoint.address: [] for endpoint in endpoints}
    for service in services:
        for server in service.servers:
            same_host = by_address.get(server.rs.endpoint.address)
            if same_host is not None:
                same_host.append(server)
    return {endpoint: _evaluate(endpoint, by_address[endpoint.address]) for endpoint in endpoints}


def _evaluate(endpoint: Endpoint, same_host: list[ServerState]) -> Health:
    # Prefer the servers with exactly this port, and fall back to all servers at the address.
    servers = [server for server in same_host if server.rs.endpoint == endpoint] or same_host
    checked = [server for server in servers if server.checkers]
    if not checked:
        return Health.UNCHECKED if servers else Health.UNUSED
    return Health.FAILING if all(server.is_failing for server in checked) else Health.PASSING


def failures_of(service: ServiceState, now: float) -> Failures:
    """Find the failed servers of a service. `now` is the event loop's time, as is `last_down_at`."""
    present = {server.rs.endpoint for server in service.servers if server.is_failing}
    recent = set(present)
    for server in service.servers:
        was_down = server.last_down_at is not None and now - server.last_down_at < MAX_DNS_LAG
        if was_down and not server.rs.is_registered:
            recent.add(server.rs.endpoint)
    return Failures(present, recent)
