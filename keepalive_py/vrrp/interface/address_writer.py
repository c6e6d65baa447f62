"""The part of the writer for addresses and their gratuitous ARP."""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Mapping
from ipaddress import ip_address
from typing import Final

from keepalive_py.kernel.codecs.rtnetlink import IFF_RUNNING, IFF_UP, AddressOptions, LinkEntry
from keepalive_py.kernel.interface_table import Place, place_of
from keepalive_py.net import Address
from keepalive_py.system import log
from keepalive_py.vrrp.interface.kernel import Addresses, Kernel
from keepalive_py.vrrp.interface.wanted import NOTHING, STATIC, VRRP_MARK, Layout

ABSENT: Final = (errno.EADDRNOTAVAIL, errno.ENODEV)
TRANSIENT: Final = (errno.ENODEV, errno.ENOBUFS, errno.EINTR)  # these say nothing about the address


def is_up(link: LinkEntry | None) -> bool:
    return link is not None and link.flags & (IFF_UP | IFF_RUNNING) == IFF_UP | IFF_RUNNING


def _subnets(places: Collection[Place]) -> set[tuple[int, int, int]]:
    """Return link, network and length of each IPv4 subnet."""
    ipv4 = (place for place in places if len(place[1]) == 4 and place[2] < 32)
    return {(index, int.from_bytes(packed) >> 32 - length, length) for index, packed, length in ipv4}


class AddressWriter:
    """`held` has the addresses that are ours, with their options (None: unknown). `refused` has the errno of
    those that cannot be added, `stuck` those that cannot be removed. `requests`: rounds of gratuitous ARP by
    instance."""

    def __init__(self, kernel: Kernel) -> None:
        self.held: dict[Place, AddressOptions | None] = {}
        self.refused: dict[Place, int] = {}
        self.stuck: set[Place] = set()
        self.requests: dict[str, int] = {}
        self._kernel = kernel
        self._announced: dict[Place, bytes] = {}  # with the MAC address that the neighbours were told

    def take_missing(self) -> list[Place]:
        """Forget the addresses that the kernel does not have any more, and return them."""
        missing = sorted(self.held.keys() - self._kernel.table.places.keys())
        for place in missing:
            del self.held[place]
        return missing

    def is_ours(self, place: Place, layout: Layout, claimed: Collection[Place]) -> bool:
        """Tell whether we may remove an address that the host has."""
        entry = self._kernel.table.places[place]
        is_marked = entry.proto == VRRP_MARK.proto or not self._kernel.has_marks
        return place in self.held or (is_marked and place in claimed) or layout.is_virtual(place, entry)

    async def remove(self, wanted: Addresses, layout: Layout, claimed: Collection[Place]) -> bool:
        """Remove what is ours and not wanted, or not in this form. Return whether there was something."""
        table, held = self._kernel.table, self.held
        entries = []
        for place, entry in table.places.items():
            desired, options = wanted.get(place), held.get(place)
            if desired is not None and options == desired.options:
                continue
            if not self.is_ours(place, layout, claimed):
                continue
            if desired is not None and options is None:
                held[place] = desired.options
                continue
            entries.append(entry)
            if place not in held and place not in self.stuck:
                name = table.names.get(entry.ifindex)
                log.info(
                    f"Removing {entry.address}/{entry.length} on {name}: no master has it",
                    address=str(entry.address),
                    interface=name,
                )
        if not entries:
            self.stuck = set()
            return False
        # The kernel deletes the secondary addresses of a subnet with its first one.
        leaving = set(map(place_of, entries))
        shared = _subnets(leaving) & _subnets(wanted.keys() & table.places.keys() - leaving)
        errors = await self._kernel.remove_addresses(entries[::-1], {index for index, _, _ in shared})
        stuck = {place for place, error_number in errors.items() if error_number not in ABSENT}
        for place in stuck - self.stuck:
            address = str(ip_address(place[1]))
            log.condition(
                "vrrp_host_refused",
                f"Cannot remove {address}: {os.strerror(errors[place])}; retrying",
                address=address,
            )
        self.stuck = stuck
        await self._kernel.refresh()
        self.take_missing()
        return True

    async def add(self, wanted: Addresses) -> None:
        present = self._kernel.table.places
        missing = {place: desired for place, desired in wanted.items() if place not in present}
        errors = await self._kernel.add_addresses(missing) if missing else {}
        for place, desired in missing.items():
            error_number = errors.get(place)
            if error_number is None:
                self.held[place] = desired.options
                self._announced.pop(place, None)
            elif error_number != self.refused.get(place):
                log.condition(
                    "vrrp_host_refused",
                    f"Cannot add {desired}: {os.strerror(error_number)}; retrying",
                    address=str(desired.value.address),
                )
        self.refused = {
            place: error_number for place, error_number in self.refused.items() if place not in wanted
        } | errors

    async def retry_refused(self, wanted: Addresses, configured: Addresses) -> None:
        """Find out whether an instance in fault could have its addresses now. To become master for a try
        would take them from a healthy node."""
        present = self._kernel.table.places
        idle = self.refused.keys() - wanted.keys()
        tried = {
            place: configured[place] for place in sorted(idle) if place in configured and place not in present
        }
        errors = await self._kernel.try_addresses(tried) if tried else {}
        self.refused = {
            place: error_number for place, error_number in self.refused.items() if place in wanted
        } | errors

    def fault_of(self, addresses: Addresses) -> str:
        """Return why an instance cannot be master: the kernel takes none of its addresses."""
        if all(map(self._is_refused, addresses)):
            return self.refusal_of(addresses)
        return ""

    def refusal_of(self, addresses: Addresses) -> str:
        """Return why an instance lacks one of its tracked addresses, or "".

        While it has others, the instance is only unfit. With the same file and the same kernel settings its
        partner refuses the address too, so a fault would take the other addresses from both nodes. A partner
        that can add all of them takes over, and a wrong guess about that costs one change of the master."""
        if self.refused:
            for place, desired in addresses.items():
                if self._is_refused(place) and desired.value.is_tracked:
                    return f"cannot add {desired}: {os.strerror(self.refused[place])}"
        return ""

    def _is_refused(self, place: Place) -> bool:
        return place in self.refused and self.refused[place] not in (*TRANSIENT, errno.EEXIST)

    def announce(self, layout: Layout, owners: Collection[str], repeats: Mapping[str, int]) -> None:
        """Send gratuitous ARP as requested, and for each address that is new, or whose link came up or has
        another MAC address."""
        table = self._kernel.table
        macs = {link.ifindex: link.hardware_address for link in table.links.values() if is_up(link)}
        announced: dict[Place, bytes] = {}
        for owner in (STATIC, *owners):
            requested = self.requests.pop(owner, 0)
            due: dict[str, list[Address]] = {}
            for place, desired in layout.holdings.get(owner, NOTHING).addresses.items():
                mac = macs.get(place[0])
                if mac is not None and (place in self.held or place in table.places):
                    announced[place] = mac
                    if requested or self._announced.get(place) != mac:
                        due.setdefault(desired.interface, []).append(desired.value.address)
            for interface, addresses in due.items():
                rounds = requested or repeats.get(owner, 1)
                self._kernel.send_gratuitous(owner, interface, addresses * rounds)
        self._announced = announced
