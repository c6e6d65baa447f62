"""BIRD 2, read over its control socket in restricted mode, which cannot change anything.

A reply consists of lines with a four-digit code, followed by `-` (more lines follow) or a blank (last line).
A line that begins with a blank has the code of the line before. Codes from 8000 are errors. See the BIRD
User's Guide, "Remote control".
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from keepalive_py.announcer.bird_names import symbol
from keepalive_py.announcer.routing.client import (
    DEFAULT_LOCAL_PREFERENCE,
    REPLY_TIMEOUT,
    Exports,
    Preference,
    Route,
    RouterSettings,
    RoutingDaemonClient,
    RoutingDaemonError,
    RoutingDaemonTimeout,
    Session,
    address_or_none,
    numbers_in,
    parse_in_thread,
    parse_route,
    read_until,
)
from keepalive_py.net import Address
from keepalive_py.system.unix_sockets import connect_unix
from keepalive_py.text import encode_text

SOCKET: Final = "/run/bird/bird.ctl"
END: Final = re.compile(rb"^[0-9]{4} .*\n", re.MULTILINE)
# Codes of reply lines.
PROTOCOL: Final = 1002
ROUTE: Final = 1007
RESTRICTED: Final = 16
FIRST_ERROR: Final = 8000
# In our template of bird.conf, the routes of draining addresses come from this protocol, and are made less
# preferred. BIRD does not show its filters, so `settings` looks for this name and ignores `drain_interface`.
DRAIN_PROTOCOL: Final = "vips_drain"
OWN_ADDRESS: Final = re.compile(r"\s*(?:Router ID is|Source address:)\s+([^\s%]+)")
OWN_EXPORTS: Final = "show route where source != RTS_BGP all export"
ATTRIBUTE: Final = re.compile(r"\s+(?:BGP\.|bgp_)(?:as_)?(\w+):(.*)")  # BIRD 2 or 3
COMMUNITY_ATTRIBUTES: Final = ("community", "large_community", "ext_community")
ORIGINS: Final = {"IGP": 0, "EGP": 1, "Incomplete": 2}

Line = tuple[int, str]  # code and text


class Client(RoutingDaemonClient):
    """The client of BIRD. `location` is the control socket."""

    def __init__(self, location: str = "") -> None:
        self.socket = location or SOCKET

    async def sessions(self) -> list[Session]:
        protocols, bfd = await self.query("show protocols all", "show bfd sessions")
        return await parse_in_thread("BIRD", lambda: list(parse_sessions(protocols, dict(parse_bfd(bfd)))))

    async def exported(self, sessions: Sequence[Session]) -> Exports:
        replies = await self.query(*(f"{OWN_EXPORTS} {symbol(session.name)}" for session in sessions))
        return await parse_in_thread("BIRD", parse_exports, sessions, replies)

    async def settings(self, drain_interface: str) -> RouterSettings:
        status, protocols = await self.query("show status", "show protocols all")
        return await parse_in_thread("BIRD", parse_settings, status + protocols)

    async def query(self, *commands: str) -> list[list[Line]]:
        """Return the reply to each command. Raise RoutingDaemonError."""
        if not commands:
            return []
        try:
            return await asyncio.wait_for(self._query(commands), REPLY_TIMEOUT)
        except TimeoutError:
            raise RoutingDaemonTimeout(
                f"BIRD at {self.socket}: no answer within {REPLY_TIMEOUT:g} s"
            ) from None
        except BlockingIOError:  # unanswered queries have filled its backlog
            raise RoutingDaemonTimeout(f"BIRD at {self.socket}: it accepts no connections") from None
        except (OSError, EOFError, ValueError) as error:
            reason = str(getattr(error, "strerror", None) or error)
        raise RoutingDaemonError(f"BIRD at {self.socket}: {reason}")

    async def _query(self, commands: Sequence[str]) -> list[list[Line]]:
        reader, writer = await connect_unix(self.socket)
        try:
            await _read_reply(reader)  # the greeting
            replies = []
            for command in ("restrict", *commands):
                writer.write(encode_text(command) + b"\n")
                replies.append(await _read_reply(reader))
            last_code, _ = replies[0][-1]
            if last_code != RESTRICTED:
                raise ValueError("restricted mode is not supported")
            return replies[1:]
        finally:
            writer.close()


async def _read_reply(reader: asyncio.StreamReader) -> list[Line]:
    """Read one reply of BIRD, up to the line whose code is followed by a blank."""
    return await parse_in_thread("BIRD", parse_lines, await read_until(END, reader))


def parse_lines(reply: bytes) -> list[Line]:
    lines: list[Line] = []
    code = 0
    for text in reply.decode(errors="replace").removesuffix("\n").split("\n"):
        if text[:4].isdigit() and text[4:5] in ("-", " "):
            code = int(text[:4])
            lines.append((code, text[5:]))
        else:
            lines.append((code, text[1:]))
    return lines


def parse_settings(lines: Sequence[Line]) -> RouterSettings:
    """Parse `show status` and `show protocols all`."""
    has_drain_protocol = False
    addresses = set()
    for code, text in lines:
        words = text.split()
        if code == PROTOCOL and words[:1] == [DRAIN_PROTOCOL]:
            has_drain_protocol = "up" in words
        elif match := OWN_ADDRESS.match(text):
            addresses.add(address_or_none(match[1]))
    return RouterSettings(has_drain_protocol, frozenset(filter(None, addresses)))


def parse_sessions(lines: Sequence[Line], bfd: dict[Address, str]) -> Iterator[Session]:
    """Yield the BGP sessions in `show protocols all`. `bfd` has the state of BFD by neighbour."""
    name = ""
    fields: dict[str, str] = {}
    families: set[int] = set()
    for code, text in [*lines, (PROTOCOL, "")]:  # the added line ends the last protocol
        if code == PROTOCOL:
            if name:
                yield _session(name, fields, families, bfd)
            words = text.split()
            name = words[0] if words[1:2] == ["BGP"] else ""
            fields = {}
            families = set()
        elif text.strip().startswith("Channel ipv"):
            families.add(int(text.strip()[len("Channel ipv")]))
        elif ":" in text:
            key, _, value = text.partition(":")
            fields.setdefault(key.strip(), value.strip())


def _session(name: str, fields: dict[str, str], families: set[int], bfd: dict[Address, str]) -> Session:
    address, _, interface = fields.get("Neighbor address", "").partition("%")
    neighbour = address_or_none(address)
    local_as = fields.get("Local AS", "")
    internal_as = int(local_as) if local_as and local_as == fields.get("Neighbor AS") else None
    state = fields.get("BGP state", "")
    bfd_state = bfd.get(neighbour, "") if neighbour is not None else ""
    is_up = state == "Established"
    return Session(name, neighbour, is_up, state, frozenset(families), bfd_state, interface, internal_as)


def parse_bfd(lines: Sequence[Line]) -> Iterator[tuple[Address, str]]:
    """Yield address and state of each line of `show bfd sessions`."""
    for _, text in lines:
        words = text.split()
        address = address_or_none(words[0].split("%")[0]) if len(words) > 2 else None
        if address is not None:
            yield address, words[2]


def parse_exports(sessions: Sequence[Session], replies: Sequence[Sequence[Line]]) -> Exports:
    """Return the routes of each session. A session that has ended since it was listed gets an error from
    BIRD, and is left out."""
    return {
        session.name: parse_routes(reply)
        for session, reply in zip(sessions, replies, strict=True)
        if not any(code >= FIRST_ERROR for code, _ in reply)
    }


def parse_routes(lines: Sequence[Line]) -> dict[Route, Preference]:
    """Parse `show route all`. A long list of communities continues in lines that begin with `(`."""
    routes: dict[Route, dict[str, str]] = {}
    attributes: dict[str, str] = {}
    name = ""
    for code, text in lines:
        words = text.split()
        if code == ROUTE and words and "/" in words[0]:
            attributes = {}
            name = ""
            route = parse_route(words[0])
            if route is not None:
                routes[route] = attributes
        elif match := ATTRIBUTE.match(text):
            name = match[1]
            attributes[name] = match[2]
        elif name and text.lstrip().startswith("("):
            attributes[name] += text
    return {route: _preference(values) for route, values in routes.items()}


def _preference(attributes: Mapping[str, str]) -> Preference:
    communities = "".join(attributes.get(name, "") for name in COMMUNITY_ATTRIBUTES)
    return Preference(
        numbers_in(attributes.get("path", "")),
        int(attributes.get("local_pref", DEFAULT_LOCAL_PREFERENCE)),
        int(attributes.get("med", 0)),
        frozenset(map(numbers_in, re.findall(r"\(.*?\)", communities))),
        ORIGINS.get(attributes.get("origin", "").strip(), 0),
    )
