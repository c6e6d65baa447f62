"""Describe the virtual routers as JSON values, for the main process: its status, and the dump files.

This runs in the VRRP process. The `Speaker` has a `Port` for each instance: its state machine (`router`) with
its sockets and what they have received. `HostInterfaces` manages the links, addresses and routes.

`port.refused` describes the last refused advert, and `port.foreign_advert` the last one with our VRID but
none of our addresses. `port.listens_since` is infinity while the router cannot receive.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any

from keepalive_py.system import clocks
from keepalive_py.vrrp.interface.host_interfaces import HostInterfaces
from keepalive_py.vrrp.interface.wanted import STATIC
from keepalive_py.vrrp.protocol.router import VirtualRouter
from keepalive_py.vrrp.protocol.states import RouterState, Statistics
from keepalive_py.vrrp.routers.port import Port
from keepalive_py.vrrp.routers.speaker import Speaker

__all__ = ["describe_instances", "details", "links", "set_routes"]


def describe_instances(speaker: Speaker, now: float) -> dict[str, Mapping[str, Any]]:
    """Return all instances by name. `now` is the time of the event loop."""
    return {name: describe(port, now, speaker.starts_at) for name, port in speaker.ports.items()}


def describe(port: Port, now: float, starts_at: float) -> Mapping[str, Any]:
    router = port.router
    settings = router.settings
    return {
        "instance": settings.name,
        "state": router.state.name,
        "age_seconds": round(clocks.monotonic() - port.changed_monotonic, 3),
        "changed_at": round(port.changed_at, 3),
        "reason": port.reason,
        "priority": settings.priority,
        "effective_priority": router.priority,
        "interface": settings.interface,
        "virtual_router_id": settings.virtual_router_id,
        "version": settings.version,
        "source": None if router.source is None else str(router.source),
        "master": None if router.as_backup.master is None else str(router.as_backup.master),
        "master_priority": router.as_backup.master_priority,
        "advert_interval_seconds": settings.advert_interval,
        "next_timer_seconds": next_timer(router, now),
        "addresses": [str(address) for address in settings.addresses],
        "group": getattr(router.group, "name", None),
        "faults": dict(router.faults),
        "trackers": {f"{tracked.kind} {tracked.name}": tracked.weight for tracked in settings.trackers},
        "failed_trackers": dict(port.failed_trackers),
        "other_master": is_other_master(port, now, starts_at),
        "has_heard_peer": port.has_heard_master or router.statistics.advert_rcvd > 0,
        "refused_advert": port.refused or None,
        "foreign_advert": port.foreign_advert or None,
        "second_master": router.as_master.rival.evidence(now) or None,
        "send_errors": port.send_errors if router.state is RouterState.MASTER else [],
        "statistics": {name: getattr(router.statistics, name) for name in Statistics.__slots__},
    }


def is_other_master(port: Port, now: float, starts_at: float) -> bool | None:
    """Tell whether another node has the addresses. None: this node cannot know, or not yet.

    `starts_at` is the end of the startup delay, before which no router leaves INIT.
    """
    router = port.router
    timeout = port.master_timeout()  # without an advert in this time, there is no other master
    if router.state is RouterState.MASTER:
        return _master_has_rival(port, now, timeout)
    if router.state is RouterState.BACKUP:
        return _backup_has_master(port, now, timeout)
    # In FAULT or INIT the router only listens.
    has_recent_advert = now < port.heard_until
    if has_recent_advert:
        return True
    has_listened_long_enough = now > max(port.listens_since, starts_at) + timeout
    return False if has_listened_long_enough else None


def _master_has_rival(port: Port, now: float, timeout: float) -> bool:
    """Tell whether a second master shows by its adverts or ARP, or by refused adverts with our addresses."""
    is_recent = clocks.monotonic() - port.refused_monotonic < timeout
    has_refused_rival = port.refused.get("has_our_address") and is_recent
    return bool(has_refused_rival or port.router.as_master.rival.evidence(now))


def _backup_has_master(port: Port, now: float, timeout: float) -> bool | None:
    """Tell whether a backup hears a master that has its addresses. Return None if that is not known yet."""
    backup = port.router.as_backup
    if backup.wants_master:  # it hears no master, and only waits for its sync group to take over too
        has_listened_long_enough = now > port.listens_since + 2 * timeout
        return False if has_listened_long_enough else None
    if backup.master is None:
        return None
    # A master of another cluster that uses the same VRID does not have our addresses.
    return port.foreign_advert.get("address") != str(backup.master)


def next_timer(router: VirtualRouter, now: float) -> float | None:
    """Return the seconds until the next own advert, or until this backup takes over."""
    if router.state not in (RouterState.MASTER, RouterState.BACKUP) or router.deadline == float("inf"):
        return None
    return round(max(router.deadline - now, 0.0), 3)


def details(port: Port, speaker: Speaker, interfaces: HostInterfaces) -> Mapping[str, Any]:
    """Return what the dump files have beyond `describe`."""
    instance = port.instance
    backup = port.router.as_backup
    plan = interfaces.writer.plan
    effect = speaker.effect_on(port)  # of all its trackers
    addresses = instance.all_addresses
    return {
        "total_priority": effect.total,  # before it is limited to 1..254
        "last_error": port.last_error,
        "awaited": len(effect.awaited),  # trackers whose first result the router needs before it starts
        "own_interface": plan.interface_of(instance),
        "address_interfaces": [plan.interface_of(instance, address) for address in addresses],
        "master_down_seconds": backup.master_down_time,
        "master_interval_seconds": backup.export()["interval"],
    }


def links(interfaces: HostInterfaces) -> tuple[Mapping[str, Any], ...]:
    table = interfaces.kernel.table
    return tuple(
        {
            **link._asdict(),
            "hardware_address": link.hardware_address.hex(":"),
            "addresses": [str(ip_address(packed)) for _, packed, _ in table.on_interface(name)],
        }
        for name, link in table.links.items()
    )


def set_routes(interfaces: HostInterfaces) -> frozenset[tuple[str | None, str]]:
    """Return our routes and rules that are set, which means that the kernel has accepted them.

    Each is the name of its instance (None for a static one) and its text in the configuration.
    """
    writer = interfaces.writer
    routes = set()
    for owner, owned in writer.layout.resources.items():
        instance = None if owner == STATIC else owner
        for route, item in owned.routes.items():
            # `possible` has all routes that the kernel may have, even those whose change has failed.
            if route in writer.routes.possible and route not in writer.routes.failed:
                routes.add((instance, item.text))
    return frozenset(routes)
