"""Send routes to routing daemons that do not read addresses from interfaces (ExaBGP, GoBGP).

The routes are the host addresses on the announcer's interfaces, whichever program added them, and the *local
routes* (to FULLNAT's local addresses) while their interface is up. The feed is a process of its own,
`keepalive-ctl announcer feed`. It only reads the kernel, so it keeps the routes while keepalive-py restarts.
"""

from __future__ import annotations

import abc
import asyncio
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import ClassVar, Final

from keepalive_py.announcer.routing.client import Route, RoutingDaemonError, route_of
from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.config.blocks.bgp_attributes import RouteAttributes
from keepalive_py.config.blocks.session_replication import LOCAL_INTERFACE
from keepalive_py.errors import KernelError
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.net import Address
from keepalive_py.system.log import LogOnce

RETRY_INTERVAL: Final = 0.1  # seconds after the addresses could not be read

# A `Route` is an address, which stands for its host route, or a `Network`. Only local routes are networks.
Routes = Mapping[Route, bool]  # whether the address is draining


@dataclass(frozen=True, slots=True)
class RouteSource:
    """The interfaces, prefixes and attributes from which a feed makes its routes."""

    interface: str
    drain_interface: str
    prefixes: tuple[Network, ...]
    prepend: tuple[int, ...] = ()  # is prepended to the AS path of draining addresses
    # By address. The key None has the attributes that all addresses share.
    attributes: Mapping[Address | None, RouteAttributes] = field(default_factory=dict)
    local: tuple[Network, ...] = ()  # the local routes, which have no attribute but the origin
    origin: str | None = None  # None: the routing daemon chooses it
    prepend_to: tuple[Address, ...] = ()  # if there are any, only these peers get the longer path

    def owns(self, route: Route) -> bool:
        """Return whether the feed withdraws this route when it is not wanted."""
        if not isinstance(route, Network) and any(route in prefix for prefix in self.prefixes):
            return True
        network = ip_network(route)
        return any(local.overlaps(network) and local.prefixlen <= network.prefixlen for local in self.local)

    def attributes_of(self, address: Route, *, is_draining: bool) -> RouteAttributes:
        if isinstance(address, Network) or ip_network(address) in self.local:
            return RouteAttributes()
        common = self.attributes.get(None, RouteAttributes())
        merged = common.merged(self.attributes.get(address, RouteAttributes()))
        # `draining` adds the community GRACEFUL_SHUTDOWN, and lowers a configured local preference to 0.
        return merged.draining() if is_draining else merged

    def routes(self, kernel: Rtnetlink) -> Routes:
        """Read the addresses. Raise KernelError, OSError."""
        links = kernel.links()
        names = {link.ifindex: name for name, link in links.items()}
        draining = {self.interface: False, self.drain_interface: True}
        has_local_routes = LOCAL_INTERFACE in links and links[LOCAL_INTERFACE].up
        routes = dict.fromkeys(map(route_of, self.local if has_local_routes else ()), False)
        for entry in kernel.addresses():
            name = names.get(entry.ifindex, "")
            is_host = entry.length == entry.address.max_prefixlen
            if is_host and name in draining and any(entry.address in prefix for prefix in self.prefixes):
                routes[entry.address] = draining[name]
        return routes


class RouteFeed(abc.ABC):
    """Tells a routing daemon what to announce. `location` is where to reach it, as in `routing_daemon`.

    `is_child` is true if the routing daemon starts the feed, reads its output, and ends it by closing its
    input.
    """

    is_child: ClassVar[bool] = False

    def __init__(self, source: RouteSource, location: str = "") -> None:
        self.source = source
        self.location = location

    @abc.abstractmethod
    async def send(self, routes: Routes) -> None:
        """Announce these routes and withdraw all others of ours. Raise RoutingDaemonError."""

    def on_input(self, data: bytes) -> bool:
        """Take what the routing daemon writes to its child. Return whether `send` has more to do now."""
        return False


def prefix_of(route: Route) -> str:
    return str(ip_network(route))


async def run_feed(feed: RouteFeed, changed: asyncio.Event, interval: float) -> None:
    """Send the routes after every change and every `interval` seconds. Raise OSError."""
    kernel = Rtnetlink()
    problems = LogOnce()
    while True:
        changed.clear()
        try:
            await feed.send(await kernel.run(feed.source.routes, kernel))  # `run` calls it in a thread
            problems.forget_all()
        except RoutingDaemonError as error:
            if problems.is_new("routing daemon", str(error)):
                print(error, file=sys.stderr, flush=True)
        # A change of addresses during a netlink dump interrupts it. The routes stay as they are until a dump
        # is complete.
        except KernelError as error:
            if problems.is_new("kernel", str(error)):
                print(f"{error}; retrying", file=sys.stderr, flush=True)
            await asyncio.sleep(RETRY_INTERVAL)
            continue
        try:
            await asyncio.wait_for(changed.wait(), interval)
        except TimeoutError:
            continue
