"""The links and addresses of a host, in memory: for the announcer, without a kernel."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import count
from typing import Final, ParamSpec, TypeVar

from keepalive_py.kernel.codecs.rtnetlink import AddressChange, Place
from keepalive_py.kernel.links import NUD_FAILED, InterfaceAddress, Link, Listener, Neighbour, Rtnetlink
from keepalive_py.net import Address

P = ParamSpec("P")
T = TypeVar("T")

EVENTFD_VALUE: Final = (1).to_bytes(8, "little")


class MemoryNetwork(Rtnetlink):
    """Implements Rtnetlink on dictionaries. `marks` False: as a kernel before 5.18."""

    def __init__(self, *links: str, marks: bool = True) -> None:
        self.marks = marks
        self.held: dict[tuple[Address, int], int] = {}
        self.requests = 0
        self._links: dict[str, Link] = {}
        self._numbers = count(1)
        self._neighbours: dict[tuple[Address, int], Neighbour] = {}
        self._listeners: list[MemoryListener] = []
        for name in ("lo", *links):
            self.set_link(name)

    # For tests.

    def set_link(self, name: str, *, up: bool = True, carrier: bool = True, kind: str = "dummy") -> None:
        """Create or change a link."""
        known = self._links.get(name)
        index = next(self._numbers) if known is None else known.ifindex
        self._links[name] = Link(index, name, up, carrier, kind)
        self._notify()

    def remove_link(self, name: str) -> None:
        """Remove a link and its addresses."""
        index = self._links.pop(name).ifindex
        self.held = {place: proto for place, proto in self.held.items() if place[1] != index}
        self._notify()

    def set_neighbour(self, address: Address, link: str, *, answers: bool) -> None:
        index = self._links[link].ifindex
        state = 0 if answers else NUD_FAILED
        self._neighbours[address, index] = Neighbour(address, index, state)
        self._notify()

    def add_address(self, address: Address, link: str) -> None:
        """Add an address as another program would, without the announcer's mark."""
        self.held[address, self._links[link].ifindex] = 0
        self._notify()

    def remove_address(self, address: Address) -> None:
        """Remove an address from all links, as another program would."""
        for place in [place for place in self.held if place[0] == address]:
            del self.held[place]
        self._notify()

    def links_with(self, address: Address) -> set[str]:
        """Return the links that have an address."""
        return {name for name, link in self._links.items() if (address, link.ifindex) in self.held}

    def addresses_of(self, link: str) -> set[Address]:
        """Return the addresses of a link."""
        known = self._links.get(link)
        return {address for address, index in self.held if known is not None and index == known.ifindex}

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
        return dict(self._links)

    def addresses(self) -> list[InterfaceAddress]:
        return [
            InterfaceAddress(address, address.max_prefixlen, index, proto if self.marks else 0)
            for (address, index), proto in self.held.items()
        ]

    def neighbour(self, address: Address, ifindex: int) -> Neighbour | None:
        return self._neighbours.get((address, ifindex))

    def ensure_dummy(self, name: str) -> Link:
        known = self._links.get(name)
        if known is None or not known.up:
            self.set_link(name)
        return self._links[name]

    async def run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` without a thread, so that a virtual clock does not run ahead."""
        return function(*args, **kwargs)

    def change_addresses(
        self, changes: Sequence[AddressChange], *, announced: Collection[Place] = ()
    ) -> dict[int, int]:
        results = enumerate(map(self._change, changes))
        return {position: number for position, number in results if number}

    def _change(self, change: AddressChange) -> int:
        self.requests += 1
        place = (change.address, change.ifindex)
        if change.mark is None:
            return errno.EADDRNOTAVAIL if self.held.pop(place, None) is None else 0
        known = place in self.held
        self.held.setdefault(place, change.mark.proto)
        return errno.EEXIST if known else 0


class MemoryListener(Listener):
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
        yield None

    def drain(self) -> None:
        try:
            os.read(self._event, len(EVENTFD_VALUE))
        except BlockingIOError:
            return

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            os.close(self._event)
