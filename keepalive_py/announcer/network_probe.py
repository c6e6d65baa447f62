"""Find out whether a node's real servers have failed, or the node is cut off from them.

Health checks that come from a FULLNAT local address get their answers only while the node announces its
*local routes*, the routes to these addresses. If these routes were withdrawn with the last virtual address,
no check could ever pass again. So such a node keeps the routes, unless it is cut off from the network. A node
that is cut off must withdraw them, because it could not fetch the replicated connections whose answers it
attracts.

The probe is a TCP connection from the node's own address, so it needs no local route. It tries both real
servers and the other members of session replication, since either kind may ignore that address or be down. A
refusal counts as an answer. The result decides only on the local routes; a virtual address still waits for
the configured checks.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config
from keepalive_py.health.eligibility import Tristate
from keepalive_py.net import Address, Endpoint, family_of
from keepalive_py.system.tasks import cancel_and_wait, start_loop

INTERVAL: Final = 1.0  # s between two rounds
TIMEOUT: Final = 2.0  # s for an answer, which allows one lost packet
MAX_SERVERS: Final = 16  # that are asked in one round
DISCARD_PORT: Final = 9  # for a check that has no port

AskHost = Callable[[Endpoint, Sequence[Address]], Awaitable[bool]]


@dataclass(frozen=True, slots=True)
class ProbeTargets:
    servers: tuple[Endpoint, ...]
    members: tuple[Endpoint, ...]

    def sources_for(self, target: Endpoint) -> list[Address]:
        """Return the possible source addresses for a probe, or [] to let the kernel choose.

        A member is probed from this node's member address, as replication does. From another address the
        probe could succeed over the uplinks although the replication network is cut off. All member addresses
        are returned, and `host_answers` binds the one that this node has.
        """
        return [member.address for member in self.members] if target in self.members else []


def targets_of(config: Config, ranges: Sequence[Network]) -> ProbeTargets | None:
    """Return the hosts to probe.

    Return None without session replication, or if no check is bound to an address in these local ranges.
    """
    block = session_replication_of(config.extensions)
    servers: dict[Endpoint, None] = {}
    for vs in config.virtual_servers:
        for rs in vs.real_servers:
            for check in rs.checks:
                if not isinstance(check, NetworkCheckConfig) or check.bindto is None:
                    continue
                if any(check.bindto in prefix for prefix in ranges):
                    servers[Endpoint(check.target.address, check.target.port or DISCARD_PORT)] = None
    if block is None or not servers:
        return None
    return ProbeTargets(tuple(servers), tuple(Endpoint(member, block.port) for member in block.members))


async def host_answers(target: Endpoint, sources: Sequence[Address]) -> bool:
    """Return whether another host accepts or refuses a connection. It comes from the first of `sources` that
    this node has, and otherwise from the address that the kernel chooses."""
    if _is_local_address(target.address):
        return False
    family = family_of(target.address)
    address = (str(target.address), target.port)
    try:
        with socket.socket(family, socket.SOCK_STREAM) as connection:
            connection.setblocking(False)
            _bind_first(connection, sources)
            async with asyncio.timeout(TIMEOUT):
                await asyncio.get_running_loop().sock_connect(connection, address)
    except ConnectionRefusedError:
        return True
    except OSError:  # also TimeoutError
        return False
    return True


def _bind_first(connection: socket.socket, sources: Sequence[Address]) -> None:
    for source in sources:
        if _is_local_address(source):
            connection.bind((str(source), 0))
            return


def _is_local_address(address: Address) -> bool:
    """Return whether this node has the address. Nothing is sent.

    Connecting a UDP socket makes the kernel choose a source address, which equals the destination only for an
    address of this host. A test with `bind` would not do, because with ip_nonlocal_bind any address can be
    bound.
    """
    with contextlib.suppress(OSError), socket.socket(family_of(address), socket.SOCK_DGRAM) as unused:
        unused.connect((str(address), DISCARD_PORT))
        return bool(unused.getsockname()[0] == unused.getpeername()[0])
    return False


class NetworkProbe:
    """A task that probes its targets every INTERVAL. `result` is whether any has answered in the last
    round."""

    def __init__(self, ask: AskHost, on_change: Callable[[], None]) -> None:
        self.result = Tristate.UNKNOWN
        self._ask = ask
        self._on_change = on_change
        self._targets: ProbeTargets | None = None
        self._task: asyncio.Task[None] | None = None

    async def follow(self, targets: ProbeTargets | None) -> None:
        """Take other targets. None ends the probe."""
        self._targets = targets
        if targets is not None and self._task is None:
            self._task = start_loop(self._run, "network probe")
        elif targets is None and self._task is not None:
            task = self._task
            self._task = None
            await cancel_and_wait([task])
            self.result = Tristate.UNKNOWN

    async def _run(self) -> None:
        answered: list[Endpoint] = []
        while self._targets is not None:
            targets = self._targets
            # First ask one host that has answered in the last round. A new random sample might contain only
            # dead servers, and make the result flap.
            answered = await self._answering(answered[:1], targets)
            if not answered:
                sample = random.sample(targets.servers, min(len(targets.servers), MAX_SERVERS))
                answered = await self._answering([*targets.members, *sample], targets)
            result = Tristate.YES if answered else Tristate.NO
            if result is not self.result:
                self.result = result
                self._on_change()
            await asyncio.sleep(INTERVAL)

    async def _answering(self, hosts: Sequence[Endpoint], targets: ProbeTargets) -> list[Endpoint]:
        results = await asyncio.gather(*(self._ask(host, targets.sources_for(host)) for host in hosts))
        return [host for host, has_answered in zip(hosts, results, strict=True) if has_answered]
