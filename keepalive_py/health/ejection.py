"""Take a server out because its clients fail, and back. Pure.

An ejected server has weight 0, so it keeps its connections. It still counts for the quorum, and no script
runs.
"""

from __future__ import annotations

from keepalive_py.health.events import Event, ServerEjected, ServerReadmitted
from keepalive_py.health.guards import depool
from keepalive_py.health.membership import settle
from keepalive_py.health.service_state import Ejection, ServerState, ServiceState
from keepalive_py.health.verdict import Reason


def may_eject(service: ServiceState, server: ServerState) -> bool:
    """Return whether half of the pool, another server, and the depool_threshold or a backup would remain."""
    if 2 * (service.ejected + 1) > len(service.servers) or service.usable < 2:
        return False
    if server.rs.is_backup:
        return service.quorum_up or service.backups > 1  # otherwise the last one holds the address
    return service.backups > 0 or depool.serving_count(service) > depool.needed(service.vs)


def eject(service: ServiceState, server: ServerState, ejection: Ejection) -> list[Event]:
    server.set_ejection(ejection)
    now, reason = ejection.since, ejection.reason
    pause = ejection.trial_at - now
    event = ServerEjected(
        at=now, reason=reason, vs=service.vs, rs=server.rs, evidence=str(ejection), pause=pause
    )
    return [event, *settle(service, now, reason)]


def readmit(service: ServiceState, server: ServerState, now: float, reason: Reason) -> list[Event]:
    if server.ejection is None:
        return []
    server.set_ejection(None)
    return [
        ServerReadmitted(at=now, reason=reason, vs=service.vs, rs=server.rs),
        *settle(service, now, reason),
    ]
