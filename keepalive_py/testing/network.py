"""The links and addresses of a host, in memory: for the announcer and VRRP, without a kernel."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping, Sequence
from ipaddress import ip_address
from typing import Final, ParamSpec, TypeVar

from keepalive_py.kernel.codecs.rtnetlink import IFF_UP, AddressChange, AddressEntry, Place
from keepalive_py.kernel.interface_table import address_key_of
from keepalive_py.kernel.links import NUD_FAILED, InterfaceAddress, Link, Listener, Neighbour, Rtnetlink
from keepalive_py.net import Address
from keepalive_py.testing.machine import Machine

P = ParamSpec("P")
T = TypeVar("T")

HARDWARE_ADDRESS: Final = bytes.fromhex("020000000001")
EVENTFD_VALUE: Final = (1).to_bytes(8, "little")


class MemoryNetwork(Rtnetlink):
    """Implements Rtnetlink on a `Machine`, which VRRP uses too.

    The *mark* of an address is the protocol number (`proto`) by which the daemon recognizes the addresses
    that it has added; 0 means none. `marks=False` imitates a kernel before 5.18, which does not report marks.
    `requests` counts the requested changes of addresses.
    """

    def __init__(self, *links: str, marks: bool = True) -> None:
        self.marks = marks
        self.requests = 0
        self.machine = Machine(knows_subnets=False)
        self.machine.observers.append(lambda kind, entry: self._notify())
        self._neighbours: dict[tuple[Address, int], Neighbour] = {}
        self._listeners: list[MemoryListener] = []
        for name in ("lo", *links):
            self.set_link(name)

    # For tests.

    def set_link(self, name: str, *, up: bool = True, carrier: bool = True, kind: str = "dummy") -> None:
        """Create or change a link."""
        # This has no effect if the link exists.
        self.machine.add_link(name, HARDWARE_ADDRESS)
        index = self._index(name)
        if carrier:
            self.machine.unplugged.discard(index)
        else:
            self.machine.unplugged.add(index)
        self.machine.set_link(index, flags=IFF_UP if up else 0, kind=kind)
        self._notify()

    def remove_link(self, name: str) -> None:
        """Remove a link and its addresses."""
        self.machine.delete_link(self._index(name))

    def set_neighbour(self, address: Address | str, link: str, *, answers: bool) -> None:
        """Set whether a neighbour on a link answers ARP or neighbour discovery."""
        address = ip_address(address)
        index = self._index(link)
        self._neighbours[address, index] = Neighbour(address, index, 0 if answers else NUD_FAILED)
        self._notify()

    def add_address(self, address: Address | str, link: str) -> None:
        """Add an address as another program would, without the announcer's mark."""
        self.held[ip_address(address), self._index(link)] = 0

    def remove_address(self, address: Address | str) -> None:
        """Remove an address from all links, as another program would."""
        for name in sorted(self.links_with(address)):
            del self.held[ip_address(address), self._index(name)]

    def links_with(self, address: Address | str) -> set[str]:
        """Return the links that have an address."""
        packed = ip_address(address).packed
        links = self.machine.links
        return {links[index].name for index, other, _ in self.machine.addresses if other == packed}

    def addresses_of(self, link: str) -> set[Address]:
        """Return the addresses of a link."""
        links = self.machine.links
        return {
            entry.address for entry in self.machine.addresses.values() if links[entry.ifindex].name == link
        }

    @property
    def held(self) -> MutableMapping[Place, int]:
        """A writable view of all addresses: the mark of each, by (address, index of the link)."""
        return _AddressMarks(self.machine)

    @held.setter
    def held(self, new_marks: Mapping[Place, int]) -> None:
        # Copy first: the argument may be this very view, which is cleared next.
        new_marks = dict(new_marks)
        self.held.clear()
        self.held.update(new_marks)

    def after_reboot(self) -> MemoryNetwork:
        """Return a copy without what the daemon has added: the marked addresses, and the stacked links."""
        network = MemoryNetwork(marks=self.marks)
        for link in self.links().values():
            # `base` is the index of the link under a stacked link, such as a macvlan; otherwise 0.
            if not self.machine.links[link.ifindex].base:
                network.set_link(link.name, up=link.up, carrier=link.carrier, kind=link.kind)
        for entry in self.machine.addresses.values():
            if entry.proto:
                continue
            link_entry = self.machine.links[entry.ifindex]
            if not link_entry.base:
                network.add_address(entry.address, link_entry.name)
        for (address, index), neighbour in self._neighbours.items():
            if index in self.machine.links:
                network.set_neighbour(address, self.machine.links[index].name, answers=not neighbour.state)
        return network

    def neighbours(self) -> list[Neighbour]:
        """Return what `set_neighbour` has set."""
        return list(self._neighbours.values())

    def listener(self) -> MemoryListener:
        self._listeners.append(MemoryListener())
        return self._listeners[-1]

    def subscribe(self, groups: int) -> MemoryListener:
        return self.listener()

    def _notify(self) -> None:
        for listener in self._listeners:
            listener.notify()

    # As Rtnetlink.

    def close(self) -> None:
        """Do nothing: addresses stay, as in the kernel."""

    def links(self) -> dict[str, Link]:
        """Return the links by name. A stacked link, such as a macvlan, has the carrier of its `base`."""
        unplugged = self.machine.unplugged
        return {
            link.name: Link(
                index, link.name, bool(link.flags & IFF_UP), (link.base or index) not in unplugged, link.kind
            )
            for index, link in self.machine.links.items()
        }

    def addresses(self) -> list[InterfaceAddress]:
        return [
            InterfaceAddress(entry.address, entry.length, entry.ifindex, entry.proto if self.marks else 0)
            for entry in self.machine.addresses.values()
        ]

    def addresses_using(self, port: int) -> set[Address]:
        """Return none: the machine has no sockets."""
        return set()

    def neighbour(self, address: Address, ifindex: int) -> Neighbour | None:
        return self._neighbours.get((address, ifindex))

    def ensure_dummy(self, name: str) -> Link:
        known = self.links().get(name)
        if known is None or not known.up:
            self.set_link(name)
        return self.links()[name]

    def set_down(self, name: str) -> bool:
        was_up = name in self.links() and self.links()[name].up
        if was_up:
            self.set_link(name, up=False)
        return was_up

    def delete_link(self, name: str) -> None:
        if name in self.links():
            self.remove_link(name)

    async def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` without a thread, so that a virtual clock does not run ahead."""
        return function(*args, **kwargs)

    def change_addresses(
        self, changes: Sequence[AddressChange], *, announced: Collection[Place] = ()
    ) -> dict[int, int]:
        """Return the errno of each failed change by its position.

        The real class waits for the notifications of `announced`. Here they are immediate.
        """
        results = enumerate(map(self._change, changes))
        return {position: number for position, number in results if number}

    def _change(self, change: AddressChange) -> int:
        """Add an address, or delete it if the change has no mark. Return an errno or 0."""
        self.requests += 1
        address, index, mark, _, replaces = change
        if replaces and (address, index) in self.held:
            return 0
        if mark is None:
            return errno.EADDRNOTAVAIL if self.held.pop((address, index), None) is None else 0
        return self.machine.add_address(AddressEntry(address, address.max_prefixlen, index, mark.proto))

    def _index(self, name: str) -> int:
        """Raises KeyError."""
        link = self.machine.link(name)
        if link is None:
            raise KeyError(f"no link {name}; links: {', '.join(self.links())}")
        return link.ifindex


class _AddressMarks(MutableMapping[Place, int]):
    """A mapping view of a machine's addresses: the mark by (address, index of the link).

    It ignores the prefix length. New addresses are host addresses.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def __getitem__(self, key: Place) -> int:
        return self._find(key).proto

    def __setitem__(self, key: Place, mark: int) -> None:
        self.pop(key, None)
        address, index = key
        self._machine.add_address(AddressEntry(address, address.max_prefixlen, index, mark))

    def __delitem__(self, key: Place) -> None:
        self._machine.delete_address(address_key_of(self._find(key)))

    def __iter__(self) -> Iterator[Place]:
        return iter([(entry.address, entry.ifindex) for entry in self._machine.addresses.values()])

    def __len__(self) -> int:
        return len(self._machine.addresses)

    def _find(self, key: Place) -> AddressEntry:
        address, index = key
        entries = self._machine.addresses
        for length in range(address.max_prefixlen, -1, -1):
            if entry := entries.get((index, address.packed, length)):
                return entry
        raise KeyError(key)


class MemoryListener(Listener):
    """A listener whose descriptor, an eventfd, becomes readable at each change of the network."""

    def __init__(self) -> None:
        self._event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._is_open = True

    def notify(self) -> None:
        if self._is_open:
            os.write(self._event, EVENTFD_VALUE)

    def fileno(self) -> int:
        return self._event

    def notifications(self) -> Iterator[None]:
        self.drain()
        yield None  # means "messages were lost", so the reader has to assume any change

    def drain(self) -> None:
        try:
            os.read(self._event, len(EVENTFD_VALUE))
        except BlockingIOError:
            return

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            os.close(self._event)
