"""Remedies about addresses and routes. They depend on who manages these: the operator, VRRP or BGP."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from ipaddress import collapse_addresses, ip_network
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.model import Config
from keepalive_py.diagnosis.default_routes import missing_route_remedy
from keepalive_py.diagnosis.host import ANY_CLIENT
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address, family_of

ARP_REMEDY: Final = "sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2"
MAX_ROUTES: Final = 8  # commands in one remedy


class NetworkRemedies:
    """The remedies for a node with this configuration."""

    def __init__(self, config: Config, host: Host) -> None:
        self._config = config
        self._host = host
        blocks = config.extensions.get("bgp_announcer", ())
        self._announcers = [block for block in blocks if isinstance(block, BgpAnnouncer)]
        self._of_vrrp = [
            line.address for instance in config.vrrp_instances.values() for line in instance.all_addresses
        ]

    def add_virtual_address(self, address: Address, device: str) -> str:
        """Both nodes of a pair would obey a command, and then both have the address. Nor does the announcer
        manage an address that was added by hand. So these get the remedy of their configuration."""
        if self._announcers:
            return f"put {address} into a `prefix` of bgp_announcer, and reload"
        if self._of_vrrp:
            return f"put {address} into the virtual_ipaddress of a vrrp_instance, and reload"
        return address_command(address, device)

    def add_route(self, address: Address, *, is_client: bool = False) -> str:
        """Return how to get a route to a client or a server.

        With BGP, a static route would hide the learned one, and stay with an uplink that has failed.
        """
        family = family_of(address)
        lacks_default = self._host.route(ANY_CLIENT[family]) is None
        if lacks_default and (is_client or self._announcers):
            return missing_route_remedy(self._config, family)
        if self._announcers:
            return f"delete the route that hides the default route: see `ip route show match {address}`"
        return f"ip route replace {address} via GATEWAY"

    def gateway_for(self, server: Address, own: Address | None) -> Address | None:
        """Return the address of this node that a server should use as its gateway.

        In a pair that is an address of VRRP in the server's subnet, because `own` would not fail over.
        """
        subnet = self._host.subnet_of(server)
        return next((address for address in self._of_vrrp if subnet and address in subnet[1].network), own)

    def change_source(self, virtual: Address, other: Address | None) -> str:
        """Return how to make checks leave from `other`, an address of this node, and not from `virtual`."""
        if other is None:
            return "give this node an address of its own in the network of the servers"
        bind = f"add `bindto {other}` to the checks, and reload"
        if virtual.version == 4:
            return bind
        if virtual in self._of_vrrp:  # VRRP adds an address with this length as deprecated
            return f"write `{virtual}/128` in virtual_ipaddress, and reload; or {bind}"
        for index, assigned in self._host.addresses:
            if assigned.ip == virtual:
                device = shlex.quote(self._host.links[index].name)
                return f"ip address change {assigned} dev {device} preferred_lft 0; or {bind}"
        return bind


def address_command(address: Address, device: str) -> str:
    """Return the command that adds a virtual address. Unless it is deprecated, Linux would choose an IPv6
    address as the source of the host's own connections."""
    command = f"ip address add {address}/{address.max_prefixlen} dev {shlex.quote(device)}"
    return command if address.version == 4 else f"{command} preferred_lft 0"


def hidden_address_command(address: Address, device: str) -> str:
    """Return the commands that give a DR or TUN server the virtual address, without claiming it by ARP."""
    command = address_command(address, device)
    return f"{ARP_REMEDY}; {command}" if address.version == 4 else command


def routes_command(addresses: Iterable[Address], gateway: object) -> str:
    """Return the commands that route exactly these addresses, which have one family, to `gateway`."""
    networks = list(collapse_addresses(map(ip_network, addresses)))  # type: ignore[type-var]
    commands = [f"ip route replace {network} via {gateway}" for network in networks[:MAX_ROUTES]]
    if len(networks) > MAX_ROUTES:
        commands.append("and likewise for the other local addresses")
    return "; ".join(commands)
