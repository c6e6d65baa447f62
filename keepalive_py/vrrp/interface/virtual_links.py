"""Interfaces with the virtual MAC address of an instance (macvlan), and ipvlan interfaces.

They have the names, the mode and the sysctls that keepalived gives them. Sysctls of other interfaces are
restored when no instance needs them any more.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs.rtnetlink import LinkEntry
from keepalive_py.kernel.links import iproute
from keepalive_py.net import Address, Family
from keepalive_py.system import log
from keepalive_py.vrrp.actions import InterfaceSettings
from keepalive_py.vrrp.interface.host_record import SYSCTLS, HostRecord, read_sysctl

MAC_PREFIX: Final = {Family.INET: "00:00:5e:00:01", Family.INET6: "00:00:5e:00:02"}  # RFC 9568 section 7.3
IPVLAN_FLAGS: Final = {"bridge": 0, "private": 1, "vepa": 2}  # linux/if_link.h
NO_LINK_LOCAL: Final = 1  # addr_gen_mode: the address is copied from the base interface


@dataclass(frozen=True, slots=True)
class VirtualLink:
    """An interface above `base`. `hardware_address` "": an ipvlan interface."""

    name: str
    base: str
    family: Family
    hardware_address: str = ""
    mode: str = "private"
    group: int = 0
    has_ipv6: bool = False


class VirtualLinks:
    """The interfaces of the configuration. `by_place` has them by name of the instance and of the base."""

    def __init__(self, record: HostRecord) -> None:
        self.record = record
        self.by_place: dict[tuple[str, str], VirtualLink] = {}

    def plan(self, settings: InterfaceSettings, links: Mapping[str, LinkEntry]) -> None:
        """Choose the interfaces and their names. One that exists keeps its name."""
        before, self.by_place = self.by_place, {}
        taken = set(links) - {link.name for link in before.values()} - self.record.links
        for instance in settings.instances:
            for base in _bases(instance):
                prefix = settings.vmac_prefix if base == instance.interface else settings.vmac_address_prefix
                link = _virtual_link(instance, base, prefix, taken)
                if link.hardware_address:
                    link = replace(link, name=_find_vmac(link, links) or link.name)
                taken.add(link.name)
                self.by_place[instance.name, base] = link

    def interface_of(self, instance: VrrpInstance, address: VirtualAddress | None = None) -> str:
        """Return the interface of an address, or that of the instance (None)."""
        base = (address.interface if address is not None else None) or instance.interface
        link = self.by_place.get((instance.name, base))
        uses_link = base == instance.interface or (
            address is not None and (address.use_vmac or instance.use_vmac_addr)
        )
        return base if link is None or not uses_link else link.name

    def own_addresses(
        self, instance: VrrpInstance, link_local: Address | None
    ) -> Iterator[tuple[str, Address, int]]:
        """Yield the address of the instance's own interface. An IPv6 VMAC has the link-local one of its base:
        adverts must come from it. An ipvlan interface has that of the configuration."""
        link = self.by_place.get((instance.name, instance.interface))
        if link is not None and link.hardware_address and link.family is Family.INET6 and link_local:
            yield link.name, link_local, 64
        elif link is not None and instance.ipvlan is not None and instance.ipvlan.address is not None:
            address = instance.ipvlan.address
            yield link.name, address, instance.ipvlan.prefix_length or address.max_prefixlen

    def vmac_indexes(self, indexes: Mapping[str, int]) -> dict[int, int]:
        """Return the index of the base of each IPv4 VMAC, by the index of the VMAC."""
        return {
            indexes[link.name]: indexes[link.base]
            for link in self.by_place.values()
            if link.hardware_address
            and link.family is Family.INET
            and {link.name, link.base} <= indexes.keys()
        }

    @property
    def is_used(self) -> bool:
        """Tell whether there is something to create or to undo."""
        return bool(self.by_place or self.record.links or self.record.originals)

    def needs_repair(self, changed: Collection[str], links: Mapping[str, LinkEntry]) -> bool:
        """Tell whether a change of these links calls for `create`: one of ours is missing, or its base may
        have another link-local address."""
        return any(
            link.name not in links or (link.family is Family.INET6 and link.base in changed)
            for link in self.by_place.values()
            if link.base in links and (link.name in changed or link.base in changed)
        )

    def create(self, links: Mapping[str, LinkEntry], settings: InterfaceSettings) -> None:
        """Create the missing interfaces and set the sysctls. Blocks."""
        wanted = {link.name: link for link in self.by_place.values()}
        if not wanted.keys() <= self.record.links:
            self.record.links |= wanted.keys()
            self.record.save()
        for link in wanted.values():
            base = links.get(link.base)
            if base is not None:
                self._create(link, base, links.get(link.name))
        self.record.apply_sysctls(dict(_sysctls(wanted.values(), settings, self.record.originals)))
        for name in wanted:
            _change("set", f"set {name} up", ifname=name, state="up")

    def remove_others(self) -> None:
        """Delete the interfaces that we have made and that are not planned. Blocks."""
        unneeded = self.record.links - {link.name for link in self.by_place.values()}
        for name in unneeded:
            _change("del", f"delete the interface {name}", ifname=name)
        if unneeded:
            self.record.links -= unneeded
            self.record.save()

    def remove_all(self) -> None:
        """Delete all interfaces and restore all sysctls. Blocks."""
        self.by_place = {}
        self.remove_others()
        self.record.apply_sysctls({})

    def _create(self, link: VirtualLink, base: LinkEntry, existing: LinkEntry | None) -> None:
        """Create the interface. One of the previous process is used again if it has the right address."""
        if existing is not None:
            if not link.hardware_address or existing.hardware_address.hex(":") == link.hardware_address:
                return
            _change("del", f"delete the interface {link.name}", ifname=link.name)
        options: dict[str, Any] = {"ifname": link.name, "link": base.ifindex, "group": link.group}
        if link.hardware_address:
            options |= {"kind": "macvlan", "macvlan_mode": link.mode, "address": link.hardware_address}
        else:
            options |= {"kind": "ipvlan", "ipvlan_mode": 0, "ipvlan_flags": IPVLAN_FLAGS[link.mode]}
        _change("add", f"create the interface {link.name} on {link.base}", **options)


def _find_vmac(link: VirtualLink, links: Mapping[str, LinkEntry]) -> str:
    """Return the name of the interface that has the MAC address on this base already, or "". It is from
    keepalived or a previous process, and the kernel would not set a second one up."""
    base = links.get(link.base)
    above = (entry for entry in links.values() if base is not None and entry.base == base.ifindex)
    return next(
        (entry.name for entry in above if entry.hardware_address.hex(":") == link.hardware_address), ""
    )


def _bases(instance: VrrpInstance) -> Iterator[str]:
    """Yield the interfaces on which the instance needs one of its own."""
    if instance.virtual_mac is None and instance.ipvlan is None:
        return
    yield instance.interface
    seen = {instance.interface}
    for address in (*instance.virtual_addresses, *instance.excluded_addresses):
        other = address.interface
        if other is not None and other not in seen and (address.use_vmac or instance.use_vmac_addr):
            seen.add(other)
            yield other


def _virtual_link(instance: VrrpInstance, base: str, prefix: str, taken: Collection[str]) -> VirtualLink:
    number = instance.virtual_router_id
    settings = instance.virtual_mac or instance.ipvlan
    assert settings is not None
    names = [f"{prefix}.{number}", *(f"{prefix}{count}.{number}" for count in range(1, 1000))]
    if instance.family is Family.INET6:
        names.insert(1, f"{prefix}6.{number}")
    if base == instance.interface and settings.interface is not None:
        names.insert(0, settings.interface)
    name = next(name for name in names if name not in taken)
    if instance.virtual_mac is None:
        assert instance.ipvlan is not None
        return VirtualLink(name, base, instance.family, "", instance.ipvlan.mode, settings.group or 0)
    written = instance.virtual_mac.address or MAC_PREFIX[instance.family]
    parts = [int(part, 16) for part in written.split(":")]
    address = bytes(parts if len(parts) == 6 else [*parts, number]).hex(":")
    addresses = (*instance.virtual_addresses, *instance.excluded_addresses)
    has_ipv6 = any(entry.address.version == 6 for entry in addresses)
    return VirtualLink(name, base, instance.family, address, group=settings.group or 0, has_ipv6=has_ipv6)


def _sysctls(
    links: Collection[VirtualLink], settings: InterfaceSettings, originals: Mapping[str, str]
) -> Iterator[tuple[str, int]]:
    """Yield the sysctls that make the host answer for a virtual MAC address on the right interface only."""
    for instance in settings.instances:
        if instance.promote_secondaries:
            yield f"ipv4/conf/{instance.interface}/promote_secondaries", 1
    macvlans = [link for link in links if link.hardware_address]
    for link in macvlans:
        yield f"ipv4/conf/{link.name}/arp_ignore", 1
        yield f"ipv4/conf/{link.base}/arp_ignore", 1
        yield f"ipv4/conf/{link.base}/arp_filter", 1
        if link.family is Family.INET6:
            yield f"ipv6/conf/{link.name}/addr_gen_mode", NO_LINK_LOCAL
            continue
        yield f"ipv4/conf/{link.name}/accept_local", 1
        yield f"ipv4/conf/{link.name}/rp_filter", 0
        yield f"ipv4/conf/{link.name}/promote_secondaries", 1
        yield f"ipv6/conf/{link.name}/disable_ipv6", int(not link.has_ipv6)
    if any(link.family is Family.INET for link in macvlans):
        yield from _reverse_path_filters({link.name for link in macvlans}, originals)


def _reverse_path_filters(
    excepted: Collection[str], originals: Mapping[str, str]
) -> Iterator[tuple[str, int]]:
    """Move the value of `all` to each interface: the kernel uses the maximum of both, so `all` would apply to
    the macvlans, too."""

    def original(interface: str) -> int:
        path = f"ipv4/conf/{interface}/rp_filter"
        return int(originals.get(path) or read_sysctl(path) or 0)

    if original("all"):
        yield "ipv4/conf/all/rp_filter", 0
        for path in (SYSCTLS / "ipv4/conf").iterdir():
            if path.name not in {"all", *excepted}:
                yield f"ipv4/conf/{path.name}/rp_filter", max(original("all"), original(path.name))


def _change(command: str, action: str, *, ifname: str, **options: Any) -> None:
    try:
        with iproute(action) as route:
            if command == "add":
                route.link(command, ifname=ifname, **options)
            else:
                for index in route.link_lookup(ifname=ifname):
                    route.link(command, index=index, **options)
    except KernelError as error:
        if error.errno != errno.EEXIST:
            log.warning(f"VRRP: {error}")
