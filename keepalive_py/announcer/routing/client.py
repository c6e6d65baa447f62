"""The interface to a routing daemon, and what its implementations share.

The routing daemon, such as BIRD or FRR, announces the addresses that the announcer puts on certain
interfaces. The *drain interface* has those that are to be announced with a lower preference.
"""

from __future__ import annotations

import abc
import asyncio
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Any, ClassVar, Final, TypeVar

from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Address
from keepalive_py.system import subprocesses

REPLY_TIMEOUT: Final = 3.0  # seconds
MAX_REPLY_BYTES: Final = 1 << 24
MAX_LINE_BYTES: Final = 1 << 16
READ_SIZE: Final = 1 << 16  # bytes
GRACEFUL_SHUTDOWN: Final = (65535, 0)  # RFC 8326
DEFAULT_LOCAL_PREFERENCE: Final = 100
MAX_ERROR_LENGTH: Final = 200  # characters of a routing daemon's own error message

T = TypeVar("T")
Route = Address | Network  # an address stands for its host route
Communities = frozenset[tuple[int, ...] | str]  # numbers, or the routing daemon's own words


class RoutingDaemonError(KeepaliveError):
    """The routing daemon does not answer, or its answer cannot be parsed."""


class RoutingDaemonTimeout(RoutingDaemonError):
    """The routing daemon runs, but has not answered in time. Its sessions may well work."""


@dataclass(frozen=True, slots=True)
class Session:
    """A BGP session. `name` and `state` are the routing daemon's own words."""

    name: str
    neighbour: Address | None
    established: bool
    state: str = ""
    families: frozenset[int] = frozenset((4, 6))  # the IP versions whose routes it carries
    bfd: str = ""  # the state of BFD, if that is used
    interface: str = ""  # set if the neighbour is known by its link, as with BGP unnumbered
    internal_as: int | None = None  # the node's AS, if the neighbour is in it too

    @property
    def peer(self) -> str:
        """The neighbour as people know it."""
        return str(self.neighbour or self.interface or self.name)


@dataclass(frozen=True, slots=True)
class Preference:
    """The attributes of an exported route by which a switch ranks it. `communities` are those of all kinds,
    as far as the routing daemon shows them. `origin` is 0 for IGP, 1 for EGP and 2 for incomplete."""

    as_path: tuple[int, ...] = ()
    local_preference: int = DEFAULT_LOCAL_PREFERENCE
    med: int = 0
    communities: Communities = frozenset()
    origin: int = 0


# The routes by the name of the session. The preference is None if the routing daemon does not show it.
Exports = Mapping[str, Mapping[Route, Preference | None]]


@dataclass(frozen=True, slots=True)
class RouterSettings:
    """What the announcer needs to know of a routing daemon's configuration.

    `lowers_preference` says whether the daemon is configured to give the routes of the drain interface a
    lower preference. `own_addresses` are its router ID and the source addresses of its sessions.
    """

    lowers_preference: bool
    own_addresses: frozenset[Address] = frozenset()


class RoutingDaemonClient(abc.ABC):
    """Reads the state of a routing daemon and never changes it. All methods raise RoutingDaemonError.

    A subclass sets `delete_before_add` if an address that moves to another interface must be removed from the
    old interface first. FRR 8.4 otherwise keeps the route attributes of the old interface. Its peers see no
    gap in either order.
    """

    delete_before_add: ClassVar[bool] = False

    @abc.abstractmethod
    def __init__(self, location: str = "") -> None:
        """Take the word after the name in `routing_daemon`; without it the default location is used."""

    @abc.abstractmethod
    async def sessions(self) -> list[Session]:
        """Return all BGP sessions."""

    @abc.abstractmethod
    async def exported(self, sessions: Sequence[Session]) -> Exports:
        """Return the routes that the node originates and sends over these sessions, which are established.
        A route that it has learned by BGP and passes on is no announcement of this node."""

    async def settings(self, drain_interface: str) -> RouterSettings:
        """Return the routing daemon's settings.

        This default is for a daemon that gets its routes from `keepalive-ctl announcer feed`. That helper
        process lowers their preference itself.
        """
        return RouterSettings(lowers_preference=True)


async def parse_in_thread(source: str, parse: Callable[..., T], *replies: Any) -> T:
    """Parse replies in a thread, since they may have 100,000 lines. Raise RoutingDaemonError if their format
    is unknown."""
    try:
        return await asyncio.to_thread(parse, *replies)
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        raise RoutingDaemonError(f"{source}: cannot parse the reply: {type(error).__name__}") from None


async def read_until(end: re.Pattern[bytes], reader: asyncio.StreamReader) -> bytes:
    """Read up to the first match of `end`, which must be a whole line. Raise EOFError, or ValueError if the
    reply is too long.

    Reads blocks instead of lines, since a million lines would be a million objects."""
    reply = bytearray()
    line_start = 0
    while (match := end.search(reply, line_start)) is None:
        line_start = max(line_start, reply.rfind(b"\n", line_start) + 1)
        if len(reply) - line_start > MAX_LINE_BYTES or len(reply) > MAX_REPLY_BYTES:
            raise ValueError("the reply is too long")
        block = await reader.read(READ_SIZE)
        if not block:
            raise EOFError("connection closed")
        reply += block
    return bytes(reply[: match.end()])


async def run(argv: Sequence[str]) -> str:
    """Run a command and return its output. Raise RoutingDaemonError if it fails or takes too long."""
    try:
        result = await subprocesses.run(argv, REPLY_TIMEOUT)
    except TimeoutError:  # a subclass of OSError
        raise RoutingDaemonTimeout(f"{argv[0]} does not answer within {REPLY_TIMEOUT:g} s") from None
    except OSError as error:
        raise RoutingDaemonError(f"{argv[0]}: {error.strerror}") from None
    if result.status:
        raise RoutingDaemonError(f"{argv[0]}: {last_line(result.err or result.out)}")
    return result.out.decode(errors="replace")


async def run_json(argv: Sequence[str]) -> Any:
    """Run a command that prints JSON; no output gives None. Raise RoutingDaemonError."""
    return await parse_in_thread(argv[0], json.loads, await run(argv) or "null")


def last_line(text: bytes) -> str:
    lines = text.decode(errors="replace").strip().splitlines()
    return lines[-1][:MAX_ERROR_LENGTH] if lines else "failed without a message"


def route_of(network: Network) -> Route:
    """Return a host network as its address, and any other network as it is."""
    return network.network_address if network.prefixlen == network.max_prefixlen else network


@lru_cache(maxsize=8192)  # each poll lists the same routes
def parse_route(text: str) -> Route | None:
    try:
        return route_of(ip_network(text))
    except ValueError:
        return None


def numbers_in(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"[0-9]+", text)))


def address_or_none(text: object) -> Address | None:
    try:
        return ip_address(str(text))
    except ValueError:
        return None
