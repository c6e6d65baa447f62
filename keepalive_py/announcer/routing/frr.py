"""FRR, read over the vty sockets of its daemons in JSON. The group frrvty may do that.

The protocol is that of vtysh(1): a command and a NUL byte are sent, the reply ends with three NUL bytes and a
status. Sessions and routes are read in view mode, which cannot change anything. The configuration of bgpd and
the peers of bfdd are shown in enable mode only.

The announcer's `RoutingMonitor` polls the `Client` for the BGP sessions, and for the routes that each session
exports. A `Preference` has the attributes by which a peer ranks a route, such as AS path and communities.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final, NamedTuple

from keepalive_py.announcer.routing.client import (
    DEFAULT_LOCAL_PREFERENCE,
    GRACEFUL_SHUTDOWN,
    MAX_REPLY_BYTES,
    REPLY_TIMEOUT,
    Communities,
    Exports,
    Preference,
    Route,
    RouterSettings,
    RoutingDaemonClient,
    RoutingDaemonError,
    RoutingDaemonTimeout,
    Session,
    address_or_none,
    last_line,
    numbers_in,
    parse_in_thread,
    parse_route,
)
from keepalive_py.system.unix_sockets import connect_unix
from keepalive_py.text import encode_text

DIRECTORY: Final = "/var/run/frr"
END: Final = b"\0\0\0"
# The status of a reply.
SUCCESS: Final = 0
WARNING: Final = 1  # bgpd warns if a neighbour was removed since it was listed
FAMILIES: Final = {"ipv4Unicast": 4, "ipv6Unicast": 6}
ORIGIN_CODES: Final = {"i": 0, "e": 1, "?": 2}
ORIGIN_NAMES: Final = {"IGP": 0, "EGP": 1, "incomplete": 2}
COMMUNITY_FIELDS: Final = ("community", "largeCommunity", "extendedCommunity")
BATCH_SIZE: Final = 500  # commands that share one timeout
# Lines of `show running-config`. The group is the route map ("" without one), or else an address.
CONNECTED: Final = re.compile(r"^ +redistribute connected(?:.* route-map (\S+))?", re.MULTILINE)
HOST_NETWORK: Final = re.compile(r"^ +network ([0-9.]+(?=/32)|\S+(?=/128))", re.MULTILINE)
OWN_ADDRESS: Final = re.compile(r"^ +(?:bgp router-id|neighbor \S+ update-source) (\S+)", re.MULTILINE)


# For each route: its communities if the node originates it, or None if it was learned from a peer.
Lookups = dict[Route, Communities | None]


class CachedLookups(NamedTuple):
    table_version: object  # FRR's `bgpTableVersion`
    lookups: Lookups


class Client(RoutingDaemonClient):
    """The client of FRR. `location` is a pathspace (`vtysh -N`), or the directory of the sockets if it has a
    slash."""

    # An address that moves must leave its old interface first, or FRR 8.4 keeps the old route attributes.
    delete_before_add = True

    def __init__(self, location: str = "") -> None:
        self.directory = Path(location) if "/" in location else Path(DIRECTORY, location)
        self._lookup_cache: dict[int, CachedLookups] = {}  # by IP version

    async def sessions(self) -> list[Session]:
        (summary,) = await self.query("bgpd", "show bgp summary json")
        return await parse_in_thread("FRR", parse_sessions, summary, await self.bfd())

    async def bfd(self) -> dict[str, str]:
        """Return the state of BFD by peer, or nothing if bfdd does not answer."""
        try:
            _, peers = await self.query("bfdd", "enable", "show bfd peers json")
            return await parse_in_thread("FRR", parse_bfd, peers)
        # bfdd may have ended and left its socket behind. bgpd works without it, so this is no error.
        except RoutingDaemonError:
            return {}

    async def exported(self, sessions: Sequence[Session]) -> Exports:
        exports: dict[str, dict[Route, Preference]] = {session.name: {} for session in sessions}
        for family in FAMILIES.values():
            names = [session.name for session in sessions if family in session.families]
            for name, routes in zip(names, await self._own_exports(family, names), strict=True):
                exports[name] |= routes
        return exports

    async def _own_exports(self, family: int, names: Sequence[str]) -> list[dict[Route, Preference]]:
        """Return, for each of these sessions, the exported routes that the node originates.

        FRR's list of advertised routes also has those that it passes on, and shows neither their source nor
        their communities. So each route is looked up in FRR's table, which has both.
        """
        show = f"show bgp ipv{family} unicast"
        replies = await self.query(
            "bgpd", *(f"{show} neighbors {name} advertised-routes json" for name in names)
        )
        advertised = await parse_in_thread("FRR", lambda: list(map(parse_routes, replies)))
        known = await self._valid_lookups(family, replies)
        unknown = list(set[Route]().union(*advertised) - known.keys())
        for start in range(0, len(unknown), BATCH_SIZE):
            known.update(await self._look_up(show, unknown[start : start + BATCH_SIZE]))
        return [_own_routes(routes, known) for routes in advertised]

    async def _valid_lookups(self, family: int, replies: Sequence[Any]) -> Lookups:
        """Return the cached lookups of a family that are still valid. The caller adds new ones in place.

        `replies` are those to `advertised-routes json`. If they show that FRR's table has changed, the
        cache keeps only the learned routes. The communities of the node's own routes may have changed too.
        """
        version = replies[0].get("bgpTableVersion") if replies and isinstance(replies[0], dict) else None
        cached_version, lookups = self._lookup_cache.get(family, CachedLookups(None, {}))
        if version is None or version != cached_version:
            # The learned routes may be too many to look up again. FRR gives a weight to each route that the
            # node originates, so a learned route that still has the weight 0 is still learned.
            weightless = await parse_in_thread(
                "FRR", lambda: set[Route]().union(*map(parse_weightless, replies))
            )
            lookups = {route: None for route in weightless & lookups.keys() if lookups[route] is None}
        self._lookup_cache[family] = CachedLookups(version, lookups)
        return lookups

    async def _look_up(self, show: str, routes: Sequence[Route]) -> Lookups:
        """Ask for each route alone, since the table around it may be large."""
        replies = await self.query("bgpd", *(f"{show} {ip_network(route)} json" for route in routes))
        answers = await parse_in_thread("FRR", lambda: list(map(parse_own_communities, replies)))
        return dict(zip(routes, answers, strict=True))

    async def settings(self, drain_interface: str) -> RouterSettings:
        _, config, route_maps = await self._ask("bgpd", ("enable", "show running-config", "show route-map"))
        return await parse_in_thread("FRR", parse_settings, config, route_maps, drain_interface)

    async def query(self, daemon: str, *commands: str) -> list[Any]:
        """Return the reply to each command, None if it is empty. Raise RoutingDaemonError."""
        replies = await self._ask(daemon, commands)
        return await parse_in_thread(f"FRR at {self.directory / daemon}.vty", parse_json, replies)

    async def _ask(self, daemon: str, commands: Sequence[str]) -> list[bytes]:
        if not commands:
            return []
        socket = self.directory / f"{daemon}.vty"
        try:
            return await asyncio.wait_for(_query(socket, commands), REPLY_TIMEOUT)
        except TimeoutError:
            raise RoutingDaemonTimeout(f"FRR at {socket}: no answer within {REPLY_TIMEOUT:g} s") from None
        except BlockingIOError:  # unanswered queries have filled its backlog
            raise RoutingDaemonTimeout(f"FRR at {socket}: it accepts no connections") from None
        except PermissionError:
            reason = "permission denied, join the group frrvty"
        except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            reason = str(getattr(error, "strerror", None) or error)
        raise RoutingDaemonError(f"FRR at {socket}: {reason}")


async def _query(socket: Path, commands: Sequence[str]) -> list[bytes]:
    reader, writer = await connect_unix(str(socket), limit=MAX_REPLY_BYTES)
    try:
        replies = []
        for command in commands:
            writer.write(encode_text(command) + b"\0")
            replies.append(await _read_reply(reader))
        return replies
    finally:
        writer.close()


async def _read_reply(reader: asyncio.StreamReader) -> bytes:
    """Raise EOFError, and ValueError if the command failed."""
    text = (await reader.readuntil(END))[: -len(END)]
    status = (await reader.readexactly(1))[0]
    if status not in (SUCCESS, WARNING):
        raise ValueError(last_line(text))
    return text


def parse_json(replies: Sequence[bytes]) -> list[Any]:
    return [json.loads(reply or b"null") for reply in replies]


def parse_settings(config: bytes, route_maps: bytes, drain_interface: str) -> RouterSettings:
    """Parse `show running-config` and `show route-map`.

    FRR lowers the preference of draining addresses if both of these hold:

    - Every `redistribute connected` has a route map that sets an attribute for the drain interface.
    - No `network` statement announces a host route other than the router's own addresses. Such a route wins
      against the redistributed one, and does not match the route map's rule for the interface.

    Only a configured router ID counts as an own address. Without one, FRR takes any address of `lo`, and
    keeps that ID while a session is established.
    """
    text = config.decode(errors="replace")
    own_addresses = frozenset(filter(None, map(address_or_none, OWN_ADDRESS.findall(text))))
    network_statements = set(map(address_or_none, HOST_NETWORK.findall(text))) - own_addresses
    redistributing_maps = set(CONNECTED.findall(text))
    lowering_maps = set(_maps_with_rule(route_maps.decode(errors="replace"), drain_interface))
    all_maps_lower = bool(redistributing_maps) and redistributing_maps <= lowering_maps
    lowers_preference = all_maps_lower and not network_statements
    return RouterSettings(lowers_preference, own_addresses)


def _maps_with_rule(listing: str, interface: str) -> Iterator[str]:
    """Yield the names of the route maps that set an attribute for the routes of an interface.

    `listing` is the output of `show route-map`. This one yields OUT for the interface kadrain:

        route-map: OUT Invoked: 0
         permit, sequence 5 Invoked 0
          Match clauses:
            interface kadrain
          Set clauses:
            community graceful-shutdown
          Call clause:
    """
    for route_map in listing.split("route-map: ")[1:]:
        head, *entries = re.split(r"\n (?=(?:permit|deny), sequence)", route_map)
        for entry in entries:
            matches, _, rest = entry.partition("Set clauses:")
            sets = rest.partition("Call clause:")[0].strip()
            is_for_interface = f"interface {interface}" in map(str.strip, matches.splitlines())
            if entry.startswith("permit") and is_for_interface and sets:
                yield head.split()[0]


def parse_sessions(summary: Any, bfd: dict[str, str]) -> list[Session]:
    """Parse `show bgp summary json`. A neighbour in several address families is one session."""
    families: dict[str, set[int]] = {}
    peers: dict[str, dict[str, Any]] = {}
    for title, version in FAMILIES.items():
        for name, peer in (_section(summary, title).get("peers") or {}).items():
            families.setdefault(name, set()).add(version)
            peers[name] = peer
    return [_session(name, peer, families[name], bfd.get(name, "")) for name, peer in peers.items()]


def _session(name: str, peer: dict[str, Any], families: Collection[int], bfd: str) -> Session:
    """Return the session with a neighbour. FRR names it by its address, or if unnumbered by its interface."""
    state = str(peer.get("state", ""))
    neighbour = address_or_none(name)
    return Session(
        name,
        neighbour,
        state == "Established",
        state,
        frozenset(families),
        bfd,
        interface=name if neighbour is None else "",
        internal_as=peer.get("localAs") if peer.get("localAs") == peer.get("remoteAs") else None,
    )


def parse_bfd(reply: Any) -> dict[str, str]:
    """Return the states by the peer's address, and by the interface for unnumbered sessions."""
    states = {}
    if not isinstance(reply, list):
        return {}
    for peer in reply:
        for key in ("peer", "interface"):
            if isinstance(peer, dict) and key in peer:
                states[str(peer[key])] = str(peer.get("status", ""))
    return states


def parse_routes(reply: Any) -> dict[Route, Preference]:
    """Parse `advertised-routes json`.

    Leave out the routes that have clearly come from another AS, because they may be too many to look up. A
    route of the node has a weight, or no other AS in its path.
    """
    routes = {}
    for prefix, entry in _section(reply, "advertisedRoutes").items():
        as_path = numbers_in(entry.get("path", ""))
        is_foreign = entry.get("weight") == 0 and any(number != reply.get("localAS") for number in as_path)
        if is_foreign:
            continue
        route = parse_route(prefix)
        if route is not None:
            local_preference = int(entry.get("locPrf", DEFAULT_LOCAL_PREFERENCE))
            # FRR 10 has only the name, and old versions have only the code.
            origin = ORIGIN_NAMES.get(entry.get("origin"), ORIGIN_CODES.get(entry.get("bgpOriginCode"), 0))
            routes[route] = Preference(as_path, local_preference, int(entry.get("metric", 0)), origin=origin)
    return routes


def parse_weightless(reply: Any) -> set[Route]:
    """Return the routes of `advertised-routes json` that have the weight 0."""
    entries = _section(reply, "advertisedRoutes").items()
    routes = (parse_route(prefix) for prefix, entry in entries if entry.get("weight") == 0)
    return {route for route in routes if route is not None}


def parse_own_communities(reply: Any) -> Communities | None:
    """Parse `show bgp ... PREFIX json`. Return the route's communities, or None if it was learned from a
    peer.

    The route is the node's own if its best path, which is the one that FRR advertises, has no peer. That is
    the only reliable sign: a route map can change the weight, the AS path and the next hop, but not the peer.
    """
    for path in (reply or {}).get("paths", ()):
        peer = address_or_none(_section(path, "peer").get("peerId"))
        if _section(path, "bestpath").get("overall") and (peer is None or peer.is_unspecified):
            text = " ".join(_section(path, field).get("string", "") for field in COMMUNITY_FIELDS)
            words = text.split()
            return frozenset(GRACEFUL_SHUTDOWN if word == "graceful-shutdown" else word for word in words)
    return None


def _own_routes(advertised: dict[Route, Preference], known: Lookups) -> dict[Route, Preference]:
    """Return the advertised routes that the node originates, with their communities from `known`."""
    routes = {}
    for route, preference in advertised.items():
        communities = known[route]
        if communities is not None:
            routes[route] = replace(preference, communities=communities)
    return routes


def _section(reply: Any, title: str) -> dict[str, Any]:
    section = reply.get(title) if isinstance(reply, dict) else None
    return section if isinstance(section, dict) else {}
