"""The links and own addresses that a configuration expects its host to have."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address
from typing import Final, cast

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.used_interfaces import used_interfaces
from keepalive_py.config.model import Config
from keepalive_py.net import Address, Family
from keepalive_py.testing.network import MemoryNetwork
from keepalive_py.vrrp.interface.virtual_links import LinkPlan
from keepalive_py.vrrp.settings import build_settings

__all__ = ["find_segments", "provide_interfaces", "provide_unicast_addresses"]

OWN_IPV4: Final = IPv4Address("198.18.0.0")  # for tests (RFC 2544); each link gets a /24
OWN_IPV6: Final = IPv6Address("fe80::")
DEFAULT_LINK: Final = "eth0"  # of unicast without an interface


def provide_interfaces(network: MemoryNetwork, config: Config, number: int) -> None:
    """Create the links that are missing, and an address for adverts on each that has none. The node with the
    higher `number` gets the higher address."""
    for name in _links(config):
        if name not in network.links():
            network.set_link(name, kind="")
    settings = build_settings(config)
    set_by_daemon = {line.address for line in config.static_addresses}
    set_by_daemon.update(address for router in settings.routers for address in router.addresses)
    for instance in config.vrrp_instances.values():
        link, source = instance.interface or DEFAULT_LINK, instance.source
        if link not in network.links():
            continue
        if source is not None:
            if source not in set_by_daemon and not network.links_with(source):
                network.add_address(source, link)
        elif not any(_can_send(address, instance) for address in network.addresses_of(link) - set_by_daemon):
            subnet = 256 * network.links()[link].ifindex
            network.add_address(
                (OWN_IPV4 if instance.family is Family.INET else OWN_IPV6) + subnet + number, link
            )


def provide_unicast_addresses(networks: Mapping[str, MemoryNetwork], configs: Mapping[str, Config]) -> None:
    """Give a node without `unicast_src_ip` the address by which the other nodes know it."""
    for node, config in configs.items():
        for instance in config.vrrp_instances.values():
            own_peers = [peer.address for peer in instance.unicast_peers]
            known_as = [
                peer.address
                for other in configs.values()
                for theirs in other.vrrp_instances.values()
                if other is not config and _are_partners(instance, theirs)
                for peer in theirs.unicast_peers
            ]
            # Where every file lists all nodes, itself included, the first free address is taken.
            candidates = [address for address in known_as if address not in own_peers] or known_as
            network, link = networks[node], instance.interface or DEFAULT_LINK
            if instance.source is not None or any(map(network.links_with, candidates)):
                continue
            free = (
                each for each in candidates if not any(other.links_with(each) for other in networks.values())
            )
            if (address := next(free, None)) is not None:
                if link not in network.links():
                    network.set_link(link, kind="")
                network.add_address(address, link)


def find_segments(configs: Mapping[str, Config]) -> dict[tuple[str, str], str]:
    """Connect the VRRP interfaces whose name no other node has, in the order of their first use."""
    names = {
        node: list(dict.fromkeys(each.interface for each in config.vrrp_instances.values() if each.interface))
        for node, config in configs.items()
    }
    common = set.intersection(*map(set, names.values()))
    return {
        (node, name): f"segment {position}"
        for node, links in names.items()
        for position, name in enumerate(name for name in links if name not in common)
    }


def _links(config: Config) -> Iterator[str]:
    for block in cast("tuple[BgpAnnouncer, ...]", config.extensions.get("bgp_announcer", ())):
        yield from (uplink.interface for uplink in block.uplinks)
    of_daemon = LinkPlan(build_settings(config).interfaces, {}, ()).by_name
    yield from (name for name, _ in used_interfaces(config) if name and name not in of_daemon)
    yield from (DEFAULT_LINK for instance in config.vrrp_instances.values() if not instance.interface)


def _can_send(address: Address, instance: VrrpInstance) -> bool:
    return (
        address.version == 4
        if instance.family is Family.INET
        else address.is_link_local and address.version == 6
    )


def _are_partners(one: VrrpInstance, other: VrrpInstance) -> bool:
    return (one.virtual_router_id, one.family) == (other.virtual_router_id, other.family)
