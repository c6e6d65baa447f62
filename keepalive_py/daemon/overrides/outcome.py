"""What still keeps clients from the real servers of a request, for the request's answer."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Any, Final

from keepalive_py.cluster.membership import Membership
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.targets import Servers
from keepalive_py.health.decision import State, state_and_weight, tier_of
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Action, Override, Overrides
from keepalive_py.plan.desired import place_in, slots

__all__ = ["applying", "covering", "describe_effect", "remaining_overrides"]

SYNC_TIMEOUT: Final = 5.0  # seconds
RETURN_TIMEOUT: Final = 2.0  # seconds


async def describe_effect(
    balancer: LoadBalancer, servers: Servers, cluster: Membership | None, unconfirmed: Iterable[str] = ()
) -> dict[str, Any]:
    """Wait for the checks of returning servers and for the kernel's table, and return the fields that say
    what has not happened. `cluster` is None if the change is not for other nodes.

    `applied` tells whether the table has followed in time. `idle` are the servers that get no clients for
    another cause than an override, and `nodes_not_reached` the nodes that do not follow etcd.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(RETURN_TIMEOUT):
            for _, server in servers:
                while server.awaited and server.returns_from and server.is_usable:
                    balancer.awaited_result.clear()
                    await balancer.awaited_result.wait()
    try:
        await asyncio.wait_for(balancer.writer.wait_written(), SYNC_TIMEOUT)
        is_written = True
    except TimeoutError:
        is_written = False
    servers = [
        (service, server) for service, server in servers if server.service and service in balancer.index
    ]
    return {
        "applied": is_written and is_in_table(balancer, servers),
        "idle": idle_servers(servers),
        "nodes_not_reached": sorted({*cluster.missing_nodes(), *unconfirmed}) if cluster else [],
    }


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
