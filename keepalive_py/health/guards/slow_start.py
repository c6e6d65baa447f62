"""slow_start: raise the weight of a server that comes back in steps. Pure.

The weight rises in ten equal steps over `slow_start` seconds, from a tenth to all of it. A weight below 10
has fewer distinct steps. The quorum counts the full weight from the start.

There are two exceptions:

- A server that comes back to an empty pool gets its full weight at once, since no other server can take the
  remaining load.
- Members of a dynamic pool that come up shortly after such a server get their full weight too. Otherwise the
  first server would get most of the clients.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.health.service_state import FULL, ServerState, ServiceState

STEPS: Final = 10
# Servers that come up within so many seconds, or within one step if that is longer, count as coming up
# together.
MIN_BATCH_TIME: Final = 5.0


def begin(service: ServiceState, server: ServerState, now: float) -> bool:
    """Begin the slow start of `server`, which joins the pool. Return False if it gets all its weight."""
    if not service.vs.slow_start:
        return False
    full_until = server.starts_full_until
    server.starts_full_until = None
    peers = [
        other
        for other in service.servers
        if other is not server and other.rs.is_backup == server.rs.is_backup
    ]
    if not any(peer.is_usable for peer in peers):
        # The pool is empty. Members of a dynamic pool that follow soon get their full weight too.
        for peer in peers:
            if peer.rs.source and not peer.alive:  # `source` names its dynamic pool, such as one in DNS
                peer.starts_full_until = now + max(MIN_BATCH_TIME, service.vs.slow_start / STEPS)
        return False
    if full_until is not None and now <= full_until:
        return False
    server.ramp_since = now
    advance(service, server, now)
    return True


def advance(service: ServiceState, server: ServerState, now: float) -> bool:
    """Set `server.share`, the percentage of its weight that is due at `now`. Return whether it changed."""
    if server.ramp_since is None:
        return False
    before = server.share
    duration = service.vs.slow_start
    step = STEPS if duration <= 0 else 1 + int((now - server.ramp_since) / duration * STEPS)
    if step < STEPS:
        server.share = step * FULL // STEPS
    else:
        end(server)
    return server.share != before


def end(server: ServerState) -> None:
    server.share = FULL
    server.ramp_since = None
