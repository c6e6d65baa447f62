"""slow_start: raise the weight of a server that comes back in steps. Pure.

Ten equal steps over `slow_start` seconds, from a tenth of the weight to all of it; fewer for a weight
below 10. The quorum counts the full weight from the start. A server that comes back to an empty pool
gets the full weight at once, since no other server can take the remaining load.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.health.service_state import FULL, ServerState, ServiceState

STEPS: Final = 10


def begin(service: ServiceState, server: ServerState, now: float) -> bool:
    """Begin the slow start of `server`, which joins the pool. Return False if it gets all its weight."""
    alone = not any(
        other.is_usable and other.rs.is_backup == server.rs.is_backup
        for other in service.servers
        if other is not server
    )
    if not service.vs.slow_start or alone:
        return False
    server.ramp_since = now
    advance(service, server, now)
    return True


def advance(service: ServiceState, server: ServerState, now: float) -> bool:
    """Set the share that is due at `now`. Return whether it changed."""
    if server.ramp_since is None:
        return False
    before, duration = server.share, service.vs.slow_start
    step = STEPS if duration <= 0 else 1 + int((now - server.ramp_since) / duration * STEPS)
    if step < STEPS:
        server.share = step * FULL // STEPS
    else:
        end(server)
    return server.share != before


def end(server: ServerState) -> None:
    server.share = FULL
    server.ramp_since = None
