"""Everything that a node announces: its virtual addresses and its local routes. Pure.

With FULLNAT, real servers send their answers to a *local address* of the node. The *local routes* attract
these answers.

The local routes are announced while the node may open or forward a FULLNAT connection: from before the first
virtual address is announced until the last one is withdrawn. They also stay in two more cases:

- The node is only drained, because it still forwards packets.
- Health checks need the routes for their answers, as `network_probe` explains.

A `Route` is a network, or an address for a host route; `route_of` gives a network that form. VISIBLE are the
states in which an address is exported, also with a lower preference.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import collapse_addresses, ip_network
from typing import Any

from keepalive_py.announcer.policy import VISIBLE, VipState
from keepalive_py.announcer.routing.client import Route, route_of
from keepalive_py.announcer.vips import Vip
from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config
from keepalive_py.health.eligibility import Tristate
from keepalive_py.net import Address
from keepalive_py.plan.desired import local_addresses, slots
from keepalive_py.plan.table import ServiceKey


@dataclass(frozen=True, slots=True)
class LocalRoutes:
    """The prefixes that attract the real servers' answers.

    - `own` cover this node's local addresses.
    - `ranges` cover the local addresses of all nodes. Every node announces them, so that the answers for a
      dead node reach another one.
    - `users` are the virtual addresses of the FULLNAT services. None stands for a service by firewall mark
      whose address is unknown.

    For example, a node with the local addresses 10.1.0.4 to 10.1.0.7 and `local_range 10.1.0.0/24` has
    10.1.0.4/30 in `own` and 10.1.0.0/24 in `ranges`.
    """

    own: tuple[Network, ...] = ()
    ranges: tuple[Network, ...] = ()
    users: frozenset[Address | None] = frozenset()

    @property
    def all(self) -> tuple[Network, ...]:
        return self.own + self.ranges

    def covering(self, prefix: Network, exported: Collection[Route]) -> list[Route]:
        """Return the exported routes that together cover one of our prefixes, or none if a part is uncovered.

        An operator's own file for the routing daemon may have other routes than a rendered file, such as one
        for each address.
        """
        if route_of(prefix) in exported:
            return [route_of(prefix)]
        is_own = prefix in self.own
        networks: list[Any] = []
        for network in map(ip_network, exported):
            if not network.overlaps(prefix) or network.prefixlen == 0:  # a default route has another purpose
                continue
            if is_own and any(_contains(network, local_range) for local_range in self.ranges):
                # All nodes announce the range, so only a longer prefix brings the answers to this node.
                continue
            networks.append(network)
        if any(_contains(merged, prefix) for merged in collapse_addresses(networks)):
            return [route_of(network) for network in networks]
        return []


@dataclass(frozen=True, slots=True)
class Announcement:
    """What the node announces at one moment."""

    vips: Mapping[Address, VipState] = field(default_factory=dict)
    local: LocalRoutes = field(default_factory=LocalRoutes)
    has_local_routes: bool = False  # whether the `local` routes are announced

    def missing_ranges(self, exported: Collection[Route]) -> list[Network]:
        """Return the ranges that the node announces, and that these routes do not cover."""
        ranges = self.local.ranges if self.has_local_routes else ()
        return [prefix for prefix in ranges if not self.local.covering(prefix, exported)]

    def exports(self, exported: Iterable[Route] = ()) -> dict[Route, bool]:
        """Return for each route whether the routing daemon should export it.

        `exported` are the routes that it does export. Any of them that lies in a range and is not needed gets
        False, because it is a local route of an earlier configuration.
        """
        wanted: dict[Route, bool] = {address: state in VISIBLE for address, state in self.vips.items()}
        exported = set(exported)
        for prefix in self.local.all:
            covering = self.local.covering(prefix, exported) if self.has_local_routes else []
            wanted |= dict.fromkeys(covering or [route_of(prefix)], self.has_local_routes)
        # The routing daemon's file may have the local routes of a family before the first service of that
        # family needs them. While the local routes are announced, such routes are not counted as wrong.
        used = {prefix.version for prefix in self.local.own}
        ranges = [
            prefix for prefix in self.local.ranges if prefix.version in used or not self.has_local_routes
        ]
        for route in exported - wanted.keys():
            if any(_contains(prefix, ip_network(route)) for prefix in ranges):
                wanted[route] = False
        return wanted


def local_routes_of(config: Config, vips: Mapping[Address, Vip]) -> LocalRoutes:
    """Return the local routes of a configuration. There are none without a `local_range` in session
    replication."""
    block = session_replication_of(config.extensions)
    if block is None or not block.local_ranges:
        return LocalRoutes()
    addresses: set[Address] = set()
    users: set[Address | None] = set()
    address_of: dict[ServiceKey, Address] = {}  # for the services by firewall mark
    for address, vip in vips.items():
        for target in vip.targets:  # the services of this address
            address_of[target.key] = address
    for vs in config.virtual_servers:
        used = local_addresses(vs, config)
        if used:
            addresses.update(used)
            keys = (slot.service.key for slot in slots(vs, config))
            users.update(key.endpoint.address if key.endpoint else address_of.get(key) for key in keys)
    return LocalRoutes(_collapsed(addresses, block.local_ranges), block.local_ranges, frozenset(users))


def expected_local_routes(config: Config) -> LocalRoutes:
    """Return the local routes for the routing daemon's file, which must have them before a service does.

    So in a family in which no service has local addresses yet, as on a new node, the routes are made from
    all those addresses of the local address groups that lie in a `local_range`. In any other family the
    unused groups are left out, because they may be those of the other nodes that share the file.
    """
    local = local_routes_of(config, vips={})  # `vips` affect only `users`, and no prefix
    used_versions = {prefix.version for prefix in local.own}
    unused_ranges = [prefix for prefix in local.ranges if prefix.version not in used_versions]
    addresses = set[Address]().union(*groups_within(config, unused_ranges).values())
    own = sorted((*local.own, *_collapsed(addresses, unused_ranges)), key=lambda prefix: prefix.version)
    return LocalRoutes(tuple(own), local.ranges, local.users)


def groups_within(config: Config, ranges: Collection[Network]) -> dict[str, set[Address]]:
    """Return the addresses that the local address groups have in these ranges, by the name of the group."""
    groups: dict[str, set[Address]] = {}
    for name, group in config.local_address_groups.items():
        for span in group.addresses:
            for address in span.addresses():
                if any(address in prefix for prefix in ranges):
                    groups.setdefault(name, set()).add(address)
    return groups


def _contains(outer: Network, inner: Network) -> bool:
    return outer.overlaps(inner) and outer.prefixlen <= inner.prefixlen


def _collapsed(addresses: Collection[Address], ranges: Iterable[Network]) -> tuple[Network, ...]:
    """Return the fewest networks for the addresses, in the families of `ranges`."""
    networks: list[Network] = []
    for version in sorted({prefix.version for prefix in ranges}):
        hosts: list[Any] = [ip_network(address) for address in addresses if address.version == version]
        networks += collapse_addresses(hosts)
    return tuple(networks)


def decide(
    vips: Mapping[Address, VipState],
    fitness: Mapping[Address, Tristate],
    blocked: Collection[Address],
    local: LocalRoutes,
    *,
    had_local_routes: bool,
) -> Announcement:
    """Return the announcement: the states of the `vips`, and whether the local routes go with them.

    The local routes are announced if the node can serve any virtual address that uses them:

    - One of the `vips` counts if it is announced, or if its `fitness` is YES. The fitness says whether the
      node could serve the address if it were not drained.
    - Any other address gets its traffic without the announcer. It counts unless it is in `blocked`, the
      addresses for which this host cannot forward.

    If no address counts but a fitness is still unknown, the routes stay as they were (`had_local_routes`).
    """

    def can_serve(address: Address | None) -> Tristate:
        if address is None or address not in vips:
            return Tristate.NO if address in blocked else Tristate.YES
        if vips[address] in VISIBLE:
            return Tristate.YES
        return fitness.get(address, Tristate.UNKNOWN)

    results = set(map(can_serve, local.users))
    stays_until_known = had_local_routes and Tristate.UNKNOWN in results
    return Announcement(vips, local, has_local_routes=stays_until_known or Tristate.YES in results)
