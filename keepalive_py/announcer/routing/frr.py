"""FRR, read over the vty sockets of its daemons in JSON. The group frrvty may do that.

The protocol is that of vtysh(1): a command and a NUL byte are sent, the reply ends with three NUL bytes and a
status. Sessions and routes are read in view mode, which cannot change anything. The configuration of bgpd and
the peers of bfdd are shown in enable mode only.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from keepalive_py.announcer.routing.client import (
    MAX_REPLY_BYTES,
    REPLY_TIMEOUT,
    Exports,
    Route,
    RouterSettings,
    RoutingDaemonClient,
    RoutingDaemonError,
    Session,
    address_or_none,
    last_line,
    parse_in_thread,
    parse_route,
)
from keepalive_py.system.unix_sockets import connect_unix
from keepalive_py.text import encode_text

DIRECTORY: Final = "/var/run/frr"
END: Final = b"\0\0\0"
SUCCESS, WARNING = 0, 1  # status; bgpd warns if a neighbour was removed since it was listed
FAMILIES: Final = {"ipv4Unicast": 4, "ipv6Unicast": 6}
CONNECTED: Final = re.compile(r"^ +redistribute connected(?:.* route-map (\S+))?", re.MULTILINE)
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
        tables = [(session.name, family) for session in sessions for family in sorted(session.families)]
        replies = await self.query(
            "bgpd",
            *(
                f"show bgp ipv{family} unicast neighbors {name} advertised-routes json"
                for name, family in tables
            ),
        )
        return await parse_in_thread("FRR", parse_exports, [name for name, _ in tables], replies)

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
    used = set(CONNECTED.findall(text))
    lowering = set(_maps_with_rule(route_maps.decode(errors="replace"), drain_interface))
    return RouterSettings(bool(used) and used <= lowering and not by_network, own)


def _maps_with_rule(listing: str, interface: str) -> Iterator[str]:
    """Yield the names of the route maps that set an attribute for the routes of an interface."""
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
    states: dict[str, str] = {}
    for title, version in FAMILIES.items():
        for name, peer in (_section(summary, title).get("peers") or {}).items():
            families.setdefault(name, set()).add(version)
            states[name] = str(peer.get("state", ""))
    return [
        Session(
            name,
            address_or_none(name),
            states[name] == "Established",
            states[name],
            frozenset(versions),
            bfd.get(name, ""),
        )
        for name, versions in families.items()
    ]


def parse_bfd(reply: Any) -> dict[str, str]:
    peers = reply if isinstance(reply, list) else []
    return {str(peer.get("peer")): str(peer.get("status", "")) for peer in peers if isinstance(peer, dict)}


def parse_exports(names: Sequence[str], replies: Sequence[Any]) -> Exports:
    """Combine the replies of a session, of which there is one for each address family."""
    exports: dict[str, frozenset[Route]] = {}
    for name, reply in zip(names, replies, strict=True):
        exports[name] = exports.get(name, frozenset()) | parse_routes(reply)
    return exports


def parse_routes(reply: Any) -> set[Route]:
    addresses = {parse_route(prefix) for prefix in _section(reply, "advertisedRoutes")}
    return {address for address in addresses if address is not None}


def _section(reply: Any, title: str) -> dict[str, Any]:
    section = reply.get(title) if isinstance(reply, dict) else None
    return section if isinstance(section, dict) else {}
