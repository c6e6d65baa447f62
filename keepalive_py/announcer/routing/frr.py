"""FRR, read over the vty sockets of its daemons in JSON. The group frrvty may do that.

The protocol is that of vtysh(1): a command and a NUL byte are sent, the reply ends with three NUL bytes and a
status. Sessions and routes are read in view mode, which cannot change anything. The configuration of bgpd and
the peers of bfdd are shown in enable mode only.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from ipaddress import collapse_addresses, ip_network
from pathlib import Path
from typing import Any, Final

from keepalive_py.announcer.routing.client import (
    DEFAULT_LOCAL_PREFERENCE,
    GRACEFUL_SHUTDOWN,
    MAX_REPLY_BYTES,
    REPLY_TIMEOUT,
    Exports,
    Preference,
    Route,
    RouterSettings,
    RoutingDaemonClient,
    RoutingDaemonError,
    Session,
    address_or_none,
    last_line,
    numbers_in,
    parse_in_thread,
    parse_route,
)
from keepalive_py.dataclasses import replace
from keepalive_py.system.unix_sockets import connect_unix
from keepalive_py.text import encode_text

DIRECTORY: Final = "/var/run/frr"
END: Final = b"\0\0\0"
SUCCESS, WARNING = 0, 1  # status; bgpd warns if a neighbour was removed since it was listed
FAMILIES: Final = {"ipv4Unicast": 4, "ipv6Unicast": 6}
BLOCK_LENGTH: Final = {4: 16, 6: 32}  # of the parts of the table that one command reads
HOST_NETWORK: Final = re.compile(r"^ +network ([0-9.]+(?=/32)|\S+(?=/128))", re.MULTILINE)
OWN_ADDRESS: Final = re.compile(r"^ +(?:bgp router-id|neighbor \S+ update-source) (\S+)", re.MULTILINE)


class Client(RoutingDaemonClient):
    """`location` is a pathspace (`vtysh -N`), or the directory of the sockets if it has a slash."""

    delete_before_add = True

    def __init__(self, location: str = "") -> None:
        self.directory = Path(location) if "/" in location else Path(DIRECTORY, location)

    async def sessions(self) -> list[Session]:
        (summary,) = await self.query("bgpd", "show bgp summary json")
        return await parse_in_thread("FRR", parse_sessions, summary, await self.bfd())

    async def bfd(self) -> dict[str, str]:
        """Return the state of BFD by peer, or nothing if bfdd does not answer."""
        try:
            _, peers = await self.query("bfdd", "enable", "show bfd peers json")
            return await parse_in_thread("FRR", parse_bfd, peers)
        except RoutingDaemonError:  # its socket stays when it ends, and bgpd goes on without it
            return {}

    async def exported(self, sessions: Sequence[Session]) -> Exports:
        exports: dict[str, dict[Route, Preference]] = {session.name: {} for session in sessions}
        for family in FAMILIES.values():
            names = [session.name for session in sessions if family in session.families]
            for name, routes in zip(names, await self._own_exports(family, names), strict=True):
                exports[name] |= routes
        return exports

    async def _own_exports(self, family: int, names: Sequence[str]) -> list[dict[Route, Preference]]:
        """The list of advertised routes has those that FRR passes on too, and shows neither their source nor
        their communities. Both are in its table."""
        show = f"show bgp ipv{family} unicast"
        replies = await self.query(
            "bgpd", *(f"{show} neighbors {name} advertised-routes json" for name in names)
        )
        advertised = await parse_in_thread("FRR", lambda: list(map(parse_routes, replies)))
        if not any(advertised):
            return advertised
        blocks = await parse_in_thread("FRR", covering_blocks, advertised)
        try:
            tables = await self.query("bgpd", *(f"{show} {block} longer-prefixes json" for block in blocks))
        except RoutingDaemonError:  # old versions have JSON only for the whole table, which may be large
            tables = await self.query("bgpd", f"{show} json")
        shutting_down = await self.query("bgpd", f"{show} community graceful-shutdown json")
        return await parse_in_thread("FRR", own_routes, advertised, tables, shutting_down)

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
            reason = f"no answer within {REPLY_TIMEOUT:g} s"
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
    """Parse `show running-config` and `show route-map`. A router ID that FRR has chosen itself does not
    count: it takes any address of `lo`, and keeps it while a session is established."""
    text = config.decode(errors="replace")
    own = frozenset(filter(None, map(address_or_none, OWN_ADDRESS.findall(text))))
    # A route by `network` wins against the redistributed one, and passes no route map with its interface.
    by_network = set(map(address_or_none, HOST_NETWORK.findall(text))) - own
    map_lines = map(str.strip, route_maps.decode(errors="replace").splitlines())
    return RouterSettings(f"interface {drain_interface}" in map_lines and not by_network, own)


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
    """An unnumbered session has the name of its interface."""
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
    for peer in reply if isinstance(reply, list) else ():
        for key in ("peer", "interface"):
            if isinstance(peer, dict) and key in peer:
                states[str(peer[key])] = str(peer.get("status", ""))
    return states


def parse_routes(reply: Any) -> dict[Route, Preference]:
    """Parse `advertised-routes json`."""
    routes = {}
    for prefix, entry in _section(reply, "advertisedRoutes").items():
        if (route := parse_route(prefix)) is not None:
            local_preference = entry.get("locPrf", DEFAULT_LOCAL_PREFERENCE)
            as_path = numbers_in(entry.get("path", ""))
            routes[route] = Preference(as_path, int(local_preference), int(entry.get("metric", 0)))
    return routes


def covering_blocks(advertised: Iterable[Iterable[Route]]) -> list[str]:
    """Return a few networks that have all these routes of one family."""
    blocks: set[Any] = set()
    for route in set[Route]().union(*advertised):
        network = ip_network(route)
        blocks.add(network.supernet(new_prefix=min(network.prefixlen, BLOCK_LENGTH[network.version])))
    return list(map(str, collapse_addresses(blocks)))


def own_routes(
    advertised: Iterable[Mapping[Route, Preference]], tables: Iterable[Any], shutting_down: Iterable[Any]
) -> list[dict[Route, Preference]]:
    """Keep those that are the node's own in `tables`, and mark those that `shutting_down` lists too."""
    own = _originated(tables)
    marked = _originated(shutting_down)
    result = []
    for routes in advertised:
        kept = {route: preference for route, preference in routes.items() if route in own}
        for route in marked.intersection(kept):
            kept[route] = replace(kept[route], communities=frozenset([GRACEFUL_SHUTDOWN]))
        result.append(kept)
    return result


def _originated(tables: Iterable[Any]) -> set[Route]:
    """Return the routes whose best path, which FRR advertises, came from no peer. A route map can change the
    weight, the AS path and the next hop of a route, but not that."""
    routes = set()
    for table in tables:
        for prefix, paths in _section(table, "routes").items():
            route = parse_route(prefix)
            if route is not None and any(path.get("bestpath") and not _is_learned(path) for path in paths):
                routes.add(route)
    return routes


def _is_learned(path: dict[str, Any]) -> bool:
    peer = address_or_none(path.get("peerId"))
    return peer is not None and not peer.is_unspecified


def _section(reply: Any, title: str) -> dict[str, Any]:
    section = reply.get(title) if isinstance(reply, dict) else None
    return section if isinstance(section, dict) else {}
