"""The API between the VRRP state machines and the code that changes the host's network interfaces.

Both run in the event loop of the VRRP process. `vrrp/interface/` implements `InterfaceState` and reports
`InterfaceEvent` values; the protocol decides who is master and calls the methods.

Adverts are sent from the same loop, so no method and no callback may block it for more than 3 ms. A method
therefore only records the desired state, and a reconciler (`interface.writer`) changes the host afterwards.
The interface side logs its errors and retries; it never raises them.

A VMAC is a macvlan interface that has the virtual MAC address of an instance. GARP is gratuitous ARP, and NA
is its IPv6 counterpart, the unsolicited neighbour advertisement. A virtual address, route or rule is
*tracked* unless its line has `no_track`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, Protocol

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.routes import VirtualRoute
from keepalive_py.config.blocks.vrrp.rules import VirtualRule
from keepalive_py.net import Address, Family

NOT_RENAMED: Final[Mapping[str, str]] = MappingProxyType({})


@dataclass(frozen=True, slots=True, kw_only=True)
class InterfaceSettings:
    """What the configuration wants from the interface side, apart from changes of mastership.

    `garp_intervals` and `na_intervals` are pairs of an interface and the seconds between two frames on it (0:
    no pause). The interface "" stands for the global setting.
    """

    instances: tuple[VrrpInstance, ...] = ()
    static_addresses: tuple[VirtualAddress, ...] = ()
    static_routes: tuple[VirtualRoute, ...] = ()
    static_rules: tuple[VirtualRule, ...] = ()
    # The instances of each `track_group`. They track the static addresses, routes and rules that name it.
    track_groups: tuple[tuple[str, tuple[str, ...]], ...] = ()
    default_interface: str = "eth0"
    garp_intervals: tuple[tuple[str, float], ...] = ()
    na_intervals: tuple[tuple[str, float], ...] = ()
    garp_repeats: tuple[tuple[str, int], ...] = ()  # frames for an address that was added, by instance
    nftables_table: str = "keepalived"
    vmac_prefix: str = "vrrp"  # begins the default name of an instance's VMAC
    vmac_address_prefix: str = "vrrp"  # the same for the additional VMACs of single addresses
    # Packet filters handle the IGMP reports of VMACs. With `disable_local_igmp`, a sysctl stops them instead.
    handles_igmp: bool = True


@dataclass(frozen=True, slots=True)
class LinkChanged:
    """A link appeared, vanished, went up or down, or its addresses changed. `InterfaceState.link` and
    `source_address` have the present state."""

    interface: str


@dataclass(frozen=True, slots=True)
class InstanceStateLost:
    """A tracked address, route or rule of a master was deleted by another program. The instance gives up
    mastership."""

    instance: str  # name
    what: str  # for the log: `IP 192.0.2.1`


@dataclass(frozen=True, slots=True)
class AddressClaimed:
    """Another host has told the neighbours that it has an address of a master."""

    instance: str  # name
    address: Address
    mac: str


@dataclass(frozen=True, slots=True)
class HostChanged:
    """A change of `InterfaceState.is_prepared`, or of a result of `fault_of` or `lacks_address`."""


InterfaceEvent = LinkChanged | InstanceStateLost | AddressClaimed | HostChanged


@dataclass(frozen=True, slots=True)
class Link:
    """A network interface as it is now. `is_up`: UP and RUNNING."""

    name: str
    index: int
    is_up: bool
    mtu: int
    hardware_address: bytes


class InterfaceState(Protocol):
    """Addresses, routes, rules and links of the host. The constructor takes `on_event`, a function of an
    `InterfaceEvent`."""

    @property
    def is_prepared(self) -> bool:
        """Tell whether VMACs and static addresses of the last configuration are set, as far as possible."""

    def fault_of(self, instance: VrrpInstance) -> str:
        """Return why the instance cannot have its addresses on this host, or ""."""

    def lacks_address(self, instance: VrrpInstance) -> bool:
        """Tell whether the kernel refuses one of its tracked addresses."""

    def configure(
        self,
        settings: InterfaceSettings,
        masters: Collection[str] = (),
        renamed: Mapping[str, str] = NOT_RENAMED,
    ) -> None:
        """Use these settings from now on.

        `masters` names the instances that were masters in the previous process and stay masters. `renamed`
        maps the old name of each renamed instance to its new name.
        """

    def add_instance_state(self, instance: VrrpInstance) -> None:
        """Set all addresses, routes and rules of a new master, and the packet filters of `no_accept`."""

    def remove_instance_state(self, instance: VrrpInstance) -> None:
        """Remove what `add_instance_state` has set, in reverse order."""

    def send_gratuitous(self, instance: VrrpInstance, repeat: int) -> None:
        """Send a gratuitous ARP or neighbour advertisement for each address of the instance, `repeat` rounds,
        after its addresses were set."""

    def send_gratuitous_for(self, interface: str, addresses: Sequence[Address]) -> None:
        """Send one gratuitous ARP for each of these addresses, which are not virtual ones.

        A unicast instance announces its source address this way when a fault ends.
        """

    def link(self, name: str) -> Link | None:
        """Return the state of an interface, or None if it does not exist. Cheap: no system call."""

    def source_address(self, interface: str, family: Family) -> Address | None:
        """Return the first address of the interface (IPv6: link-local) that is not virtual. Cheap."""

    def has_address(self, interface: str, address: Address) -> bool:
        """Tell whether the interface ("": any) has the address. Cheap."""

    def transmit_interface(self, instance: VrrpInstance) -> str:
        """Return the interface that adverts leave from: the VMAC, that of the instance, or a VRF."""

    async def close(self, *, keep: bool) -> None:
        """Finish all changes, remove static addresses and VMACs, restore sysctls. With `keep` leave all of it
        as it is, because another process continues."""
