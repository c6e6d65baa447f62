"""Plan the virtual links of VRRP: VMACs (macvlan interfaces with a virtual MAC address) and ipvlan. Pure.

An instance needs a link for each *attachment*, which is a pair of base interface and address family. The
*primary* attachment is that of the instance itself; its addresses may add others. The links have the names,
the mode and the sysctls that keepalived gives them.

For example, `interface eth0`, `virtual_router_id 51` and `use_vmac` give an IPv4 instance the macvlan
`vrrp.51` on eth0, with the MAC address 00:00:5e:00:01:33.

A `VirtualLink` is a wanted link, and its `base` is a name. A `LinkEntry` is a link that the host has, and its
`base` and `master` are indexes.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VirtualMac, VrrpInstance
from keepalive_py.kernel.codecs.rtnetlink import IFF_UP, LinkEntry
from keepalive_py.net import Address, Family, family_of
from keepalive_py.vrrp.actions import InterfaceSettings

MAC_PREFIX: Final = {Family.INET: "00:00:5e:00:01", Family.INET6: "00:00:5e:00:02"}  # RFC 9568 section 7.3
NO_LINK_LOCAL: Final = 1  # addr_gen_mode: the address is copied from the base interface
KINDS: Final = ("macvlan", "ipvlan")
TAP_KINDS: Final = {"macvtap": "macvlan", "ipvtap": "ipvlan"}
Links = Mapping[str, LinkEntry]


class VirtualLink(NamedTuple):
    """An interface above `base`. `hardware_address` "": an ipvlan interface."""

    name: str
    base: str
    family: Family
    hardware_address: str = ""
    mode: str = "private"
    group: int = 0

    @property
    def kind(self) -> str:
        return "macvlan" if self.hardware_address else "ipvlan"

    def lower_index(self, links: Links) -> int | None:
        """Return the index of the link that the kernel puts below this one, or None if the base is missing.

        That is normally the base. But the kernel does not stack links of one kind: a macvlan that is created
        on a macvlan ends up on the base of the latter.
        """
        base = links.get(self.base)
        if base is None:
            return None
        return base.base if TAP_KINDS.get(base.kind, base.kind) == self.kind else base.ifindex

    def matches(self, entry: LinkEntry, links: Links) -> bool:
        """Tell whether a link of the host is this one, apart from its name."""
        has_address = self.hardware_address in ("", entry.hardware_address.hex(":"))
        return has_address and (entry.kind, entry.base) == (self.kind, self.lower_index(links))


class LinkChanges(NamedTuple):
    """Steps in the order in which they are executed."""

    deleted: list[LinkEntry]
    created: list[tuple[VirtualLink, int]]  # with the index of the base
    sysctls: dict[str, int]  # all that are wanted, by path below /proc/sys/net
    set_up: list[tuple[str, int | None]]  # links to bring up, with the index of their VRF if it changes
    groups: dict[str, int]  # the new interface group of each existing link that has a wrong one


class NeededLink(NamedTuple):
    """A link whose name is still to be chosen."""

    instance: VrrpInstance
    link: VirtualLink
    existing_name: str  # of a VMAC on the host with the same base and MAC address, or ""


class LinkPlan:
    """The virtual links that the configuration needs, with their names.

    `by_attachment` has the links by the name of the instance, the name of the base, and the family. `claimed`
    are the link names of earlier plans. Those links are ours, so we may delete them or reuse their names.
    """

    def __init__(self, settings: InterfaceSettings, links: Links, claimed: Collection[str]) -> None:
        self.settings = settings
        self.by_attachment: dict[tuple[str, str, Family], VirtualLink] = {}
        self._owned_names = {name for name in claimed if name in links and links[name].kind in KINDS}
        needed = _needed_links(settings, links)
        if needed:
            self._adopt_existing(needed, links)
            self._choose_names(needed, links)
        self.by_name = {link.name: link for link in self.by_attachment.values()}

    def _adopt_existing(self, needed: list[NeededLink], links: Links) -> None:
        """Treat the host's links that already match a needed one as ours."""
        for _, link, existing_name in needed:
            if existing_name:
                self._owned_names.add(existing_name)
            if link.name in links and link.matches(links[link.name], links):
                self._owned_names.add(link.name)
        # A link that serves as a base must never be deleted or replaced.
        self._owned_names -= {need.link.base for need in needed}

    def _choose_names(self, needed: list[NeededLink], links: Links) -> None:
        """Name each link. An existing VMAC keeps its name, unless the configuration wants another one.

        The VMAC may be from keepalived, and the kernel would not set up a second link with the same MAC
        address.
        """
        taken = links.keys() - self._owned_names
        # Names from the configuration are assigned first, then those in use, then new ones.
        by_precedence = sorted(needed, key=lambda need: (not need.link.name, not need.existing_name))
        for instance, link, existing_name in by_precedence:
            candidates = self._candidate_names(instance, link, existing_name)
            name = next(name for name in candidates if name not in taken)
            taken.add(name)
            self.by_attachment[instance.name, link.base, link.family] = link._replace(name=name)

    def _candidate_names(
        self, instance: VrrpInstance, link: VirtualLink, existing_name: str
    ) -> Iterator[str]:
        """Yield the possible names of a link, the best first. For the prefix `vrrp` and VRID 51 they are:

        1. the name in the configuration;
        2. `existing_name`, the name of the existing VMAC, if it has the form of the following names;
        3. vrrp.51, then for IPv6 vrrp6.51, then vrrp1.51, vrrp2.51 and so on.
        """
        settings = self.settings
        vrid = instance.virtual_router_id
        is_primary = (link.base, link.family) == _attachment_of(instance)
        prefix = settings.vmac_prefix if is_primary else settings.vmac_address_prefix
        if link.name:
            yield link.name
        if existing_name.startswith(prefix) and re.fullmatch(r"\d*\.\d+", existing_name.removeprefix(prefix)):
            yield existing_name
        yield f"{prefix}.{vrid}"
        if link.family is Family.INET6:
            yield f"{prefix}6.{vrid}"
        yield from (f"{prefix}{count}.{vrid}" for count in itertools.count(1))

    def changes(self, links: Links) -> LinkChanges:
        """Return what makes the links of the host those of the plan."""
        correct = {
            name for name, link in self.by_name.items() if name in links and link.matches(links[name], links)
        }
        with_base = [link for link in self.by_name.values() if link.base in links]
        groups = {name: self.by_name[name].group for name in correct}
        return LinkChanges(
            deleted=[links[name] for name in sorted(self._owned_names - correct) if name in links],
            created=[(link, links[link.base].ifindex) for link in with_base if link.name not in correct],
            sysctls=dict(_sysctls(with_base, self.settings)),
            set_up=_links_to_bring_up(with_base, correct, links),
            groups={name: group for name, group in groups.items() if group != links[name].group},
        )

    def interface_of(self, instance: VrrpInstance, address: VirtualAddress | None = None) -> str:
        """Return the interface of an address, or that of the instance (None)."""
        base, family = _attachment_of(instance, address)
        link = self.by_attachment.get((instance.name, base, family))
        if link is None or not _is_on_virtual_link(instance, address):
            return base
        # An ipvlan interface has the MAC address of its base, and would not get the replies to its own ARP.
        # So virtual addresses stay on the base, and only a VMAC carries them itself.
        return link.name if address is None or link.hardware_address else base

    def own_addresses(
        self, instance: VrrpInstance, link_locals: Mapping[str, Address | None]
    ) -> Iterator[tuple[str, VirtualAddress]]:
        """Yield the addresses that the instance's virtual links have in every state, each with its link.

        - An IPv6 VMAC has the source address of the adverts, by default the link-local address of its base.
        - An ipvlan interface has the address that `use_ipvlan` gives it.
        """
        for attachment in _attachments(instance):
            link = self.by_attachment[instance.name, *attachment]
            is_primary = attachment == _attachment_of(instance)
            if link.hardware_address and link.family is Family.INET6:
                address = (instance.source if is_primary else None) or link_locals.get(link.base)
                # With `vmac_xmit_base`, adverts leave from the base, so the VMAC needs no source address.
                if address and not (is_primary and instance.transmit_from_base):
                    # Lifetime 0 deprecates the address, so the kernel avoids it when it chooses a source.
                    yield link.name, VirtualAddress(address=address, prefix_length=64, preferred_lifetime=0)
            elif is_primary and instance.ipvlan is not None and instance.ipvlan.address:
                address = instance.ipvlan.address
                length = instance.ipvlan.prefix_length or address.max_prefixlen
                yield link.name, VirtualAddress(address=address, prefix_length=length)

    def vmac_indexes(self, indexes: Mapping[str, int], family: Family) -> dict[int, int]:
        """Return the index of the base of each VMAC that has this family, by the index of the VMAC."""
        return {
            indexes[link.name]: indexes[link.base]
            for link in self.by_attachment.values()
            if link.hardware_address and link.family is family and {link.name, link.base} <= indexes.keys()
        }


def _needed_links(settings: InterfaceSettings, links: Links) -> list[NeededLink]:
    wanted = [
        (instance, _virtual_link(instance, base, family))
        for instance in settings.instances
        for base, family in _attachments(instance)
    ]
    if not wanted:
        return []
    names_by_base_and_mac: dict[tuple[int | None, str], str] = {
        (entry.base, entry.hardware_address.hex(":")): name
        for name, entry in links.items()
        if entry.kind == "macvlan"
    }
    needed = []
    for instance, link in wanted:
        existing_name = names_by_base_and_mac.get((link.lower_index(links), link.hardware_address), "")
        needed.append(NeededLink(instance, link, existing_name))
    return needed


def _links_to_bring_up(
    wanted: list[VirtualLink], correct: Collection[str], links: Links
) -> list[tuple[str, int | None]]:
    """Return `LinkChanges.set_up`: the links that are new, down, or not in the VRF of their base."""
    vrfs = {entry.ifindex for entry in links.values() if entry.kind == "vrf"}
    set_up = []
    for link in wanted:
        entry = links[link.name] if link.name in correct else None
        base_vrf = links[link.base].master if links[link.base].master in vrfs else 0
        present_vrf = entry.master if entry is not None and entry.master in vrfs else 0
        changes_vrf = base_vrf != present_vrf
        if entry is None or changes_vrf or not entry.flags & IFF_UP:
            set_up.append((link.name, base_vrf if changes_vrf else None))
    return set_up


def _attachment_of(instance: VrrpInstance, address: VirtualAddress | None = None) -> tuple[str, Family]:
    """Return the base and the family of an address, or those of the instance (None)."""
    if address is None:
        return instance.interface, instance.family
    return address.interface or instance.interface, family_of(address.address)


def _is_on_virtual_link(instance: VrrpInstance, address: VirtualAddress | None) -> bool:
    """Tell whether an address, or the instance (None), is on an interface above its base."""
    if address is None or _attachment_of(instance, address) == _attachment_of(instance):
        return bool(instance.virtual_mac or instance.ipvlan)
    return (address.use_vmac and address.interface is not None) or instance.use_vmac_addr


def _attachments(instance: VrrpInstance) -> Collection[tuple[str, Family]]:
    """Return where the instance needs an interface of its own."""
    addresses = instance.all_addresses
    # None stands for the instance itself. The result is a dictionary only to have an ordered set.
    users = (None, *(address for address in addresses if address.use_vmac or instance.use_vmac_addr))
    return dict.fromkeys(
        _attachment_of(instance, address) for address in users if _is_on_virtual_link(instance, address)
    )


def _virtual_link(instance: VrrpInstance, base: str, family: Family) -> VirtualLink:
    """Return the link for one attachment. Its name is "" unless the configuration names it."""
    vmac = instance.virtual_mac or VirtualMac()
    ipvlan = instance.ipvlan
    is_primary = (base, family) == _attachment_of(instance)
    if is_primary and instance.virtual_mac is None and ipvlan is not None:
        return VirtualLink(ipvlan.interface or "", base, family, "", ipvlan.mode, ipvlan.group or 0)
    # A base accepts each MAC address only once. So the link for the other family on the instance's own base
    # does not get the configured MAC address, but the standard one of its family.
    shares_base_with_primary = not is_primary and base == instance.interface
    configured_mac = None if shares_base_with_primary else vmac.address
    parts = [int(part, 16) for part in (configured_mac or MAC_PREFIX[family]).split(":")]
    # Five bytes are a prefix, which the VRID completes.
    address = bytes(parts if len(parts) == 6 else [*parts, instance.virtual_router_id]).hex(":")
    link = VirtualLink("", base, family, address)
    return link._replace(name=vmac.interface or "", group=vmac.group or 0) if is_primary else link


def _sysctls(links: Collection[VirtualLink], settings: InterfaceSettings) -> Iterator[tuple[str, int]]:
    """Yield the sysctls that make the host answer for a virtual MAC address on the right interface only."""
    if not settings.handles_igmp:  # `disable_local_igmp`
        yield "ipv4/igmp_link_local_mcast_reports", 0
    for instance in settings.instances:
        if instance.promote_secondaries:
            yield f"ipv4/conf/{instance.interface}/promote_secondaries", 1
    macvlans = [link for link in links if link.hardware_address]
    for link in macvlans:
        yield f"ipv4/conf/{link.name}/arp_ignore", 1
        if link.family is Family.INET6:
            # With router advertisements the VMAC would solicit routers, and probe addresses of its own.
            yield f"ipv6/conf/{link.name}/accept_ra", 0
            yield f"ipv6/conf/{link.name}/addr_gen_mode", NO_LINK_LOCAL
            continue
        yield f"ipv4/conf/{link.base}/arp_ignore", 1
        yield f"ipv4/conf/{link.base}/arp_filter", 1
        yield f"ipv4/conf/{link.name}/accept_local", 1
        yield f"ipv4/conf/{link.name}/rp_filter", 0
        yield f"ipv4/conf/{link.name}/promote_secondaries", 1
        yield f"ipv6/conf/{link.name}/disable_ipv6", 1
