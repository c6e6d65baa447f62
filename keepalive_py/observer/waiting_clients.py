"""Finds the clients that wait for a server, and their conntrack entries. The functions block.

The entries are deleted so that the next SYN gets another server, and they show the local addresses of
FULLNAT.

The observer's set `pending` lists the waiting clients, so normally each entry is looked up directly by its
addresses and ports. The fallback is a search of the whole conntrack table, which stops the packets of one
processor for a time that grows with the number of flows. It is used only if the clients or their virtual
addresses are not known, or are too many.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple

from keepalive_py.dataplane import flows
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs.conntrack import Flow
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.observer import rules
from keepalive_py.observer.targets import PADDED_PORT, PORT, ForwardingMode, Target
from keepalive_py.plan.table import ServiceKey

MAX_LOOKUPS: Final = 20_000
# Deleted elements take room until the kernel's garbage collection. So a set with this many elements may have
# been full, and may lack a client.
MAX_PENDING: Final = rules.MAX_CONNECTIONS // 2
# A client is overdue if it has waited MIN_DELAY longer than usual. After MAX_WAIT it has repeated its SYN,
# which may have gone to another server. Both are in seconds.
MIN_DELAY: Final = 0.05
MAX_WAIT: Final = 1.0
OVERDUE_PER_TARGET: Final = 8
REPEATED_BY: Final = (1.1, 3.2)  # s after its first SYN by which a client has sent its second and third

# For each target, its services; None if they are too many to list.
Services = Mapping[Target, Collection[ServiceKey] | None]


class Handshake(NamedTuple):
    """A SYN that its server has not accepted. `client` is an address, a port and two bytes of padding."""

    client: bytes
    target: Target
    began_at: float  # by `time.monotonic`

    @property
    def key(self) -> bytes:
        return self.client + self.target.key

    def attempt_at(self, virtual: bytes, port: int) -> flows.Attempt:
        return self.client[: PADDED_PORT.start], int.from_bytes(self.client[PORT]), virtual, port


def read_handshakes(table: NamedTable, modes: Iterable[ForwardingMode]) -> list[Handshake] | None:
    """Return the open handshakes of NAT and FULLNAT, or None if a set may be incomplete."""
    handshakes = []
    for mode in modes:
        if not mode.sees_answers:
            continue
        oldest = time.monotonic() - rules.ANSWER_TIME
        elements = list(table.expirations(f"pending_{mode.name}"))
        if len(elements) > MAX_PENDING:
            return None
        for element, left_ms in elements:
            half = len(element) // 2  # it has the client, and then the server
            handshakes.append(
                Handshake(element[:half], Target(mode, element[half:]), oldest + left_ms / 1000)
            )
    return handshakes


def find_entries(
    handshakes: Iterable[Handshake] | None,
    services: Services,
    spared: Collection[ServiceKey],
    *,
    in_ipvs: bool,
) -> list[Flow]:
    """Return the entries of the unanswered SYNs to the targets in `services`.

    A search leaves out the connections of the `spared` services, which also use these servers. `in_ipvs` says
    that the dataplane is IPVS, whose entries a search cannot select as translated.

    Raises KeepaliveError, OSError.
    """
    servers = {(target.host, target.port) for target in services}
    attempts = None if handshakes is None else find_attempts(handshakes, services)
    if attempts is None:
        return flows.find_unanswered(servers, spared, in_ipvs=in_ipvs)
    return flows.find_unanswered_among(attempts, servers)


def find_attempts(handshakes: Iterable[Handshake], services: Services) -> set[flows.Attempt] | None:
    """Return the connections that the waiting clients may have begun, or None if only a search finds them."""
    by_target = defaultdict[Target, list[Handshake]](list)
    for handshake in handshakes:
        by_target[handshake.target].append(handshake)
    attempts: set[flows.Attempt] = set()
    for target, keys in services.items():
        waiting = by_target[target.without_source]
        if keys is None or len(attempts) + len(keys) * len(waiting) > MAX_LOOKUPS:
            return None
        for key in keys:
            # A service by firewall mark or for all ports does not tell where its clients have connected.
            if key.endpoint is None or not key.endpoint.port:
                return None
            virtual = key.endpoint.address.packed
            attempts.update(handshake.attempt_at(virtual, key.endpoint.port) for handshake in waiting)
    return attempts


def sample_overdue(handshakes: Iterable[Handshake], usual_wait: Callable[[Target], float]) -> list[Handshake]:
    """Return for each target a few of the handshakes that take longer than usual."""
    now = time.monotonic()
    by_target = defaultdict[Target, list[Handshake]](list)
    for handshake in handshakes:
        if MIN_DELAY + usual_wait(handshake.target) < now - handshake.began_at < MAX_WAIT:
            by_target[handshake.target].append(handshake)
    return [handshake for overdue in by_target.values() for handshake in overdue[:OVERDUE_PER_TARGET]]


def find_local_addresses(
    handshakes: Iterable[Handshake], services: Services, *, in_ipvs: bool
) -> set[Target]:
    """Return the targets in `services`, each with a local address of an unanswered SYN as its source."""
    services = {target: keys for target, keys in services.items() if keys is None or keys}
    if not services:
        return set()
    targets = {(target.host, target.port): target for target in services}
    return {
        targets[flow.server, flow.server_port]._replace(source=ip_address(flow.local))
        for flow in find_entries(handshakes, services, (), in_ipvs=in_ipvs)
        if flow.local != flow.client  # otherwise it is plain NAT, a health check or a probe
    }


def is_open(table: NamedTable, handshake: Handshake) -> bool:
    _, left_ms = table.counter(f"pending_{handshake.target.mode.name}", handshake.key)
    return left_ms > 0


def abandon(handshakes: Collection[Handshake], awaited: Container[Handshake], table: NamedTable) -> None:
    """Have the rules drop the late answers to these handshakes, which the node can no longer translate.

    For those that are `awaited`, that begins only with their client's next SYN, or when that is overdue.
    """
    for mode in {handshake.target.mode for handshake in handshakes}:
        earlier = table.keys(f"abandoned_{mode.name}")  # of an earlier ejection; their clients have moved
        new = [each for each in handshakes if each.target.mode == mode and each.key not in earlier]
        waits = {each.client: _seconds_to_next_syn(each) for each in new if each in awaited}
        messages = [
            *table.codec.add_for(f"awaited_{mode.name}", {key: wait for key, wait in waits.items() if wait}),
            *table.codec.add_for(f"abandoned_{mode.name}", {each.key: rules.ABANDONED_TIME for each in new}),
        ]
        for message in messages:
            with contextlib.suppress(KernelError):  # the set is full, or a reload has removed it
                table.transact([message])


def _seconds_to_next_syn(handshake: Handshake) -> float:
    """Return 0 for a client that has waited too long to be moved."""
    age = time.monotonic() - handshake.began_at
    return next((repeated_by - age for repeated_by in REPEATED_BY if repeated_by > age), 0.0)
