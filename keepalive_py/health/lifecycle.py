"""Create the health state of new virtual servers, and the events of their start and removal. Pure.

A `ServiceState` has a `ServerState` for each real server, and that has a `CheckerState` for each check. `put`
sets these children, and recomputes the parent's totals. A server is `serving` if it counts as up for
notifications and the quorum. It is *inhibited* if it is down, but stays in the kernel's table with weight 0.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from keepalive_py.config.model import (
    CheckConfig,
    Config,
    GlobalDefs,
    LvsFlushOnStop,
    RealServer,
    VirtualServer,
)
from keepalive_py.config.twins import twin_key
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.decision import before_override
from keepalive_py.health.events import Event, ServerUp, ServerWithdrawn, ServiceRemoved, ServiceWithdrawn
from keepalive_py.health.quorum import update_quorum
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.health.suspension import is_suspended
from keepalive_py.health.twins import Twins, inherit
from keepalive_py.health.verdict import Failed, Passed, Reason, Verdict
from keepalive_py.net import Address

# The callbacks of `start`.
Known = Callable[[RealServer, CheckConfig], Verdict | None]  # returns a result that needs no run
Recall = Callable[[ServiceState, float], None]  # restores saved state
Assign = Callable[[ServiceState], None]  # applies overrides


def no_overrides(service: ServiceState) -> None:
    """Leave the servers without overrides."""


def nothing_known(rs: RealServer, check: CheckConfig) -> None:
    """Return no verdict: results are known only after a run."""


def nothing_recalled(service: ServiceState, now: float) -> None:
    """Restore nothing: there is no saved state."""


@dataclass(frozen=True, slots=True)
class StartContext:
    """The arguments that a start and a reload pass down to each new object. `start` explains most of them.

    - `fresh`: the daemon starts; this is not a reload.
    - `twins`: the existing checks of virtual servers that are defined more than once (see `twins`).
    - `is_pool_change`: only the servers of dynamic pools have changed.
    """

    config: Config
    now: float
    present: AbstractSet[Address]
    known: Known
    fresh: bool
    recall: Recall = nothing_recalled
    assign: Assign = no_overrides
    twins: Twins | None = None
    is_pool_change: bool = False


def start(
    config: Config,
    now: float,
    present: AbstractSet[Address] = frozenset(),
    known: Known = nothing_known,
    recall: Recall = nothing_recalled,
    assign: Assign = no_overrides,
) -> tuple[list[ServiceState], list[Event]]:
    """Return the initial state of every virtual server, in file order, and its events.

    Servers without the keyword `alpha` start alive.

    - `present` are the addresses of this host, for ha_suspend.
    - `known` returns the verdict of a check if it is known already (a file, a BFD session).
    - `recall` restores the state from before a restart (`SavedState.restore`).
    - `assign` gives servers their overrides.
    """
    context = StartContext(config, now, present, known, fresh=True, recall=recall, assign=assign)
    services: list[ServiceState] = []
    events: list[Event] = []
    for vs in config.virtual_servers:
        service = new_service(vs, context)
        events += begin(service, config.global_defs, now, Reason.START)
        services.append(service)
    return services, events


def stop(services: Iterable[ServiceState], defs: GlobalDefs, now: float) -> list[Event]:
    """Return the events of removing everything from the kernel, in file order.

    Only a virtual server with the keyword `omega` sends notifications. With lvs_flush_on_stop there are no
    events for real servers.
    """
    one_by_one = defs.lvs_flush_on_stop is LvsFlushOnStop.NO
    return [event for service in services for event in _stop(service, now, one_by_one=one_by_one)]


def new_service(vs: VirtualServer, context: StartContext) -> ServiceState:
    """Return the state of a virtual server that was not configured before."""
    service = ServiceState(vs, context.config.members_of(vs), context.now)
    # Servers that had registered before the reload are trusted: they start up, like servers in the file. If
    # they had to pass their checks first, the new virtual server would start without a quorum, and that would
    # withdraw the address which it shares with other virtual servers.
    service.put(
        new_server(service, rs, context, is_trusted=rs.is_registered and not context.is_pool_change)
        for rs in vs.real_servers
    )
    context.assign(service)
    context.recall(service, context.now)
    service.suspended = is_suspended(service, context.present)
    return service


def new_server(
    service: ServiceState, rs: RealServer, context: StartContext, *, is_trusted: bool = False
) -> ServerState:
    server = ServerState(service, rs, context.now)
    # A check starts down if it has `alpha`, or if its server joins a dynamic pool (it has a `source`).
    counts_as_member = is_trusted or context.fresh or service.suspended
    is_joining = bool(rs.source) and not counts_as_member
    checkers = [new_checker(rs, check, context, up=not check.alpha and not is_joining) for check in rs.checks]
    # If another definition of this virtual server runs the same check already, copy that check's state.
    if context.twins:
        for checker in checkers:
            inherit(checker, context.twins.get((twin_key(service.vs), rs.endpoint), ()))
    server.put(checkers)
    return server


def new_checker(rs: RealServer, check: CheckConfig, context: StartContext, *, up: bool) -> CheckerState:
    checker = CheckerState(check, up=up, fresh=context.fresh)
    verdict = context.known(rs, check)
    if isinstance(verdict, Passed | Failed):
        checker.begin_with(verdict)
    return checker


def begin(service: ServiceState, defs: GlobalDefs, now: float, reason: Reason) -> list[Event]:
    """Return the events of a new virtual server: alive servers (rs_init_notifies) and the quorum."""
    events: list[Event] = []
    if defs.rs_init_notifies:
        events += initial_notices(service, service.servers, now, reason)
    return events + update_quorum(service, now, reason, initial=True)


def initial_notices(
    service: ServiceState, servers: Iterable[ServerState], now: float, reason: Reason
) -> list[Event]:
    """Return the events for `rs_init_notifies`. They are `quiet`: they notify, but are not logged."""
    return [
        ServerUp(at=now, reason=reason, vs=service.vs, rs=server.rs, weight=server.weight, quiet=True)
        for server in servers
        if server.serving
    ]


def remove(service: ServiceState, now: float) -> list[Event]:
    """Remove a virtual server that a reload does not configure any more; ignore its later verdicts."""
    vs = service.vs
    reason = Reason.RELOAD
    events: list[Event] = [ServiceRemoved(at=now, reason=reason, vs=vs)]
    for server in service.servers:
        events += withdraw(service, server, now)
        server.service = None  # marks the server and its checks as removed
    if service.quorum_up:
        events.append(ServiceWithdrawn(at=now, reason=reason, vs=vs))
    return events


def withdraw(service: ServiceState, server: ServerState, now: float) -> list[Event]:
    """Return the event of a reload that removes the server from the kernel's table, if it is there."""
    # The weight by health alone, whatever an operator has set. It is None for a server outside the table.
    # `reported_tier` says which servers were last reported in use, such as the primaries or the backups.
    _, weight = before_override(service, server, service.reported_tier)
    if weight is None:
        return []
    return [
        ServerWithdrawn(
            at=now,
            reason=Reason.RELOAD,
            vs=service.vs,
            rs=server.rs,
            inhibited=not server.serving,
            notify=server.serving,
        )
    ]


def _stop(service: ServiceState, now: float, *, one_by_one: bool) -> list[Event]:
    vs = service.vs
    reason = Reason.STOP
    events: list[Event] = []
    if one_by_one:
        for server in service.servers:
            inhibited = not server.serving and server.rs.inhibit_on_failure
            notify = vs.omega and server.serving
            withdrawn = ServerWithdrawn(
                at=now, reason=reason, vs=vs, rs=server.rs, inhibited=inhibited, notify=notify
            )
            events.append(withdrawn)
    if vs.omega:
        events.append(ServiceWithdrawn(at=now, reason=reason, vs=vs))
    return events
