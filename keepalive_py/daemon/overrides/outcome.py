"""What still keeps clients from the real servers of a request, for the request's answer."""

from __future__ import annotations

from collections.abc import Sequence

from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.health.decision import State, state_and_weight, tier_of
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Action, Override, Overrides
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.plan.desired import place_in, slots

__all__ = ["Servers", "applying", "covering", "idle_servers", "is_in_table", "remaining_overrides"]

Servers = Sequence[tuple[ServiceState, ServerState]]


def covering(overrides: Overrides, servers: Servers) -> list[Override]:
    found = (overrides.covering(service.vs, server.rs.endpoint) for service, server in servers)
    return list(dict.fromkeys(override for of_server in found for override in of_server))


def applying(overrides: Overrides, servers: Servers) -> list[Override | None]:
    return list(dict.fromkeys(overrides.of(service.vs, server.rs.endpoint) for service, server in servers))


def remaining_overrides(
    overrides: Overrides, kept: list[Override], servers: Servers
) -> dict[str, list[Override]]:
    """Return the fields that describe the overrides which a deletion has left.

    `kept` are those within its scope, and `prevailing` those in force on any of the `servers`.
    `still_drained` has the drains that keep the target out, and is empty if one of its servers is neither
    drained nor disabled. `still_disabled` has such disables, and in any case the `kept` ones.
    """
    in_force = applying(overrides, servers)
    is_out = all(override is not None and override.action is not Action.WEIGHT for override in in_force)
    # A server may be in no pool now. Its overrides apply again when it returns.
    left = covering(overrides, servers) if servers else kept
    return {
        "kept": kept,
        "prevailing": [override for override in in_force if override is not None],
        "still_drained": [each for each in left if each.action is Action.DRAIN and is_out],
        "still_disabled": [each for each in (left if is_out else kept) if each.action is Action.DISABLE],
    }


def idle_servers(servers: Servers) -> list[dict[str, str]]:
    """Return the servers that get no clients although no override takes them out, with their state."""
    idle = []
    for service, server in servers:
        if server.override is not None and server.override.strictness:
            continue
        state, weight = state_and_weight(service, server, tier_of(service))
        if not weight:
            word = "at weight 0" if state is State.UP else state.value
            idle.append({"service": vs_name(service.vs), "server": str(server.rs.endpoint), "state": word})
    return idle


def is_in_table(balancer: LoadBalancer, servers: Servers) -> bool:
    """Tell whether the table that was written last gives these servers clients exactly if it should."""
    writer = balancer.writer
    if writer.error or not writer.refused:  # without a refusal, the table is as desired
        return not writer.error
    for service, server in servers:
        _, weight = state_and_weight(service, server, tier_of(service))
        for slot in slots(service.vs, balancer.running.config, balancer.desired.fwmarks):
            endpoint = place_in(slot, server.rs.endpoint, server.rs.forwarding)
            if endpoint is None:  # the server has another address family
                continue
            entry = writer.mirror.present.get(slot.service.key)
            destination = entry.destinations.get(endpoint) if entry else None
            if bool(weight) != bool(destination and destination.weight):
                return False
    return True
