"""Take a server out because its clients fail, and back. Pure.

An ejected server has weight 0, so it keeps its connections. It still counts for the quorum, and no script
runs. If backups serve in its place, that is reported as a failover only when the fault lasts.
"""

from __future__ import annotations

from keepalive_py.health.decision import tier_of
from keepalive_py.health.events import Event, ServerEjected, ServerReadmitted
from keepalive_py.health.guards import depool
from keepalive_py.health.membership import settle
from keepalive_py.health.service_state import Ejection, ServerState, ServiceState
from keepalive_py.health.verdict import Failed, Reason


def may_eject(service: ServiceState, server: ServerState, *, by_clients: bool = False) -> bool:
    """Return whether another server, and the depool_threshold or a backup would remain. A verdict
    `by_clients` alone must also leave half of the pool."""
    if service.usable < 2 or (by_clients and 2 * (service.ejected + 1) > len(service.servers)):
        return False
    if server.rs.is_backup:
        return service.quorum_up or service.backups > 1  # otherwise the last one holds the address
    return service.backups > 0 or depool.serving_count(service) > depool.needed(service.vs)


def must_wait(service: ServiceState, server: ServerState) -> bool:
    """Return whether another tier would serve without this server, and none of its checks has failed yet."""
    server.count(-1)
    without = tier_of(service)
    server.count(1)
    has_failed = any(isinstance(checker.last, Failed) for checker in server.checkers)
    return without is not tier_of(service) and not has_failed


def eject(service: ServiceState, server: ServerState, ejection: Ejection) -> list[Event]:
    server.set_ejection(ejection)
    now, reason = ejection.since, ejection.reason
    pause = ejection.trial_at - now
    event = ServerEjected(
        at=now, reason=reason, vs=service.vs, rs=server.rs, evidence=str(ejection), pause=pause
    )
    return [event, *settle(service, now, reason)]


def confirm(service: ServiceState, server: ServerState, now: float) -> list[Event]:
    """Note that the fault has lasted."""
    if server.ejection is None or not server.ejection.is_brief:
        return []
    server.set_ejection(server.ejection._replace(is_brief=False))
    return settle(service, now, server.ejection.reason)


def readmit(service: ServiceState, server: ServerState, now: float, reason: Reason) -> list[Event]:
    if server.ejection is None:
        return []
    server.set_ejection(None)
    return [
        ServerReadmitted(at=now, reason=reason, vs=service.vs, rs=server.rs),
        *settle(service, now, reason),
    ]
