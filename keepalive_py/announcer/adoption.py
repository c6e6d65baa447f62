"""Decide which addresses of the host the announcer may adopt: move and remove them as if it had added them.

Without adoption, a virtual address that the host's own files put on the announcer's interface stays exported
even if all its servers fail. An address that also has another use is *reserved*, and left alone: its
withdrawal would end a BGP session, or another feature would keep adding it again.

An adopted address is given back, that is, it counts as the host's own again, in two cases: the announcer
stops managing the address while its virtual servers stay, or another use of the address becomes known.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from keepalive_py.announcer.vips import Vip
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.model import Config
from keepalive_py.net import Address
from keepalive_py.plan.desired import slots

BGP_PORT: Final = 179
BOUND_ADDRESS: Final = "`vip_bind_dev` moves it"
ROUTER_ADDRESS: Final = "it is the router's own address, or that of a BGP session"


def reserved_addresses(
    config: Config, block: BgpAnnouncer, vips: Mapping[Address, Vip]
) -> dict[Address, str]:
    """Return the addresses for which the configuration has another use, each with the reason."""
    reserved = {line.address: "`static_ipaddress` has it" for line in config.static_addresses}
    for instance in config.vrrp_instances.values():
        for line in instance.all_addresses:
            reserved[line.address] = "a vrrp_instance has it"
    for group in config.local_address_groups.values():
        for span in group.addresses:
            reserved |= dict.fromkeys(span.addresses(), "a local_address_group has it")
    for address, vip in vips.items():
        if not vip.targets:
            reserved[address] = "no virtual server has it"
        elif any(config.virtual_servers[target.index].vip_device for target in vip.targets):
            reserved[address] = BOUND_ADDRESS
    return reserved | router_addresses((block.router_id, *(peer.local for peer in block.peers)))


def served_addresses(config: Config) -> frozenset[Address]:
    """Return the addresses of all virtual servers."""
    addresses = set()
    for vs in config.virtual_servers:
        for slot in slots(vs, config):
            endpoint = slot.service.key.endpoint
            if endpoint is not None:
                addresses.add(endpoint.address)
    return frozenset(addresses)


def router_addresses(addresses: Iterable[Address | None]) -> dict[Address, str]:
    return {address: ROUTER_ADDRESS for address in addresses if address is not None}
