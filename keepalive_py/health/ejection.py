"""Eject a server because the connections of its clients fail (observe_clients), and readmit it. Pure.

An ejected server has weight 0, so it keeps its connections. It still counts for the quorum, and no notify
script runs. If backups serve in its place, the failover is reported only after `confirm`, which
`observer.detector` calls when the fault has lasted. Each change ends with `settle`, which updates the guards,
the quorum and the tier (the group of servers that gets new connections).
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

    - Another usable server must remain in any case.
    - If `by_clients`, the server passes our probes and failed clients are the only evidence. Then at most
      half of the pool may be ejected.
    - A backup may be ejected if the quorum is up or another backup remains. Otherwise the virtual address
      would be withdrawn.
    - A primary may be ejected if a backup is usable, or if the share of depool_threshold remains.
    """
    if service.usable < 2 or (by_clients and 2 * (service.ejected + 1) > len(service.servers)):
        return False
    if server.rs.is_backup:
        return service.quorum_up or service.backups > 1
    return service.backups > 0 or depool.serving_count(service) > depool.needed(service.vs)


def must_wait(service: ServiceState, server: ServerState) -> bool:
    """Return whether an ejection would switch to another tier although no check of the server has failed.

    The detector postpones such an ejection while the only evidence is a brief silence.
    """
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
