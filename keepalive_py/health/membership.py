"""Move servers into and out of the pool, as their state and the guards decide. Pure.

Without guards (see `guards`), a server serves exactly while it is alive. With guards:

- A server that is down may be *kept*: it stays in the pool (depool_threshold).
- A server that is alive may be *suppressed*: it stays out because it flaps (damping_half_life).
- A server that comes back may start with a part of its weight (slow_start). From the time `ramp_since` on,
  its `share` of the weight grows to FULL.

No guard empties a pool. When a server leaves and too few remain, suppressed servers are taken back first.
Only if that is not enough is the failed server kept.

Apart from the guards, `observe_clients` can *eject* a server that is alive, because its clients fail. This
module only ends ejections.

`report` calls `on_down` and `on_up` when a check changes a server's state. The functions change the
`ServiceState` and its `ServerState` objects in place (`vs` and `rs` are their configuration), and return the
events to publish. `settle` and `tick` update the quorum; after the other functions, the caller does.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepalive_py.health.decision import scaled_weight, tier_of
from keepalive_py.health.events import (
    Event,
    ServerDown,
    ServerKeptDespiteFailure,
    ServerReadmitted,
    ServerReleased,
    ServerSuppressed,
    ServerUp,
    SlowStart,
)
from keepalive_py.health.guards import damping, depool, slow_start
from keepalive_py.health.override import Overrides
from keepalive_py.health.quorum import update_quorum
from keepalive_py.health.service_state import FULL, ServerState, ServiceState
from keepalive_py.health.verdict import HOST_IS_GONE, Reason


def on_down(service: ServiceState, server: ServerState, now: float, reason: Reason) -> list[Event]:
    """Handle that `server` was alive and is down now."""
    damping.charge(server, service.vs.damping_half_life, now)  # raises its penalty for flapping
    slow_start.end(server)
    if server.suppressed:  # it is out of the pool already
        return []
    if reason not in HOST_IS_GONE:  # its host still answers, so it may finish its connections
        begin_finishing(service, server, now)
    return leave_pool(service, server, now, reason)


def begin_finishing(service: ServiceState, server: ServerState, now: float) -> None:
    """Let a failed server of a dynamic pool keep its connections, with weight 0.

    The server may be shutting down gracefully before the pool's source (`rs.source`, such as DNS) has removed
    it. `finishing_since` is reset by `on_up`, or by the daemon when the connections have ended.
    """
    if server.rs.source and not service.is_udp and not server.rs.inhibit_on_failure:
        server.finishing_since = now


def has_fallen_silent(server: ServerState) -> bool:
    """Return whether the host of a failed server no longer answers at all, so that its clients would hang.

    One lost packet must not end connections, so each failing check needs at least two unanswered runs in a
    row, even with `retry 0`.
    """
    failing = [checker for checker in server.checkers if not checker.up]
    return bool(failing) and all(checker.silent_runs > max(1, checker.config.retry) for checker in failing)


def leave_pool(service: ServiceState, server: ServerState, now: float, reason: Reason) -> list[Event]:
    """Handle a server that stops serving: use suppressed servers instead, or else keep it in the pool."""
    # A failed check supersedes an ejection: from now on the checks decide when the server returns.
    server.set_ejection(None)
    events = unsuppress_spares(service, now)
    if depool.must_keep(service, server):
        server.change(kept_despite_failure=True)
        event = ServerKeptDespiteFailure(
            at=now, reason=reason, vs=service.vs, rs=server.rs,
            serving=depool.serving_count(service), needed=depool.needed(service.vs),
        )  # fmt: skip
        return [*events, event]
    return [
        *events,
        ServerDown(at=now, reason=reason, vs=service.vs, rs=server.rs),
        *_readmit_needed(service, now),
    ]


def on_up(service: ServiceState, server: ServerState, now: float) -> list[Event]:
    """Handle that `server` was down and is alive again."""
    server.finishing_since = None
    if server.last_down_at is not None:  # None: it comes up for the first time
        server.last_down_at = now  # it was down until now
    if server.kept_despite_failure:
        server.change(kept_despite_failure=False)
        return [ServerReleased(at=now, reason=Reason.RECOVERED, vs=service.vs, rs=server.rs)]
    if damping.must_suppress(server, service.vs.damping_half_life, now):
        events = _suppress(service, server, now)
        if not _is_needed(service, server):
            return events
        # The pool needs it. So `_join` ends the suppression at once, and its event is dropped.
    return [*_join(service, server, now, Reason.RECOVERED), *release_kept(service, now)]


def unsuppress_spares(service: ServiceState, now: float) -> list[Event]:
    """Take suppressed servers back while the pool is short, those with the lowest penalty first."""
    half_life = service.vs.damping_half_life
    if not half_life:
        return []
    events: list[Event] = []
    spares = [server for server in service.servers if server.suppressed and server.alive]
    spares.sort(key=lambda server: (server.rs.is_backup, damping.penalty(server, half_life, now)))
    for server in spares:
        if _is_needed(service, server):
            events += _join(service, server, now, Reason.NEEDED)
    return events


def assign_overrides(service: ServiceState, overrides: Overrides, wall: float) -> None:
    """Give each server the operator's override (drain, disable or weight), as of the Unix time `wall`.

    If the service is running, the caller has to call `settle` afterwards.
    """
    for server in service.servers:
        override = overrides.of(service.vs, server.rs.endpoint)
        if override is not None or server.override is not None:
            # The grace is the time for which a drained server keeps its UDP flows.
            flows_end = overrides.flows_end(service.vs, server.rs.endpoint)
            server.set_override(override, is_grace_over=override is not None and wall >= flows_end)


def settle(service: ServiceState, now: float, reason: Reason) -> list[Event]:
    """Update the guards, the quorum and the use of backups, after the usable servers have changed."""
    events = [*unsuppress_spares(service, now), *release_kept(service, now), *_readmit_needed(service, now)]
    return events + update_quorum(service, now, reason)


def tick(service: ServiceState, now: float) -> tuple[bool, Sequence[Event]]:
    """Advance slow starts and end suppressions. Return whether the pool changed, and the events."""
    changed = False
    events: list[Event] = []
    for server in service.servers:
        if server.ramp_since is not None and slow_start.advance(service, server, now):
            changed = True
            if server.share == FULL:
                events.append(_slow_start_event(service, server, now))
        if server.suppressed and damping.is_over(server, service.vs.damping_half_life, now):
            events += _unsuppress(service, server, now, Reason.DAMPING_OVER)
    if any(isinstance(event, ServerUp) for event in events):
        events += settle(service, now, Reason.DAMPING_OVER)
    return changed or bool(events), events


def needs_ticks(service: ServiceState) -> bool:
    """Return whether `tick` has something to do."""
    vs = service.vs
    if not vs.slow_start and not vs.damping_half_life:
        return False
    return any(server.ramp_since is not None or server.suppressed for server in service.servers)


def reapply_guards(service: ServiceState, now: float) -> list[Event]:
    """Release the servers that the current configuration no longer keeps, suppresses or slows down.

    This runs after a reload and after saved state is restored. The caller updates the quorum. After a restart
    the caller drops the events, because the changes before the restart were not reported to anyone either.
    """
    events = unsuppress_spares(service, now)
    for server in service.servers:
        has_advanced = server.ramp_since is not None and slow_start.advance(service, server, now)
        if has_advanced and server.share == FULL:
            events.append(_slow_start_event(service, server, now))
        if server.suppressed and not service.vs.damping_half_life:
            events += _unsuppress(service, server, now, Reason.RELOAD)
    return [*events, *release_kept(service, now), *_readmit_needed(service, now)]


def release_kept(service: ServiceState, now: float) -> list[Event]:
    """Take kept servers out as far as enough others serve, those kept longest first."""
    events: list[Event] = []
    for server in depool.releasable(service):
        server.change(kept_despite_failure=False)
        if server.finishing_since is not None:
            server.finishing_since = now  # it received new connections until now
        events.append(ServerDown(at=now, reason=Reason.RELEASED, vs=service.vs, rs=server.rs))
    return events


def _readmit_needed(service: ServiceState, now: float) -> list[Event]:
    """End ejections if no other server is left, or observe_clients was switched off."""
    events: list[Event] = []
    if not service.ejected:
        return events
    for server in service.servers:
        if server.ejection is None:
            continue
        # `usable` counts the servers that may get clients, so it rises as this loop readmits them.
        may_stay_ejected = service.usable and service.vs.observe_clients
        if not may_stay_ejected:
            server.set_ejection(None)
            events.append(ServerReadmitted(at=now, reason=Reason.NEEDED, vs=service.vs, rs=server.rs))
    return events


def _suppress(service: ServiceState, server: ServerState, now: float) -> list[Event]:
    """Suppress a server. The event comes once, however often the server goes up and down meanwhile."""
    if server.suppressed:
        return []
    server.change(suppressed=True)
    penalty = round(damping.penalty(server, service.vs.damping_half_life, now), 2)
    return [ServerSuppressed(at=now, reason=Reason.FLAPPING, vs=service.vs, rs=server.rs, penalty=penalty)]


def _unsuppress(service: ServiceState, server: ServerState, now: float, reason: Reason) -> list[Event]:
    if server.alive:
        return _join(service, server, now, reason)
    server.change(suppressed=False)
    return []


def _join(service: ServiceState, server: ServerState, now: float, reason: Reason) -> list[Event]:
    server.change(suppressed=False)
    up = ServerUp(at=now, reason=reason, vs=service.vs, rs=server.rs, weight=server.weight)
    return [up, _slow_start_event(service, server, now)] if slow_start.begin(service, server, now) else [up]


def _slow_start_event(service: ServiceState, server: ServerState, now: float) -> SlowStart:
    return SlowStart(
        at=now, reason=Reason.SLOW_START, vs=service.vs, rs=server.rs,
        weight=scaled_weight(server), over=server.share == FULL,
    )  # fmt: skip


def _is_needed(service: ServiceState, spare: ServerState) -> bool:
    """Return whether a suppressed server has to serve after all.

    A suppressed primary is needed while fewer primaries are healthy than depool_threshold demands, or none
    is. A suppressed backup is needed only while none is. So with 3 demanded and 2 healthy, a primary returns
    and a backup stays out.

    A spare always stays out while backups serve, or if its weight under its override is 0.
    """
    if not spare.permitted_weight or tier_of(service).has_backups:
        return False
    needed = 1 if spare.rs.is_backup else max(1, depool.needed(service.vs))
    return service.primaries < needed
