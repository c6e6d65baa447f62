"""What the observer needs from its host.

A *target* is an address and port of a real server, as the kernel counts it (see `targets`). A *refusal* is a
server's reset or ICMP error in answer to a SYN.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import NamedTuple, Protocol

from keepalive_py.config.model import Config, RealServer
from keepalive_py.health.verdict import Verdict
from keepalive_py.observer.targets import ForwardingMode, Members, Target
from keepalive_py.plan.table import ServiceKey


class Counts(NamedTuple):
    """The kernel's counters for the handshakes of one target.

    A *known* client is one that any server has answered lately, so its address is not forged."""

    begun: int = 0  # SYNs of all clients
    completed: int = 0  # handshakes
    known: int = 0  # SYNs of known clients
    refused: int = 0  # refusals of known clients
    idle: float = float("inf")  # seconds since the last completed handshake


class Reading(NamedTuple):
    """All counters. `arrived` are the SYNs for each service."""

    arrived: Mapping[ServiceKey, int]
    begun: Mapping[Target, int]
    completed: Mapping[Target, int]


class Source(Protocol):
    """The observer's access to the kernel and the network. The methods raise KeepaliveError and OSError."""

    async def keep(
        self, config: Config, members: Members, released: Collection[tuple[ForwardingMode, bytes]]
    ) -> None:
        """Observe these servers. The observer calls this first, and repeats it every second.

        For services with `redispatch`, drop the refusals of the servers that are not `released`, so that
        their clients try again. `released` names a server as the rules do: by its forwarding mode, and its
        packed address, with the port if that is fixed.
        """

    async def waiting(self) -> Mapping[Target, float]:
        """Wait for the next poll. Return the targets that owe an answer, with the age of their last SYN."""

    def refusing(self) -> Collection[Target]:
        """Return the targets that have just refused a client."""

    async def local_waits(self, usual_wait: Callable[[Target], float]) -> Collection[Target]:
        """Return the FULLNAT targets for which a client waits longer than usual.

        Each has the local address of that client as its source.
        """

    def counts(self, target: Target) -> Counts: ...

    def read_all(self) -> Reading:
        """Return the counters of all services and targets. This blocks."""

    def is_local(self, rs: RealServer) -> bool:
        """Return whether the server is this node, whose packets are not seen."""

    def connect(self, target: Target, rs: RealServer) -> Awaitable[Verdict]:
        """Connect as a client would, without a timeout. Raises nothing."""

    async def move_clients(
        self, targets: Collection[Target], waited: float, hurried: Callable[[], Collection[Target]] = tuple
    ) -> None:
        """Let the next SYN of each client that waits for these targets be scheduled anew.

        `waited` is the seconds for which the earliest of these clients has waited. `hurried` returns the
        targets whose clients may now be made to send that SYN at once.
        """

    async def close(self) -> None: ...
