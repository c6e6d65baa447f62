"""A model of the links, addresses and routes of Linux.

tests/namespaces/test_vrrp_model.py holds it to the real kernel.
"""

from __future__ import annotations

import errno
import functools
import itertools
import json
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from typing import Any, Final

from keepalive_py.kernel.codecs.rtnetlink import IFF_RUNNING, IFF_UP, AddressEntry, LinkEntry
from keepalive_py.kernel.interface_table import Place, place_of
from keepalive_py.vrrp.interface.routing import Route
from keepalive_py.vrrp.interface.wanted import Claims, Filters

__all__ = ["Machine", "parts_of"]

MTU: Final = 1500
IPV4_LENGTH: Final = 4  # bytes

# "link", "address" or either after "no ", with the entry; or "no route".
Observer = Callable[[str, Any], None]


def covers(place: Place, packed: bytes) -> bool:
    """Tell whether an address is in the subnet of a place."""
    difference = int.from_bytes(place[1]) ^ int.from_bytes(packed)
    return len(packed) == len(place[1]) and difference < 1 << 8 * len(packed) - place[2]


@functools.lru_cache(maxsize=4096)
def parts_of(route: Route) -> tuple[str, int, bytes]:
    """Return destination, index of the link (0 for a rule) and packed gateway."""
    arguments = json.loads(route.arguments)
    gateway = arguments.get("gateway")
    return arguments.get("dst", ""), arguments.get("oif", 0), ip_address(gateway).packed if gateway else b""


class Machine:
    """A host. It outlives processes. Changes return an errno or 0.

    `notify` belongs to the VRRP process, `observers` to all others. Without `knows_subnets` each gateway
    counts as reachable."""

    def __init__(self, *, knows_subnets: bool = True) -> None:
        self.links: dict[int, LinkEntry] = {}
        self.addresses: dict[Place, AddressEntry] = {}
        self.routes: set[Route] = set()
        self.filters: dict[str, Filters] = {}
        self.sysctls: dict[str, int] = {}
        self.claims = Claims()  # on the disk
        self.announced: dict[Place, bytes] = {}  # the MAC address in the last gratuitous ARP
        self.refused: set[bytes] = set()  # packed addresses that cannot be added
        self.unplugged: set[int] = set()
        self.notify: Observer = lambda kind, entry: None
        self.observers: list[Observer] = []
        self._knows_subnets = knows_subnets
        self._indexes: Iterator[int] = itertools.count(1)

    def link(self, name: str) -> LinkEntry | None:
        return next((link for link in self.links.values() if link.name == name), None)

    def is_running(self, index: int) -> bool:
        return index in self.links and bool(self.links[index].flags & IFF_RUNNING)

    def add_link(self, name: str, mac: bytes, base: int = 0, kind: str = "veth") -> int:
        if self.link(name) or (base and base not in self.links):
            return errno.EEXIST if self.link(name) else errno.ENODEV
        index = next(self._indexes)
        self.links[index] = LinkEntry(index, name, 0, MTU, mac, base, kind)
        self._send("link", self.links[index])
        return 0

    def set_link(self, index: int, **changes: Any) -> None:
        link = self.links[index]._replace(**changes)
        has_carrier = self.is_running(link.base) if link.base else index not in self.unplugged
        link = link._replace(flags=link.flags & IFF_UP and IFF_UP | IFF_RUNNING * has_carrier)
        if link != self.links[index]:
            self.links[index] = link
            if not link.flags:
                self._drop_routes(index)
            self._send("link", link)
            for above in self._above(index):
                self.set_link(above)

    def delete_link(self, index: int) -> int:
        for above in self._above(index):
            self.delete_link(above)
        if index in self.links:
            self.set_link(index, flags=0)
            for place in [place for place in self.addresses if place[0] == index]:
                self._send("no address", self.addresses.pop(place))
            self._send("no link", self.links.pop(index))
        return 0

    def add_address(self, entry: AddressEntry) -> int:
        key = place_of(entry)
        if entry.ifindex not in self.links:
            return errno.ENODEV
        if key in self.addresses:
            return errno.EEXIST
        if key[1] in self.refused:
            return errno.EACCES
        self.addresses[key] = entry
        if entry.proto:
            self.announced.pop(key, None)
        self._send("address", entry)
        return 0

    def delete_address(self, place: Place, *, promotes: bool = False) -> int:
        """The first IPv4 address of a subnet takes the others with it, unless the kernel `promotes` one.
        The last address of a link takes its routes."""
        if place not in self.addresses:
            return errno.EADDRNOTAVAIL
        subnet = [place]
        if len(place[1]) == IPV4_LENGTH and place[2] < 8 * IPV4_LENGTH:
            subnet = [
                other for other in self.addresses if other[::2] == place[::2] and covers(place, other[1])
            ]
        for each in subnet[::-1] if subnet[0] == place and not promotes else [place]:
            self._send("no address", self.addresses.pop(each))
        if not any(other[0] == place[0] for other in self.addresses):
            self._drop_routes(place[0])
        return 0

    def add_route(self, route: Route) -> int:
        _, index, gateway = parts_of(route)
        if index and index not in self.links:
            return errno.ENODEV
        if index and not self.links[index].flags:
            return errno.ENETUNREACH if gateway else errno.ENETDOWN
        subnets = (place for place in self.addresses if place[0] == index)
        if gateway and self._knows_subnets and not any(covers(place, gateway) for place in subnets):
            return errno.ENETUNREACH
        if route in self.routes:
            return errno.EEXIST
        self.routes.add(route)
        return 0

    def delete_route(self, route: Route) -> int:
        if route not in self.routes:
            return errno.ESRCH
        self.routes.remove(route)
        self._send("no route", None)
        return 0

    def _above(self, index: int) -> list[int]:
        return [link.ifindex for link in self.links.values() if link.base == index]

    def _drop_routes(self, index: int) -> None:
        """There is no notification."""
        self.routes = {route for route in self.routes if parts_of(route)[1] != index}

    def _send(self, kind: str, entry: LinkEntry | AddressEntry | None) -> None:
        for observer in (self.notify, *self.observers):
            observer(kind, entry)
