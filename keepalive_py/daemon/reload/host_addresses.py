"""Finds the IPv6 addresses of a configuration that the kernel would refuse. It only reads sysctls."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

from keepalive_py.config.model import Config
from keepalive_py.config.references import Reference, ipv6_addresses
from keepalive_py.net import Address

__all__ = ["address_references"]

IPV4_SETTINGS: Final = "/proc/sys/net/ipv4/conf"
IPV6_SETTINGS: Final = "/proc/sys/net/ipv6/conf"


def address_references(config: Config) -> Iterator[Reference]:
    """Yield each address that the kernel could refuse, with the reason if it would."""
    lacks: dict[str, str] = {}  # by interface: why it has no IPv6, or ""
    for address, interface, user, where in ipv6_addresses(config):
        if interface not in lacks:
            lacks[interface] = _lack_of_ipv6(interface)
        cause = lacks[interface] or _unfit_kind(address, interface)
        lack = f"cannot be added: {cause}" if cause else ""
        yield Reference("address", f"{address} on {interface}", user, where, lack)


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
