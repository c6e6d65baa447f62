"""Eject a server because the connections of its clients fail (observe_clients), and readmit it. Pure.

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
    """Return whether enough servers would remain without this one.

    Another usable server must remain, and also a backup or the share of depool_threshold. `by_clients` means
    that failed clients are the only evidence: then at most half of the pool may be ejected.
    """
    if service.usable < 2 or (by_clients and 2 * (service.ejected + 1) > len(service.servers)):
        return False
    if server.rs.is_backup:
        return service.quorum_up or service.backups > 1  # without a quorum, the address needs a backup
    return service.backups > 0 or depool.serving_count(service) > depool.needed(service.vs)


def must_wait(service: ServiceState, server: ServerState) -> bool:
    """Return whether another tier would serve without this server, and none of its checks has failed yet."""
    server.count(-1)  # subtract the server from the counts for a moment
    tier_without_server = tier_of(service)
    server.count(1)
    has_failed = any(isinstance(checker.last, Failed) for checker in server.checkers)
    return tier_without_server is not tier_of(service) and not has_failed


def eject(service: ServiceState, server: ServerState, ejection: Ejection) -> list[Event]:
    server.set_ejection(ejection)
    now = ejection.since
    reason = ejection.reason
    pause = ejection.trial_at - now
    event = ServerEjected(
        at=now, reason=reason, vs=service.vs, rs=server.rs, evidence=str(ejection), pause=pause
    )
    return [event, *settle(service, now, reason)]


def confirm(service: ServiceState, server: ServerState, now: float) -> list[Event]:
    """Mark a brief ejection as lasting, so that a failover which it has caused is reported now."""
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
