"""Simulated client traffic for `observe_clients`.

The test chooses the real servers at which clients fail (`Daemon.fail_clients`). The daemon's observer reads
the resulting counts of begun and completed connections here instead of in the kernel.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final

from keepalive_py.config.model import Config, RealServer
from keepalive_py.health.decision import shown
from keepalive_py.health.service_state import ServiceState
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint
from keepalive_py.net import Address, Endpoint, Family, parse_address
from keepalive_py.observer.detector import MAX_PROBE_INTERVAL
from keepalive_py.observer.kernel_source import POLL_INTERVAL
from keepalive_py.observer.source import Counts, Reading
from keepalive_py.observer.targets import ForwardingMode, Members, Target, names_of

# The virtual address and port that clients are taken to use, if the configuration does not say: for a service
# by firewall mark.
ANY_ADDRESS: Final = {Family.INET: parse_address("192.0.2.1"), Family.INET6: parse_address("2001:db8::1")}
ANY_PORT: Final = 80
PORT_FIELD_SIZE: Final = 4  # bytes at the end of an encoded endpoint


class SimulatedClients:
    """A `Source` of the observer, with invented counts of connections.

    At each poll, every real server with a weight gets one new client. That client completes its handshake
    unless the server is in `faults`. The test changes `faults`, and then sets `changed`.
    """

    def __init__(self, faults: dict[Endpoint, Reason]) -> None:
        self._faults = faults
        self._members = Members()
        self._begun = Counter[Target]()
        self._completed = Counter[Target]()
        self.changed = asyncio.Event()
        self._changed_at = -math.inf

    async def keep(
        self, config: Config, members: Members, released: Collection[tuple[ForwardingMode, bytes]]
    ) -> None:
        """Note the services to observe. The other arguments concern only the kernel's rules."""
        self._members = members

    async def waiting(self) -> dict[Target, float]:
        """Simulate one poll, and return the targets at which a client waits for its handshake."""
        clock = asyncio.get_running_loop().time
        # Without faults, stop polling until the next change. But first go on long enough for the observer to
        # probe each ejected server again.
        all_probed_again = clock() - self._changed_at > 2 * MAX_PROBE_INTERVAL
        if not self._faults and all_probed_again:
            await self.changed.wait()
        if self.changed.is_set():
            self.changed.clear()
            self._changed_at = clock()
        await asyncio.sleep(POLL_INTERVAL)
        waiting = {}
        for target, server in self._servers_with_weight():
            # Begin with one completed connection, as of a server that has worked before its fault.
            if target not in self._begun:
                self._begun[target] = self._completed[target] = 1
            self._begun[target] += 1
            if server in self._faults:
                waiting[target] = 0.0  # the age of its last SYN
            else:
                self._completed[target] += 1
        return waiting

    def _servers_with_weight(self) -> Iterator[tuple[Target, Endpoint]]:
        """Yield the observer's target and the endpoint of each real server that has a weight."""
        for service in self._members.services:
            # The `members` of a service are the lines of its virtual_server_group.
            virtual_addresses = [member.addresses.first for member in service.members if member.addresses]
            if service.vs.endpoint:
                virtual_addresses.append(service.vs.endpoint.address)
            for server in service.servers:
                _, weight = shown(service, server)  # the effective weight, not the configured one
                if weight:
                    yield _observer_target(service, server.rs, virtual_addresses), server.rs.endpoint

    def refusing(self) -> list[Target]:
        """Return nothing, because no simulated server is distant."""
        return []

    async def local_waits(self, usual_wait: Callable[[Target], float]) -> list[Target]:
        """Return nothing: a simulated server treats all addresses alike."""
        return []

    def counts(self, target: Target) -> Counts:
        return Counts(self._begun[target], self._completed[target])

    def read_all(self) -> Reading:
        return Reading(arrived={}, begun=dict(self._begun), completed=dict(self._completed))

    def is_local(self, rs: RealServer) -> bool:
        return False

    async def connect(self, target: Target, rs: RealServer) -> Verdict:
        """Simulate the observer's own probe of a server."""
        fault = self._faults.get(rs.endpoint)
        if fault is Reason.TIMEOUT:
            # Wait for ever; the caller's timeout ends it.
            await asyncio.Event().wait()
        return PASSED if fault is None else Failed(fault)

    async def move_clients(
        self, targets: Collection[Target], waited: float, hurried: Callable[[], Collection[Target]] = tuple
    ) -> None:
        """Do nothing: the simulated table has no connections."""

    async def close(self) -> None:
        self._members = Members()


def _observer_target(service: ServiceState, rs: RealServer, virtual_addresses: list[Address]) -> Target:
    """Build the key by which the observer knows a server:

    server address | virtual address, unless the answers pass this node | port
    """
    address = rs.endpoint.address
    # A mode is how packets leave for the server, and a name is its encoded address, with a port or without. A
    # server can have several such pairs; always take the same one.
    mode, name = min(names_of(service, rs), key=lambda pair: (pair[0].name, pair[1]))
    if name == address.packed:  # the name has no port
        name = encode_endpoint(address, ANY_PORT)
    port = name[-PORT_FIELD_SIZE:]
    if mode.sees_answers:
        return Target(mode, address.packed + port)
    client_family = mode.client_family
    virtual = virtual_addresses[0] if virtual_addresses else ANY_ADDRESS[client_family]
    return Target(mode, address.packed + virtual.packed + port)
