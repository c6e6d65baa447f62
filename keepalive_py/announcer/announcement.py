"""All that a node announces: its virtual addresses, and the routes that bring it the real servers' answers.
Pure.

The local routes are announced while the node may open or forward a connection of FULLNAT. They come before
the first virtual address and go with the last. A drain alone keeps them, because the node still forwards.
So do health checks whose answers need them, as `network_probe` explains.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from ipaddress import collapse_addresses, ip_network
from typing import Any

from keepalive_py.announcer.policy import VISIBLE, VipState
from keepalive_py.announcer.routing.client import Route, route_of
from keepalive_py.announcer.vips import Vip
from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config
from keepalive_py.dataclasses import dataclass, field
from keepalive_py.health.eligibility import Tristate
from keepalive_py.net import Address
from keepalive_py.plan.desired import local_addresses, slots


@dataclass(frozen=True, slots=True)
class LocalRoutes:
    """`own` are this node's local addresses, and `ranges` those of all nodes, which take the answers to a
    dead one. `users` are the addresses of the services of FULLNAT; None is one that is not known."""

    own: tuple[Network, ...] = ()
    ranges: tuple[Network, ...] = ()
    users: frozenset[Address | None] = frozenset()

    @property
    def all(self) -> tuple[Network, ...]:
        return self.own + self.ranges

    def covering(self, prefix: Network, exported: Collection[Route]) -> list[Route]:
        """Return the routes that together bring the answers to one of `all`, or none if a part is left. A
        file of the operator may have other routes than a rendered one, such as one for each address."""
        if route_of(prefix) in exported:
            return [route_of(prefix)]
        networks: list[Any] = [each for each in map(ip_network, exported) if each.overlaps(prefix)]
        networks = [each for each in networks if each.prefixlen]  # a default route has another purpose
        if prefix in self.own:  # all nodes announce the range, so only a longer prefix wins
            networks = [each for each in networks if not any(_contains(each, one) for one in self.ranges)]
        if any(_contains(each, prefix) for each in collapse_addresses(networks)):
            return [route_of(each) for each in networks]
        return []


@dataclass(frozen=True, slots=True)
class Announcement:
    """`takes_answers`: whether the `local` routes are announced."""

    vips: Mapping[Address, VipState] = field(default_factory=dict)
    local: LocalRoutes = field(default_factory=LocalRoutes)
    takes_answers: bool = False

    def missing_ranges(self, exported: Collection[Route]) -> list[Network]:
        """Return the ranges that the node announces, and that these routes do not cover."""
        ranges = self.local.ranges if self.takes_answers else ()
        return [each for each in ranges if not self.local.covering(each, exported)]

    def exports(self, exported: Iterable[Route] = ()) -> dict[Route, bool]:
        """Return for each route whether the routing daemon should export it. That includes those of
        `exported` that were local routes of an earlier configuration."""
        wanted: dict[Route, bool] = {address: state in VISIBLE for address, state in self.vips.items()}
        exported = set(exported)
        for prefix in self.local.all:
            in_its_place = self.local.covering(prefix, exported) if self.takes_answers else []
            wanted |= dict.fromkeys(in_its_place or [route_of(prefix)], self.takes_answers)
        # A file may have the routes of a family before its first service needs them.
        used = {each.version for each in self.local.own}
        ranges = [each for each in self.local.ranges if each.version in used or not self.takes_answers]
        for route in exported - wanted.keys():
            if any(_contains(each, ip_network(route)) for each in ranges):
                wanted[route] = False
        return wanted


def local_routes_of(config: Config, vips: Mapping[Address, Vip]) -> LocalRoutes:
    """Return none without a `local_range` of session replication."""
    block = session_replication_of(config.extensions)
    if block is None or not block.local_ranges:
        return LocalRoutes()
    addresses: set[Address] = set()
    users: set[Address | None] = set()
    named = {target.key: address for address, vip in vips.items() for target in vip.targets}
    for vs in config.virtual_servers:
        if used := local_addresses(vs, config):
            addresses.update(used)
            keys = (slot.service.key for slot in slots(vs, config))
            users.update(key.endpoint.address if key.endpoint else named.get(key) for key in keys)
    return LocalRoutes(_collapsed(addresses, block.local_ranges), block.local_ranges, frozenset(users))


def expected_local_routes(config: Config) -> LocalRoutes:
    """Return those for the file of the routing daemon, which is written once. While no service has local
    addresses, as on a new node, all that its groups have in a `local_range` count."""
    local = local_routes_of(config, {})
    if local.own or not local.ranges:
        return local
    spans = (span for group in config.local_address_groups.values() for span in group.addresses)
    declared = (address for span in spans for address in span.addresses())
    in_range = {address for address in declared if any(address in each for each in local.ranges)}
    return LocalRoutes(_collapsed(in_range, local.ranges), local.ranges)


def _contains(outer: Network, inner: Network) -> bool:
    return outer.overlaps(inner) and outer.prefixlen <= inner.prefixlen


def _collapsed(addresses: Collection[Address], ranges: Iterable[Network]) -> tuple[Network, ...]:
    """Return the fewest networks for the addresses, in the families of `ranges`."""
    networks: list[Network] = []
    for version in sorted({each.version for each in ranges}):
        hosts: list[Any] = [ip_network(address) for address in addresses if address.version == version]
        networks += collapse_addresses(hosts)
    return tuple(networks)


def decide(
    vips: Mapping[Address, VipState],
    fitness: Mapping[Address, Tristate],
    blocked: Collection[Address],
    local: LocalRoutes,
    *,
    took_answers: bool,
) -> Announcement:
    """`fitness`: whether the node could serve each of the `vips`, if it were not drained. Other addresses get
    here in some other way, and count unless they are `blocked`. What is not known changes nothing."""

    def can_serve(address: Address | None) -> Tristate:
        if address is None or address not in vips:
            return Tristate.NO if address in blocked else Tristate.YES
        return Tristate.YES if vips[address] in VISIBLE else fitness.get(address, Tristate.UNKNOWN)

    answers = set(map(can_serve, local.users))
    is_kept = took_answers and Tristate.UNKNOWN in answers
    return Announcement(vips, local, is_kept or Tristate.YES in answers)
