"""The interfaces that the configuration of VRRP names. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from keepalive_py.config.model import Config

__all__ = ["used_interfaces"]


def used_interfaces(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the name of each interface, with a description of the part of the configuration that needs it.

    The name is "" where an optional interface is not written, so the caller must skip empty names. A
    description within a named block begins with the block's title and a comma, which `references` relies on.
    """
    for instance in config.vrrp_instances.values():
        title = f"vrrp_instance {instance.name}"
        yield instance.interface, title
        yield instance.vrf or "", f"{title}, vrf"
        for entry in instance.all_addresses:
            yield entry.interface or "", f"{title}, address {entry.address}"
        for route in instance.virtual_routes:
            yield route.interface or "", f"{title}, route {route.text}"
        for rule in instance.virtual_rules:
            for name in ("iifname", "oifname"):
                yield dict(rule.attributes).get(name, ""), f"{title}, rule {rule.text}"
        for tracked in instance.track_interface:
            yield tracked.name, f"{title}, track_interface"
    for group in config.vrrp_groups.values():
        for tracked in group.track_interface:
            yield tracked.name, f"vrrp_sync_group {group.name}, track_interface"
    for address in config.static_addresses:
        yield address.interface or config.global_defs.default_interface, f"static address {address.address}"
    for route in config.static_routes:
        yield route.interface or "", f"static route {route.text}"
    for garp_group in config.garp_groups:
        for interface in garp_group.interfaces:
            yield interface, "garp_group"
