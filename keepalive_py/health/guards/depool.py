"""depool_threshold: the percentage of a pool that failed checks cannot remove. Pure.

If a server goes down and too few would remain, it is *kept*: it stays in the pool with its weight and
counts for the quorum. So a broken check, a full firewall table or a spreading overload removes only a
part of the servers.

The percentage refers to the primaries that have a weight in the file, and the result is rounded up: 50% of 5
servers means that 3 have to stay. Only servers that get connections count as staying, and only they can be
kept. When other servers recover, the servers kept longest are released first.
"""

from __future__ import annotations

from keepalive_py.config.model import VirtualServer
from keepalive_py.health.service_state import ServerState, ServiceState


def needed(vs: VirtualServer) -> int:
    """Return how many servers have to stay in the pool; 0 without a threshold."""
    if not vs.depool_threshold:
        return 0
    size = sum(rs.counts_for_pool_size for rs in vs.real_servers)
    return -(-size * vs.depool_threshold // 100)  # division that rounds up


def serving_count(service: ServiceState) -> int:
    """Return how many primaries are usable."""
    return service.primaries + service.kept


def must_keep(service: ServiceState, server: ServerState) -> bool:
    """Return whether `server`, which went down, has to be kept in the pool."""
    return (
        bool(service.vs.depool_threshold)
        and server.permitted_weight > 0
        and not server.rs.is_backup
        and serving_count(service) < needed(service.vs)
    )


def releasable(service: ServiceState) -> list[ServerState]:
    """Return the kept servers that need not be kept any more, in the order in which they leave."""
    kept = [server for server in service.servers if server.kept_despite_failure]
    if not kept:
        return []
    spare = serving_count(service) - needed(service.vs)
    leaving: list[ServerState] = []
    for server in sorted(kept, key=lambda server: server.since):
        # A kept server that does not count as staying is of no use, so it is always released.
        if not server.is_usable or server.rs.is_backup:
            leaving.append(server)
        elif spare > 0:
            leaving.append(server)
            spare -= 1
    return leaving
