"""What the checks of this node say about the servers of pools. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.net import Address, Endpoint
from keepalive_py.pools.lapses import Health

__all__ = ["has_failed_since", "health_of"]


def health_of(services: Iterable[ServiceState], endpoints: Collection[Endpoint]) -> dict[Endpoint, Health]:
    """A server passes if it does in any virtual server. A template, or DR, may give it another port."""
    found: dict[Address, list[ServerState]] = {endpoint.address: [] for endpoint in endpoints}
    for service in services:
        for server in service.servers:
            if (same_host := found.get(server.rs.endpoint.address)) is not None:
                same_host.append(server)
    return {endpoint: _judge(endpoint, found[endpoint.address]) for endpoint in endpoints}


def _judge(endpoint: Endpoint, same_host: list[ServerState]) -> Health:
    servers = [server for server in same_host if server.rs.endpoint == endpoint] or same_host
    checked = [server for server in servers if server.checkers]
    if not checked:
        return Health.UNCHECKED if servers else Health.UNUSED
    return Health.FAILING if all(server.is_failing for server in checked) else Health.PASSING


def has_failed_since(server: ServerState, since: float) -> bool:
    """Return whether its checks fail, or have failed after that time. Whatever passes them after a failure
    may be another application that has got the address."""
    return server.is_failing or (server.last_down_at is not None and server.last_down_at > since)
