"""Keywords for a node that several teams share. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, keyword
from keepalive_py.config.schema.value_types import Integer, Word
from keepalive_py.net import Protocol

# A name has at least one letter, and no blanks, colons or brackets. So it cannot be mistaken for an address
# or a firewall mark.
NAME: Final = re.compile(r"(?=.*[A-Za-z])[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
NAME_RULE: Final = "up to 63 letters, digits and . _ -, with at least one letter, such as shop-https"
MAX_LIMIT: Final = 10_000_000
LIMITS: Final = ("max_connections", "max_connection_rate")


@dataclass(frozen=True, slots=True)
class ServiceName(Word):
    """Reads the name of a virtual server."""

    alone: bool = True  # a second word makes the line invalid
    name: str = "name"

    def parse(self, line: LogicalLine) -> str:
        text = Word.parse(self, line)
        if not NAME.fullmatch(text):
            raise BadValue(f"`{text}` is not a name for a service", expected=NAME_RULE)
        return text


@dataclass(frozen=True, kw_only=True)
class TeamKeywords:
    """The keywords that name a virtual server and limit its connections, which protects other teams."""

    __slots__ = ()

    name: str | None = keyword(
        "name",
        ServiceName(),
        default=None,
        since="ours",
        doc="Name of the service in lists, events and metrics. Commands and API tokens can select the "
        "service by this name. Several services may share a name.",
    )
    max_connections: int = keyword(
        "max_connections",
        Integer(0, MAX_LIMIT),
        default=0,
        since="ours",
        doc="Maximum number of open connections on this node. Further ones are dropped. 0: no limit.",
    )
    max_connection_rate: int = keyword(
        "max_connection_rate",
        Integer(0, MAX_LIMIT),
        default=0,
        since="ours",
        doc="Maximum number of new connections per second on this node. Further ones are dropped. "
        "0: no limit.",
    )

    @property
    def has_limits(self) -> bool:
        return bool(self.max_connections or self.max_connection_rate)


def refuse_limits_of_sctp(draft: Draft) -> None:
    """Report and remove the connection limits of an SCTP service. They work only for TCP and UDP."""
    if draft.values.get("protocol") is not Protocol.SCTP:
        return
    for name in LIMITS:
        if draft.values.get(name):
            draft.report("not-tcp", f"`{name}` needs `protocol TCP` or `UDP`", "it is left out", field=name)
            del draft.values[name]
