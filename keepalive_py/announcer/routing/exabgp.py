"""ExaBGP 4 and 5, read over its named pipes as exabgpcli(1) does.

ExaBGP does not read addresses from interfaces: it announces what its child, the feed, prints. `show adj-rib
out` lists that for each neighbour, and no route that it has learned.

A command is written to NAME.in; the reply is read from NAME.out, up to a line `done` (exabgp.api.ack, on by
default).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TextIO

from keepalive_py.announcer.routing.client import (
    READ_SIZE,
    REPLY_TIMEOUT,
    Exports,
    Route,
    RoutingDaemonClient,
    RoutingDaemonError,
    RoutingDaemonTimeout,
    Session,
    address_or_none,
    parse_in_thread,
    parse_route,
    read_until,
)
from keepalive_py.announcer.routing.feed import (
    RouteFeed,
    Routes,
    RouteSource,
    prefix_of,
)
from keepalive_py.config.blocks.bgp_attributes import format_community
from keepalive_py.system import disk
from keepalive_py.system.atomic_write import open_fifo
from keepalive_py.text import encode_text

DIRECTORY: Final = "/run/exabgp"
PIPE: Final = "exabgp"
MAX_PIPE_BYTES: Final = 1 << 20  # fs.pipe-max-size, pipe(7)
SUCCESS: Final = "done"
END: Final = re.compile(rb"^(done|error|shutdown)\n", re.MULTILINE)

SUMMARY: Final = re.compile(r"^\s*(?P<peer>[0-9A-Fa-f:.]+)\s+(?P<asn>\d+)\s+(?P<rest>.*)$")
# ExaBGP 5 leaves out the first word.
ROUTE: Final = re.compile(
    r"^\s*(?:neighbor )?(?P<peer>[0-9A-Fa-f:.]+)(?: .*?)? (?P<prefix>[0-9A-Fa-f:.]+/\d+) "
)
COMPARE_INTERVAL: Final = 30.0  # seconds between two looks of the feed at what ExaBGP announces


class Client(RoutingDaemonClient):
    """The client of ExaBGP. `location` is the name of the pipes (exabgp.api.pipename), with their directory
    unless it is the default."""

    def __init__(self, location: str = "") -> None:
        self.pipes = str(Path(DIRECTORY, location or PIPE))
        self._lock = asyncio.Lock()  # all replies come through one pipe

    async def sessions(self) -> list[Session]:
        return await parse_in_thread("ExaBGP", parse_sessions, await self.query("show neighbor summary"))

    async def exported(self, sessions: Sequence[Session]) -> Exports:
        """Return the routes of each session. Each maps to None, which means an unknown preference."""
        reply = await self.query("show adj-rib out") if sessions else ""
        routes = await parse_in_thread("ExaBGP", parse_routes, reply)
        return {session.name: dict.fromkeys(routes.get(session.name, ())) for session in sessions}

    async def query(self, command: str) -> str:
        """Return the reply to a command. Raise RoutingDaemonError."""
        try:
            async with self._lock:
                return await asyncio.wait_for(_query(self.pipes, command), REPLY_TIMEOUT)
        except TimeoutError:
            raise RoutingDaemonTimeout(
                f"ExaBGP at {self.pipes}: no answer within {REPLY_TIMEOUT:g} s"
            ) from None
        except BlockingIOError:  # unanswered queries have filled its pipe
            raise RoutingDaemonTimeout(f"ExaBGP at {self.pipes}: it reads no commands") from None
        except OSError as error:
            reason = "not running" if error.errno == errno.ENXIO else str(error.strerror)
        except (EOFError, ValueError) as error:
            reason = str(error)
        raise RoutingDaemonError(f"ExaBGP at {self.pipes}: {reason}")


async def _query(pipes: str, command: str) -> str:
    # The pipe of replies is opened for writing too. Otherwise a read would report the end of the file
    # whenever ExaBGP closes its end.
    replies = f"{pipes}.out"
    reader = asyncio.StreamReader()
    with await disk.run(replies, lambda: os.fdopen(open_fifo(replies, os.O_RDWR), "rb", buffering=0)) as file:
        _discard_old_replies(file.fileno())
        await disk.run(f"{pipes}.in", lambda: _write_line(f"{pipes}.in", encode_text(f"{command}\n")))
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), file
        )
        try:
            return await _read_reply(reader)
        finally:
            transport.close()


def _discard_old_replies(descriptor: int) -> None:
    """Drop unread replies to earlier commands: at most one full pipe, since a writer may never stop."""
    with contextlib.suppress(BlockingIOError):
        for _ in range(MAX_PIPE_BYTES // READ_SIZE):
            os.read(descriptor, READ_SIZE)


def _write_line(path: str, line: bytes) -> None:
    """Raise OSError: ENXIO if no program reads the pipe."""
    descriptor = open_fifo(path, os.O_WRONLY)
    try:
        os.write(descriptor, line)
    finally:
        os.close(descriptor)


async def _read_reply(reader: asyncio.StreamReader) -> str:
    """Raise EOFError, and ValueError if the command failed."""
    reply = (await read_until(END, reader)).decode(errors="replace")
    lines, _, result = reply.removesuffix("\n").rpartition("\n")
    if result != SUCCESS:
        raise ValueError(f"the reply is `{result}`")
    return f"{lines}\n"


def parse_sessions(text: str) -> list[Session]:
    sessions = []
    for line in text.splitlines():
        match = SUMMARY.match(line)
        if not match:
            continue
        neighbour = address_or_none(match["peer"])
        if neighbour is not None:
            is_up = "established" in match["rest"].lower()
            state = "established" if is_up else "down"
            families = frozenset((neighbour.version,))  # the IP versions whose routes the session carries
            sessions.append(Session(match["peer"], neighbour, is_up, state, families))
    return sessions


def parse_routes(text: str) -> dict[str, set[Route]]:
    routes: dict[str, set[Route]] = {}
    for line in text.splitlines():
        match = ROUTE.search(f"{line} ")  # the pattern needs a space after the prefix
        address = parse_route(match["prefix"]) if match else None
        if match and address is not None:
            routes.setdefault(match["peer"], set()).add(address)
    return routes


class Feed(RouteFeed):
    """Prints lines of the text API for ExaBGP, which runs the feed as its child.

    ExaBGP keeps the routes of an earlier feed that has ended. So `send` periodically asks for ExaBGP's
    routes, `on_input` reads the answer, and the next `send` withdraws those that are not wanted.

    `source` has the feed's settings: the attributes of routes, and the ranges that the feed `owns`. Routes
    outside these ranges are left alone.
    """

    is_child = True

    def __init__(self, source: RouteSource, location: str = "", output: TextIO | None = None) -> None:
        super().__init__(source, location)
        self._output = output or sys.stdout
        # The announced routes, each with whether it is draining. The value is None for a route of an earlier
        # feed. None differs from both True and False, so `send` announces such a route again if it is wanted.
        self._announced: dict[Route, bool | None] = {}
        self._compare_at = 0.0
        self._partial_line = b""

    async def send(self, routes: Routes) -> None:
        for address in self._announced.keys() - routes.keys():
            print(f"withdraw route {prefix_of(address)} next-hop self", file=self._output)
        for address, is_draining in routes.items():
            is_up_to_date = self._announced.get(address) is is_draining
            if not is_up_to_date:
                self._announce(address, is_draining)
        if time.monotonic() >= self._compare_at:
            self._compare_at = time.monotonic() + COMPARE_INTERVAL
            print("show adj-rib out", file=self._output)
        self._output.flush()
        self._announced = dict(routes)

    def on_input(self, data: bytes) -> bool:
        """Take a piece of ExaBGP's reply. Return whether it lists routes that an earlier feed has left."""
        lines, _, self._partial_line = (self._partial_line + data).rpartition(b"\n")
        listed: set[Route] = set()
        for routes in parse_routes(lines.decode(errors="replace")).values():
            listed |= routes
        unknown = [
            address for address in listed if address not in self._announced and self.source.owns(address)
        ]
        self._announced.update(dict.fromkeys(unknown))
        return bool(unknown)

    def _announce(self, address: Route, is_draining: bool) -> None:
        line = f"announce route {prefix_of(address)} next-hop self{self._attributes(address, is_draining)}"
        prepend = self.source.prepend if is_draining else ()
        if not prepend:
            print(line, file=self._output)
            return
        # Unlike other routing daemons, ExaBGP does not add the node's own AS to a given path. So the path
        # gets `prepend[0]`, which is that AS, once more.
        longer = f"{line} as-path [ {' '.join(map(str, (prepend[0], *prepend)))} ]"
        # If `prepend_to` names peers, only they get the longer path. Otherwise all do.
        print(line if self.source.prepend_to else longer, file=self._output)
        for peer in self.source.prepend_to:
            print(f"neighbor {peer} {longer}", file=self._output)

    def _attributes(self, address: Route, is_draining: bool) -> str:
        attributes = self.source.attributes_of(address, is_draining=is_draining)
        text = f" origin {self.source.origin}" if self.source.origin else ""
        for name, values in (
            ("community", attributes.communities),
            ("large-community", attributes.large_communities),
        ):
            if values:
                text += f" {name} [{' '.join(map(format_community, values))}]"
        for name, number in (("local-preference", attributes.local_preference), ("med", attributes.med)):
            if number is not None:
                text += f" {name} {number}"
        return text
