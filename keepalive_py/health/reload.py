"""Carry the health state over to a new configuration. Pure.

There are two passes, as in keepalived:

1. Over the old virtual servers, in the old order. This pass updates the state of those that are kept, and
   reports what is removed.
2. Over the new virtual servers, in the new order. This pass reports what is added or has a new weight.

The quorum is updated once, at the end of the second pass, so replacing one server by another loses no quorum.

The state of whatever is kept is the same object before and after. Old and new are matched by:

- virtual server: its `identity`, and its index among the blocks of its group;
- real server: address and port;
- check: its `reload_identity()`.

keepalived 2.4.3 matches in the same way, except for the protocol of a group.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from collections.abc import Set as AbstractSet
from typing import NamedTuple, TypeVar

from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.config.model import Config, GroupMember, RealServer, SorryServer, VirtualServer
from keepalive_py.health.checker_state import CheckerState, CheckState
from keepalive_py.health.events import (
    Event,
    GroupMemberAdded,
    GroupMemberRemoved,
    ServerDown,
    ServerRemoved,
    ServerUp,
    SorryServerOut,
    WeightChanged,
)
from keepalive_py.health.lifecycle import (
    Assign,
    Known,
    StartContext,
    begin,
    initial_notices,
    new_checker,
    new_server,
    new_service,
    no_overrides,
    nothing_known,
    remove,
    withdraw,
)
from keepalive_py.health.membership import begin_finishing, leave_pool, reapply_guards
from keepalive_py.health.quorum import update_quorum
from keepalive_py.health.service_state import ServerState, ServiceState, Tier
from keepalive_py.health.suspension import is_suspended
from keepalive_py.health.twins import Twins
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Address

T = TypeVar("T")


def reload(
    services: Sequence[ServiceState],
    config: Config,
    now: float,
    present: AbstractSet[Address] = frozenset(),
    known: Known = nothing_known,
    assign: Assign = no_overrides,
    twins: Twins | None = None,
    *,
    is_pool_change: bool = False,
) -> tuple[list[ServiceState], list[Event]]:
    """Return the state under `config`, in its order, and the events of the change.

    Kept virtual servers, real servers and checks are changed in place. Later verdicts of removed
    checks are ignored.

    - `present` are the addresses of this host, for ha_suspend.
    - `known` returns the verdict of a check if it is known already (a file, a BFD session).
    - `assign` gives servers their overrides.
    - `twins` are the checks of virtual servers that are defined more than once. New checks take their state.
    - `is_pool_change`: only the servers of dynamic pools have changed.
    """
    context = StartContext(
        config, now, present, known, fresh=False, assign=assign, twins=twins, is_pool_change=is_pool_change
    )
    matched_services = paired(
        services, lambda service: identity(service.vs), map(identity, config.virtual_servers)
    )
    # The new configuration of each virtual server that is kept, by the `id` of its state.
    new_configs = dict(zip(map(id, matched_services), config.virtual_servers, strict=True))
    events: list[Event] = []
    deferred: dict[int, _DeferredReports] = {}
    for service in services:
        vs = new_configs.get(id(service))
        if vs is None:
            events += remove(service, now)
        else:
            first_events, reports = _first_pass(service, vs, context)
            deferred[id(service)] = reports
            events += first_events
    new_services: list[ServiceState] = []
    for vs, matched_service in zip(config.virtual_servers, matched_services, strict=True):
        if matched_service is None:
            new_services.append(new_service(vs, context))
            events += begin(new_services[-1], config.global_defs, now, Reason.RELOAD)
        else:
            new_services.append(matched_service)
            matched_service.suspended = is_suspended(matched_service, present)
            events += _second_pass(matched_service, deferred[id(matched_service)], config, now)
    return new_services, events


def identity(vs: VirtualServer) -> Hashable:
    """Return the key by which a reload finds the same block again. A group numbers its blocks."""
    return vs.identity, vs.group_index


def paired(old: Iterable[T], key: Callable[[T], Hashable], keys: Iterable[Hashable]) -> list[T | None]:
    """Return for each key an old value with that key, or None. Duplicates are paired in order."""
    by_key: dict[Hashable, list[T]] = {}
    for value in old:
        by_key.setdefault(key(value), []).append(value)
    return [by_key[wanted].pop(0) if by_key.get(wanted) else None for wanted in keys]


class _DeferredReports(NamedTuple):
    """What the first pass leaves for the second pass to report."""

    old_weights: list[tuple[ServerState, int]]  # of the servers whose configuration was replaced
    added: list[ServerState]
    went_down: list[ServerState]  # depool_threshold may still keep them in the pool
    added_members: list[GroupMember]  # the new lines of the group


def _first_pass(
    service: ServiceState, vs: VirtualServer, context: StartContext
) -> tuple[list[Event], _DeferredReports]:
    """Run the first pass for a virtual server that is kept."""
    now = context.now
    # Remember that the service has worked, before the servers that prove it may be removed.
    if not service.was_in_use:
        service.was_in_use = any(map(_has_passed_all_checks, service.servers))
    members = context.config.members_of(vs)
    events, added_members = _compare_members(service, members, now)
    sorry_out = _replaced_sorry(service, vs)
    deferred = _DeferredReports(old_weights=[], added=[], went_down=[], added_members=added_members)
    matched_servers = paired(service.servers, _endpoint, (rs.endpoint for rs in vs.real_servers))
    events += _remove_servers(service, matched_servers, now)
    service.vs = vs
    service.members = members
    events += _rebuild_servers(service, matched_servers, deferred, context)
    context.assign(service)
    if sorry_out is not None:
        # The old sorry server is reported as out here. If a new one serves, `update_quorum` then sees a
        # change of tier and reports it as in.
        service.reported_tier = Tier.PRIMARY
        events.append(SorryServerOut(at=now, reason=Reason.RELOAD, vs=vs, sorry=sorry_out))
    return events, deferred


def _has_passed_all_checks(server: ServerState) -> bool:
    return all(checker.state is CheckState.UP for checker in server.checkers)


def _second_pass(
    service: ServiceState, deferred: _DeferredReports, config: Config, now: float
) -> list[Event]:
    """Run the second pass for a virtual server that is kept."""
    vs = service.vs
    reason = Reason.RELOAD
    events: list[Event] = [
        WeightChanged(
            at=now,
            reason=reason,
            vs=vs,
            rs=server.rs,
            before=before,
            after=server.weight,
            active=server.serving,
        )
        for server, before in deferred.old_weights
        if server.weight != before
    ]
    if config.global_defs.rs_init_notifies:
        events += initial_notices(service, deferred.added, now, reason)
    events += [
        GroupMemberAdded(at=now, reason=reason, vs=vs, member=member) for member in deferred.added_members
    ]
    for server in deferred.went_down:
        events += leave_pool(service, server, now, reason)
    events += reapply_guards(service, now)  # releases the servers that the new guards no longer hold
    # With `initial`, a service that had no quorum reports that too, if its sorry server begins to serve now.
    return events + update_quorum(service, now, reason, initial=True)


def _compare_members(
    service: ServiceState, members: tuple[GroupMember, ...], now: float
) -> tuple[list[Event], list[GroupMember]]:
    """Return the events for the removed lines of the group, and the new lines.

    Several virtual servers can use one group. Only the first reports, so that each line is reported once.
    """
    if service.vs.group_index > 0:
        return [], []
    before = set(service.members)
    after = set(members)
    removed: list[Event] = [
        GroupMemberRemoved(at=now, reason=Reason.RELOAD, vs=service.vs, member=member)
        for member in service.members
        if member not in after
    ]
    return removed, [member for member in members if member not in before]


def _replaced_sorry(service: ServiceState, vs: VirtualServer) -> SorryServer | None:
    """Return the sorry server that was serving and is not configured in `vs` any more."""
    before = service.vs.sorry_server
    after = vs.sorry_server
    if before is None or service.reported_tier is not Tier.SORRY:
        return None
    return None if after is not None and after.endpoint == before.endpoint else before


def _remove_servers(
    service: ServiceState, matched_servers: Iterable[ServerState | None], now: float
) -> list[Event]:
    """Remove the servers that are not in the new configuration."""
    matched_ids = {id(server) for server in matched_servers}
    events: list[Event] = []
    for server in service.servers:
        if id(server) not in matched_ids:
            events.append(ServerRemoved(at=now, reason=Reason.RELOAD, vs=service.vs, rs=server.rs))
            events += withdraw(service, server, now)  # a second event if it is in the kernel's table
            server.service = None
    return events


def _rebuild_servers(
    service: ServiceState,
    matched_servers: Iterable[ServerState | None],
    deferred: _DeferredReports,
    context: StartContext,
) -> list[Event]:
    """Give the service its new list of servers. `matched_servers` has None for each server that is new."""
    events: list[Event] = []
    servers: list[ServerState] = []
    for rs, server in zip(service.vs.real_servers, matched_servers, strict=True):
        if server is None:
            server = new_server(service, rs, context)
            deferred.added.append(server)
        else:
            events += _update_server(service, server, rs, deferred, context)
        servers.append(server)
    service.put(servers)  # also sums up their weights for the quorum
    return events


def _update_server(
    service: ServiceState,
    server: ServerState,
    rs: RealServer,
    deferred: _DeferredReports,
    context: StartContext,
) -> list[Event]:
    """Adopt the new configuration of a server. It is up at once if its failing checks were removed, and
    down at once if a new check is known to fail."""
    if rs is server.rs:
        return []
    was_alive = server.alive
    was_serving = server.serving
    old_weight = server.weight
    has_returned = server.rs.departure is Departure.DRAINING and rs.departure is Departure.NONE
    _update_checks(server, rs, context)  # also sets `server.rs`, and with it may change `alive` and `weight`
    # Only a failed member of a dynamic pool (`rs.source`) can be finishing, which means that it keeps its
    # connections with weight 0. That also applies if its pool had dropped it and now lists it again.
    if server.alive or not rs.source:
        server.finishing_since = None
    elif has_returned:
        begin_finishing(service, server, context.now)
    deferred.old_weights.append((server, old_weight))
    if server.alive == was_alive:
        return []
    now = context.now
    reason = Reason.RELOAD
    vs = service.vs
    server.since = now
    server.change(kept_despite_failure=False)
    if server.serving == was_serving:
        return []
    if server.serving:
        return [ServerUp(at=now, reason=reason, vs=vs, rs=rs, weight=server.weight)]
    # Whether depool_threshold keeps the server depends on the other servers, which are not all counted yet.
    # So `_second_pass` decides.
    if service.vs.depool_threshold:
        deferred.went_down.append(server)
        return []
    return [ServerDown(at=now, reason=reason, vs=vs, rs=rs)]


def _update_checks(server: ServerState, rs: RealServer, context: StartContext) -> None:
    """Give a server its new checks. Checks that it had before keep their state.

    A new check without a known result starts up, except in two cases:

    - It has `alpha`, and the server is down already. So adding an alpha check takes no server out.
    - A failing check is gone. The new check may be its edited form.
    """
    was_alive = server.alive
    matched_checkers: Sequence[CheckerState | None] = server.checkers
    if rs.checks != server.rs.checks:
        matched_checkers = paired(
            server.checkers, _check_identity, (check.reload_identity() for check in rs.checks)
        )
    lost_failing_check = any(not old.up and old not in matched_checkers for old in server.checkers)
    # Detach all old checks, so that late verdicts are ignored. `server.put` attaches the kept ones again.
    for checker in server.checkers:
        checker.server = None
    checkers: list[CheckerState] = []
    for check, matched in zip(rs.checks, matched_checkers, strict=True):
        if matched is None:
            checkers.append(new_checker(rs, check, context, up=was_alive or not check.alpha))
            if lost_failing_check:
                checkers[-1].replace_failing()
        else:
            matched.adopt(check)
            checkers.append(matched)
    server.rs = rs
    server.put(checkers)


def _endpoint(server: ServerState) -> Hashable:
    return server.rs.endpoint


def _check_identity(checker: CheckerState) -> Hashable:
    return checker.config.reload_identity()
