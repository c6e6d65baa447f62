"""The BGP attributes of an announced address, and their syntax in the configuration and in the feed. Pure.

The *feed* is the command `keepalive-ctl announcer feed`, which passes the addresses to a routing daemon.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind
from keepalive_py.config.schema.value_types import first_argument

__all__ = [
    "MAX_NUMBER",
    "ORIGINS",
    "CommunityKind",
    "RouteAttributes",
    "parse_community",
    "parse_large_community",
]

MAX_NUMBER: Final = 2**32 - 1
# In the order of their codes. A peer prefers the lowest (RFC 4271).
ORIGINS: Final = ("igp", "egp", "incomplete")
GRACEFUL_SHUTDOWN: Final = (65535, 0)  # RFC 8326
WELL_KNOWN: Final = {"no-export": (65535, 65281), "no-export-subconfed": (65535, 65283)}  # RFC 1997

Community = tuple[int, ...]


def parse_community(text: str) -> Community:
    """Parse `AS:N` or a well-known name such as `no-export`. Raises ValueError."""
    return WELL_KNOWN.get(text) or _numbers(text, count=2, limit=65535)


def parse_large_community(text: str) -> Community:
    """Parse `AS:N:N` (RFC 8092). Raises ValueError."""
    return _numbers(text, count=3, limit=MAX_NUMBER)


def _numbers(text: str, count: int, limit: int) -> Community:
    parts = text.split(":")
    if len(parts) != count or not all(
        part.isascii() and part.isdecimal() and int(part) <= limit for part in parts
    ):
        raise ValueError(f"{count} numbers up to {limit}, with colons between them")
    return tuple(map(int, parts))


def format_community(community: Community) -> str:
    return ":".join(map(str, community))


@dataclass(frozen=True, slots=True)
class CommunityKind(Kind):
    name: str = "AS:N | no-export"
    is_large: bool = False

    def parse(self, line: LogicalLine) -> Community:
        text = first_argument(line, self.name)
        if line.text(2):  # a second argument
            raise BadValue(f"`{line.keyword}` takes one community", expected="a line for each")
        try:
            return parse_large_community(text) if self.is_large else parse_community(text)
        except ValueError as error:
            raise BadValue(f"`{text}` is not a community", expected=str(error), code="bad-range") from None

    def write(self, value: Community) -> str:
        return format_community(value)


@dataclass(frozen=True, slots=True)
class RouteAttributes:
    """The attributes of a route. With None, the routing daemon chooses. Communities are sorted, so that equal
    attributes compare equal."""

    communities: tuple[Community, ...] = ()
    large_communities: tuple[Community, ...] = ()
    local_preference: int | None = None
    med: int | None = None

    def merged(self, own: RouteAttributes) -> RouteAttributes:
        """Return these attributes combined with `own`, those of one address. Communities add up, and the
        numbers of `own` take precedence."""
        return RouteAttributes(
            tuple(sorted({*self.communities, *own.communities})),
            tuple(sorted({*self.large_communities, *own.large_communities})),
            self.local_preference if own.local_preference is None else own.local_preference,
            self.med if own.med is None else own.med,
        )

    def draining(self) -> RouteAttributes:
        """Return the attributes for an address that is being drained.

        They have the community GRACEFUL_SHUTDOWN. A configured local preference becomes 0, because a high one
        would keep the traffic on this node."""
        lowered = replace(self, local_preference=None if self.local_preference is None else 0)
        return lowered.merged(RouteAttributes((GRACEFUL_SHUTDOWN,)))
