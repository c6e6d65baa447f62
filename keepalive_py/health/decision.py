"""Decide who serves: the weight of each server in the table, and the reason. Pure.

`service.vs` and `server.rs` are the configuration of a virtual and a real server.

The decision has four stages:

1. Exclusions. A server can serve unless one of these excludes it: an access list of its service that cannot
   be installed, an operator's override, its removal from a dynamic pool, its checks, flap damping, an
   ejection (its clients fail), or a weight of 0. Each cause is one attribute, which one module sets.
2. The minimum. depool_threshold keeps some failed primary servers in the pool.
3. The tier, which is the group of servers that gets new connections. In order of preference: the primaries,
   the backups, the failed primaries that were kept, and the sorry server.
4. The weight. An override's weight takes precedence, unless an agent drains the server. Otherwise it is the
   configured weight as changed by dynamic checks, reduced during a slow start. A server that a reload has
   added, or that returns from an override, gets its weight only when it has been checked, unless no other
   server serves.

A weight of 0 leaves a server in the kernel's table with its connections; a weight of None removes it. For
example, for a TCP server with `weight 5`:

| the server | state | weight |
|---|---|---|
| passes its checks | UP | 5 |
| fails them | DOWN | None, or 0 with `inhibit_on_failure` |
| fails them, but depool_threshold keeps it | KEPT | 5 |
| is healthy and drained | DRAINED | 0 |
| is a healthy backup while the primaries serve | STANDBY | 0 |

The table is built from `decide`, and displays use `shown`. Both take constant time for a server, because
`ServiceState` counts its usable servers: the healthy `primaries`, the failed ones that are `kept`, and the
`backups`. Its `size` counts all primaries that have a weight in the file.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.health import scale
from keepalive_py.health.override import Action
from keepalive_py.health.service_state import FULL, ServerState, ServiceState, Tier

SORRY_WEIGHT: Final = 1


class State(enum.Enum):
    """The reason of a server's weight; the same word in API, page and commands."""

    UP = "up"
    CLOSED = "closed"  # its service cannot keep denied clients out
    DRAINED = "drained"
    DISABLED = "disabled"
    LEAVING = "leaving"  # its source does not list it any more, and its connections go on
    DOWN = "down"
    KEPT = "kept"  # down, and serving (depool_threshold)
    SUPPRESSED = "suppressed"  # by flap damping
    EJECTED = "ejected"  # the connections of its clients fail
    STANDBY = "standby"  # up, while the other real servers serve: the primaries or the backups
    WAITING = "waiting"  # up, while the sorry server serves, or until DNS or its check has replied


StateAndWeight = tuple[State, int | None]  # the weight is None for a server that is not in the table


class Decision(NamedTuple):
    """The pool of one virtual server, from which `plan` builds the kernel's table.

    - `weights`: one for each real server, in the order of the configuration.
    - `has_idle_server`: a server has weight 0, and not only because the file says so. `lvs_move_flows` also
      sets it. `sh` and `mh` must then send that server's clients elsewhere; see `plan.hashing`.
    - `diverts`: the same for `dh`, which is replaced for that, and so only for the causes that move clients.
    - `scaled_weights`: the weights for the table, if `scale` has multiplied them.

    IPVS also keeps sending persistent clients to a server with weight 0, unless `expire_quiescent_template`
    is set. That sysctl applies to all services, so `flow_expiry` sets it by the flags of all persistent ones:

    | flag | a server is, for example | the sysctl |
    |---|---|---|
    | `ends_persistence` | drained, leaving or on standby | is set, whatever the other flags say |
    | `ejects` | failed, at weight 0, with observe_clients | is set, unless a service `keeps_persistence` |
    | `keeps_persistence` | at weight 0 for any cause but that of `ejects` | is not set for `ejects` |
    """

    weights: list[int | None]
    sorry_weight: int | None = None
    diverts: bool = False
    ends_persistence: bool = False
    ejects: bool = False
    keeps_persistence: bool = False
    has_idle_server: bool = False
    scaled_weights: list[int | None] | None = None


def decide(service: ServiceState, factor: int = 0) -> Decision:
    """Return the whole pool. `factor` is that of `scale`, if other virtual servers share the IPVS service."""
    tier = tier_of(service)
    vs = service.vs
    weights: list[int | None] = []
    diverts = vs.moves_flows  # lvs_move_flows of global_defs
    sorry = sorry_weight(service)
    has_idle_server = vs.moves_flows or sorry == 0
    ends_persistence = False
    ejects = False
    keeps_persistence = False
    for server in service.servers:
        state, weight = state_and_weight(service, server, tier)
        weights.append(weight)
        if not weight:  # 0 or None: the server gets no new connections
            diverts |= server.override is not None and state is not State.DISABLED
            ends_persistence |= state in (State.DRAINED, State.STANDBY, State.LEAVING)
            if server.awaited and server.returns_from:  # its clients are treated as during the override
                diverts |= server.returns_from is not Action.DISABLE
                ends_persistence |= server.returns_from is Action.DRAIN
        if weight == 0:  # still in the table, so persistent clients would keep coming
            # A finishing server is a failed member of a dynamic pool that keeps its connections.
            is_finishing = server.finishing_since is not None
            # Persistent clients must also follow a failover (`has_backups`: BACKUP or BOTH), and the return.
            ends_persistence |= tier.has_backups or server.rs.is_backup or is_finishing
            has_idle_server |= not _is_zero_by_file(server, state)
            if vs.observe_clients and state in (State.EJECTED, State.DOWN):
                ejects = True
            else:
                keeps_persistence = True
    diverts |= ends_persistence or ejects
    factor = factor or scale.factor_of(service)
    scaled = scale.scaled(service, weights, factor) if factor > 1 else None
    return Decision(
        weights, sorry, diverts, ends_persistence, ejects, keeps_persistence, has_idle_server, scaled
    )


def _is_zero_by_file(server: ServerState, state: State) -> bool:
    """Return whether the weight 0 of a server has no other cause than `weight 0` in the file."""
    rs = server.rs
    return rs.weight == 0 and not rs.is_from_table and state is State.UP and server.override is None


def tier_of(service: ServiceState) -> Tier:
    """Return which servers get the new connections.

    The first rule that matches applies:

    1. BACKUP: a backup is usable, and at least failover_threshold percent of the primaries are not healthy
       and usable. With 4 primaries and a threshold of 50, the second failure causes the failover.
    2. BOTH: a backup is usable, and otherwise kept servers or the sorry server would have to serve.
    3. SORRY: there is a sorry server, and the quorum is lost or no primary is usable.
    4. PRIMARY.

    A primary that awaits its check does not take the clients back from the backups or the sorry server.
    """
    vs = service.vs
    primaries = service.primaries
    if service.awaiting[False] and service.has_stand_in:
        primaries -= service.awaiting[False]
    lacks_primaries = not service.quorum_up or primaries + service.kept == 0
    wants_sorry = lacks_primaries and _has_sorry_server(service)
    if service.backups:
        unusable_primaries = service.size - primaries
        if unusable_primaries * 100 >= vs.failover_threshold * service.size:
            return Tier.BACKUP
        if service.kept or wants_sorry:
            return Tier.BOTH
    return Tier.SORRY if wants_sorry else Tier.PRIMARY


def state_and_weight(service: ServiceState, server: ServerState, tier: Tier) -> StateAndWeight:
    """Return the state and the weight of a server while `tier` serves."""
    state, weight = _after_override(service, server, tier)
    if weight and server.awaited and service.can_spare(is_backup=server.rs.is_backup):
        # A server that an override has left in the table stays there, with its connections.
        state, weight = State.WAITING, 0 if server.returns_from in (Action.DRAIN, Action.WEIGHT) else None
    # `removes_idle` marks a persistent service on DPVS, which would drop the new connections of a server's
    # clients while that server has weight 0.
    if weight == 0 and service.removes_idle:
        return state, None
    return state, weight


def _after_override(service: ServiceState, server: ServerState, tier: Tier) -> StateAndWeight:
    """Return the state and the weight after the access list, a removal and an override are applied."""
    if service.closed:
        return State.CLOSED, None
    if server.rs.is_leaving:
        return State.LEAVING, None if loses_clients(service, server) else 0
    state, weight = before_override(service, server, tier)
    override = server.override
    if override is None:
        return state, weight
    if override.action is Action.DISABLE:
        return State.DISABLED, None
    if override.action is Action.DRAIN:
        if weight is None or loses_clients(service, server):
            return State.DRAINED, None
        return State.DRAINED, 0
    if state in (State.UP, State.KEPT):
        return state, server.permitted_weight  # Action.WEIGHT
    return state, weight


def before_override(service: ServiceState, server: ServerState, tier: Tier) -> StateAndWeight:
    """Return the state and the weight that a server has by its health."""
    rs = server.rs
    # A failed server that depool_threshold keeps serves only while the primaries alone are in use.
    is_down = server.failed and not (server.kept_despite_failure and tier is Tier.PRIMARY)
    if is_down:
        # A failed member of a dynamic pool may be shutting down, so it keeps its connections.
        if server.finishing_since is not None:
            return State.DOWN, _idle_weight(service, inhibits=True)
        return State.DOWN, _idle_weight(service, inhibits=rs.inhibit_on_failure)
    if rs.awaits_dns:
        return State.WAITING, None
    if server.suppressed and not server.failed:
        return State.SUPPRESSED, _idle_weight(service, inhibits=rs.inhibit_on_failure)
    if tier is Tier.SORRY and service.quorum_up:
        # The quorum is up, but no primary is usable, as when all are drained. Weight 0 keeps the connections.
        return State.WAITING, 0
    if tier is Tier.SORRY:
        return State.WAITING, _idle_weight(service, inhibits=rs.inhibit_on_failure)
    if server.ejection is not None:
        return State.EJECTED, 0
    other_tier = Tier.PRIMARY if rs.is_backup else Tier.BACKUP
    if tier is other_tier:
        # A server on standby keeps its TCP connections. UDP flows would never end, so it leaves the table.
        return State.STANDBY, None if service.is_udp else 0
    state = State.KEPT if server.failed else State.UP
    return state, scaled_weight(server)


def scaled_weight(server: ServerState) -> int:
    """Return the weight as reduced by a slow start: at least 1, unless the weight itself is 0."""
    weight = server.weight
    if server.share == FULL or weight == 0:  # `share` is in percent
        return weight
    return max(1, weight * server.share // FULL)


def shown(service: ServiceState, server: ServerState) -> StateAndWeight:
    """Return the state and the weight to display.

    If the real server is also the sorry server and has no weight of its own, its weight as the sorry server
    is shown, because the table has only one entry for both.
    """
    state, weight = state_and_weight(service, server, tier_of(service))
    if server is service.sorry_twin and not weight and sorry_weight(service) is not None:
        return state, sorry_weight(service)
    return state, weight


def sorry_weight(service: ServiceState) -> int | None:
    """Return the weight of the sorry server, or None if it is not in the table."""
    sorry = service.vs.sorry_server
    if sorry is None or service.closed or not _has_sorry_server(service):
        return None
    return SORRY_WEIGHT if tier_of(service) is Tier.SORRY else _idle_weight(service, inhibits=sorry.inhibit)


def loses_clients(service: ServiceState, server: ServerState) -> bool:
    """Return whether an override or the removal from its pool ends the server's connections.

    A drain ends UDP flows only after the grace time, and only if another server can take them.
    """
    if server.rs.departure is Departure.ENDED:  # its source has dropped it, and drain_timeout has passed
        return True
    # A leaving server may fail its checks while it shuts down and finishes its TCP connections. So a failed
    # check ends only UDP flows.
    if server.rs.is_leaving and server.failed and service.is_udp:
        return True
    if server.override is None or server.override.action is Action.WEIGHT:
        return False
    is_moved = service.is_udp and server.is_grace_over and is_served(service)
    return server.override.action is Action.DISABLE or is_moved


def is_served(service: ServiceState) -> bool:
    """Return whether any server gets new connections."""
    return not service.closed and (service.usable > 0 or tier_of(service) is Tier.SORRY)


def is_stranded(service: ServiceState) -> bool:
    """Return whether no real server is usable, because those in use have failed and the others are drained.

    A pool that is wholly drained is not stranded, even if some of its drained servers are down.
    """
    if service.usable or not service.is_up:
        return False
    has_drained = has_failed = False
    for server in service.servers:
        if server.rs.is_leaving or not server.rs.weight:
            continue
        if server.override is not None and not server.permitted_weight:
            has_drained |= server.override.action is not Action.DISABLE
        else:
            has_failed |= bool(server.failed) or server.suppressed or server.ejection is not None
    return has_drained and has_failed


def _has_sorry_server(service: ServiceState) -> bool:
    """Return whether a sorry server is configured, and no override has taken it out as a real server."""
    twin = service.sorry_twin  # the real server that is also the sorry server
    # `permitted_weight` is the weight that the override leaves to the server, so 0 during a drain.
    is_taken_out = twin is not None and twin.override is not None and not twin.permitted_weight
    return service.vs.sorry_server is not None and not is_taken_out


def _idle_weight(service: ServiceState, *, inhibits: bool) -> int | None:
    """Return the weight of a server that gets no new connections: 0 if it `inhibits`, otherwise None.

    With lvs_move_flows a UDP server leaves the table in spite of inhibit_on_failure: its flows would never
    end.
    """
    must_leave = service.removes_idle or (service.vs.moves_flows and service.is_udp)
    return 0 if inhibits and not must_leave else None
