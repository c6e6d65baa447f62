"""Judge the node's default routes: whether one is missing, and whether it is the learned one. Pure.

A route is *learned* if a routing daemon has put it into the kernel. All nodes learn theirs from the same
routers, so all lose it when a router restarts its sessions. If they gave way for that, connections would move
or fail for `hold_down` instead of a moment, which clients bridge by repeating their packets. So a
learned route that was present may be missing for MAX_GAP. The price is that a node which alone loses its
route fails its clients that much longer.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.model import Config
from keepalive_py.diagnosis.blockers import NO_ROUTE
from keepalive_py.kernel.route_entries import MAIN_TABLE, RouteEntry
from keepalive_py.net import Family
from keepalive_py.problem import Problem, Severity

MAX_GAP: Final = 3.0  # s
BIRD_METRIC: Final = 32  # BIRD's default for its routes in the kernel
# The numbers with which routing daemons mark their routes. FRR has one for each protocol: zebra in old
# versions, Babel, BGP, IS-IS, OSPF, RIP and EIGRP.
PROTOCOLS: Final = {"bird": frozenset({12}), "frr": frozenset({11, 42, 186, 187, 188, 189, 192})}
LEARNED: Final = PROTOCOLS["bird"] | PROTOCOLS["frr"]
PROTOCOL_NAMES: Final = {2: "kernel", 3: "boot", 4: "static", 9: "ra", 11: "zebra", 12: "bird", 16: "dhcp"}
FRR_STATIC: Final = 196
SESSIONS_REMEDY: Final = (
    "check that the BGP sessions are established (keepalive-ctl announcer status), and that the switches "
    "have a default route and send it"
)

Routes = Mapping[Family, RouteEntry | None]  # the default route that is in use; None if there is none


class DefaultRoutes:
    """Follows the default routes from one reading to the next."""

    def __init__(self) -> None:
        self._learned: set[Family] = set()  # the families whose last route was a learned one
        self._missing_since: dict[Family, float] = {}

    def update(self, config: Config, routes: Routes, now: float) -> frozenset[Family]:
        """Take a reading, and return the families that count as being without a default route."""
        self._learned &= routes.keys()
        for family, route in routes.items():
            if route is None:
                continue
            if route.protocol in LEARNED or should_learn(config, family):
                self._learned.add(family)
            else:
                self._learned.discard(family)
        self._missing_since = {
            family: self._missing_since.get(family, now) for family, route in routes.items() if route is None
        }
        return frozenset(
            family
            for family, since in self._missing_since.items()
            if family not in self._learned or now - since >= MAX_GAP
        )

    def missing_problem(self, config: Config, family: Family) -> Problem:
        remedy = SESSIONS_REMEDY if family in self._learned else missing_route_remedy(config, family)
        return Problem(
            "no_route_to_client", NO_ROUTE, f"IPv{_version(family)}", "", remedy, Severity.CRITICAL
        )


def should_learn(config: Config, family: Family) -> bool:
    """Return whether `learn_default_route` applies to a family, which needs a session of that family."""
    block = _announcer_of(config)
    if block is None or not block.learns_default_route:
        return False
    return not block.peers or any(peer.address.version == _version(family) for peer in block.peers)


def is_required(config: Config, family: Family) -> bool:
    """Return whether some addresses of a family give way while it has no default route."""
    if config.global_defs.require_default_route:
        return True
    block = _announcer_of(config)
    if block is None or block.announces_without_default_route or not should_learn(config, family):
        return False
    versions = {prefix.version for prefix in block.prefixes} | {vip.address.version for vip in block.vips}
    return _version(family) in versions


def missing_route_remedy(config: Config, family: Family) -> str:
    """Return how the node gets a default route. A static one would hide the route that it should learn."""
    if should_learn(config, family):
        return SESSIONS_REMEDY
    command = f"ip -{_version(family)} route add default via GATEWAY"
    if _announcer_of(config) is None:
        return command
    # The operator's own file for the routing daemon learns routes without the keyword.
    return f"if this node learns its default route, {SESSIONS_REMEDY}; only if it does not: {command}"


def unlearned_route_problems(config: Config, routes: Routes) -> Iterator[Problem]:
    """Yield a problem for each default route that is in use in place of the one that the node should learn.

    FRR leaves its own route out of the kernel while another is there. So the kernel does not show whether a
    learned route is ready, and the remedy has the operator look before the deletion.
    """
    block = _announcer_of(config)
    daemon = block.routing_daemon.kind if block is not None and block.routing_daemon is not None else ""
    for family, route in routes.items():
        if route is None or route.prefix_length or not should_learn(config, family):
            continue
        if route.protocol in PROTOCOLS.get(daemon, LEARNED):
            continue
        what = "the default route in use is not the learned one, so replies do not avoid a silent uplink"
        is_fallback = daemon == "bird" and route.metric > BIRD_METRIC and route.table == MAIN_TABLE
        remedy = SESSIONS_REMEDY if is_fallback else _deletion_remedy(daemon, family, route)
        yield Problem("default_route_not_learned", what, f"IPv{_version(family)}", _selector(route), remedy)


def _deletion_remedy(daemon: str, family: Family, route: RouteEntry) -> str:
    prefix, ip = ("::/0", "ipv6") if family is Family.INET6 else ("0.0.0.0/0", "ip")
    views = {"bird": f"`birdc show route {prefix}`", "frr": f"`vtysh -c 'show {ip} route {prefix}'`"}
    condition = f"if {views.get(daemon, 'the routing daemon')} shows a route from a switch"
    if route.protocol == FRR_STATIC and daemon != "bird":
        return f"{condition}, remove the line `{ip} route {prefix}` from the configuration of FRR"
    command = f"ip -{_version(family)} route del default {_selector(route)}"
    return f"{condition}, remove the other route from the host's network configuration, and run: {command}"


def _selector(route: RouteEntry) -> str:
    """Return the words that select this route, and no other default route, in a command `ip route`."""
    table = "" if route.table == MAIN_TABLE else f" table {route.table}"
    return f"proto {PROTOCOL_NAMES.get(route.protocol, route.protocol)} metric {route.metric}{table}"


def _announcer_of(config: Config) -> BgpAnnouncer | None:
    blocks = config.extensions.get("bgp_announcer", ())
    return next((block for block in blocks if isinstance(block, BgpAnnouncer)), None)


def _version(family: Family) -> int:
    return 6 if family is Family.INET6 else 4
