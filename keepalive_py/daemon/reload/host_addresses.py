"""Finds the addresses of a configuration that this host cannot take. It only reads /proc."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Final

from keepalive_py.config.local_addresses import added_ranges, first_within
from keepalive_py.config.model import Config
from keepalive_py.config.references import Reference, ipv6_addresses
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.net import Address

__all__ = ["address_references"]

IPV4_SETTINGS: Final = "/proc/sys/net/ipv4/conf"
IPV6_SETTINGS: Final = "/proc/sys/net/ipv6/conf"


def address_references(config: Config) -> Iterator[Reference]:
    """Yield each address that the host may be unable to take, with the reason if it is."""
    lacks: dict[str, str] = {}  # by interface: why it has no IPv6, or ""
    for address, interface, user, where in ipv6_addresses(config):
        if interface not in lacks:
            lacks[interface] = _lack_of_ipv6(interface)
        cause = lacks[interface] or _unfit_kind(address, interface)
        lack = f"cannot be added: {cause}" if cause else ""
        yield Reference("address", f"{address} on {interface}", user, where, lack)
    ranges = added_ranges(config)
    gateways = _gateways() if ranges else ()
    for group, span in ranges:
        gateway = first_within(span, gateways)
        lack = f"includes {gateway}, which is a gateway of this host" if gateway else ""
        yield Reference("range", str(span), f"local_address_group {group.name}", group.where, lack)


def _gateways() -> set[Address]:
    """Return the next hops of the host's routes. /proc has IPv4 addresses in the byte order of the host."""
    packed = set()
    net = thread_net()
    with contextlib.suppress(OSError), open(net / "route", encoding="ascii", errors="replace") as routes:
        next(routes, None)  # the titles of the columns
        packed |= {int(line.split()[2], 16).to_bytes(4, sys.byteorder) for line in routes}
    with contextlib.suppress(OSError), open(net / "ipv6_route", encoding="ascii", errors="replace") as routes:
        packed |= {bytes.fromhex(line.split()[4]) for line in routes}
    return {ip_address(address) for address in packed if any(address)}


def _lack_of_ipv6(interface: str) -> str:
    if not os.path.isdir(IPV4_SETTINGS):
        return ""  # no settings can be read here, so nothing is known
    if not os.path.isdir(IPV6_SETTINGS):
        return "this kernel has no IPv6, or was started with `ipv6.disable=1`"
    # An interface that the daemon has yet to create will get the default settings.
    name = interface if os.path.isdir(f"{IPV4_SETTINGS}/{interface}") else "default"
    try:
        with open(f"{IPV6_SETTINGS}/{name}/disable_ipv6", "rb") as setting:
            is_disabled = setting.read().strip() != b"0"
    except FileNotFoundError:
        return f"{interface} has no IPv6, which needs an MTU of 1280 or more"
    except OSError:
        return ""
    # sysctl(8) separates by dots, so a dot in the name of a VLAN is written as a slash.
    dotted = name.replace(".", "/")
    return f"IPv6 is off; run `sysctl -w net.ipv6.conf.{dotted}.disable_ipv6=0`" if is_disabled else ""


def _unfit_kind(address: Address, interface: str) -> str:
    """Return why the kernel never accepts this kind of address on the interface, or ""."""
    if address.is_unspecified or (address.is_loopback and interface != "lo"):
        return "the kernel takes no such address there"
    return ""
