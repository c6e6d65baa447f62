"""What a pool asks DNS, and what it can get. Pure."""

from __future__ import annotations

import enum
from typing import NamedTuple, Protocol

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Address, Endpoint, Family

__all__ = ["Answer", "Cause", "LookupFailed", "Question", "Record", "Resolver", "question_of"]


class Question(NamedTuple):
    """A DNS query for the servers of one address family behind `name`.

    If `nameservers` is empty, the name servers in this host's resolv.conf are asked.
    """

    name: str
    family: Family
    is_srv: bool
    nameservers: tuple[Endpoint, ...]


class Record(NamedTuple):
    """One address of an answer. Only SRV gives it a port, a priority and a weight."""

    address: Address
    port: int = 0
    priority: int = 0
    weight: int = 0


class Answer(NamedTuple):
    """A usable answer of DNS."""

    records: frozenset[Record]  # at least one
    ttl: float  # the shortest, in seconds
    # An error text for each SRV target whose addresses are unknown. An answer with such targets is
    # incomplete, so it does not prove that a server is gone.
    unresolved: tuple[str, ...] = ()
    # The lookup of one of those targets has failed, e.g. by a timeout. If this is False, DNS has said of each
    # of them that it does not exist.
    has_failed_lookups: bool = False


class Cause(enum.Enum):
    """Why a question has no usable answer. The values are the words of the status and of the test kit."""

    TIMEOUT = "timeout"
    UNREACHABLE = "unreachable"
    SERVFAIL = "SERVFAIL"
    REFUSED = "REFUSED"
    NXDOMAIN = "NXDOMAIN"
    EMPTY = "empty"
    TRUNCATED = "truncated"
    MALFORMED = "malformed"

    @property
    def is_denial(self) -> bool:
        """Whether a name server has answered the question, and says that there are no records."""
        return self in (Cause.NXDOMAIN, Cause.EMPTY)


class LookupFailed(KeepaliveError):
    """A question has no usable answer. `detail` names the name server, and what it did."""

    def __init__(self, cause: Cause, detail: str) -> None:
        super().__init__(f"{cause.value}: {detail}")
        self.cause = cause
        self.detail = detail


class Resolver(Protocol):
    """The interface to DNS, which the test kit replaces."""

    async def look_up(self, question: Question) -> Answer:
        """Raises LookupFailed."""

    async def close(self) -> None:
        """Close all connections."""


def question_of(pool: DnsPool) -> Question:
    return Question(pool.name, pool.endpoint.family, pool.has_srv_records, pool.nameservers)
