"""Find servers that refuse their clients, from the sample of connections and without any rule.

IPVS shows a refused connection as closed, like one that was reset later. conntrack deletes it, so that only
the counter of the nftables dataplane remains. Either is a suspicion, which an attempt to connect confirms.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import time
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from typing import Final

from keepalive_py.diagnosis.half_open import HalfOpenTracker, Target
from keepalive_py.kernel.codecs.nft_frame import decode_endpoint, kind_of
from keepalive_py.kernel.codecs.nftables import SERVICES_TABLE
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.plan.desired import OWN_PORT
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity

MAX_PROBES: Final = 8  # of one look
PROBE_TIMEOUT: Final = 0.25  # s
REST: Final = 10.0  # s for which a server that has accepted the probe gets no other

Member = tuple[ServiceKey, Endpoint]


class Refusals:
    """`update` blocks, in the namespace of the table. It raises KeepaliveError, OSError."""

    def __init__(self, dataplane: str) -> None:
        self._dataplane = dataplane
        self._counted: dict[tuple[str, bytes], int] = {}
        self._probed_at: dict[Endpoint, float] = {}
        self._refusing: set[Member] = set()

    def update(self, table: Table, tracker: HalfOpenTracker, is_ours: Callable[[ServiceKey], bool]) -> None:
        now = time.monotonic()
        suspects = set(
            _closed(table, tracker) if self._dataplane == "ipvs" else self._vanished(table, tracker)
        )
        suspects = {each for each in suspects if now - self._probed_at.get(each[1], -REST) >= REST}
        suspects = {each for each in suspects | self._refusing if is_ours(each[0]) and _serves(table, each)}
        servers = sorted(
            {server for _, server in suspects}, key=lambda each: self._probed_at.get(each, -REST)
        )
        refusing = {server for _, server in self._refusing}.difference(servers[:MAX_PROBES])
        refusing.update(filter(_refuses, servers[:MAX_PROBES]))
        self._probed_at.update(dict.fromkeys(servers[:MAX_PROBES], now))
        self._refusing = {each for each in suspects if each[1] in refusing}

    def problems(self) -> Iterator[Problem]:
        for key, server in sorted(self._refusing, key=str):
            yield Problem(
                "server_refuses",
                "the server refuses its clients, and is still in the pool",
                f"{server} of {key}",
                "their handshakes were reset, and so was one from this node",
                "start its service, check the port that clients use, or set `redispatch`",
                Severity.CRITICAL,
            )

    def _vanished(self, table: Table, tracker: HalfOpenTracker) -> Iterator[Member]:
        """Yield the servers with new connections of which the sample has none."""
        before, self._counted = self._counted, {}
        present = tracker.progressing | tracker.reset
        seen = {server + port.to_bytes(2) + bytes(2) for _, _, server, port in present}
        seen |= {server for _, _, server, _ in present}
        with contextlib.closing(NamedTable(SERVICES_TABLE)) as kernel:
            # The counter of a firewall mark may be that of UDP.
            for kind in {kind_of(key) for key in table if key.protocol is Protocol.TCP}:
                for raw, (count, _) in kernel.counters(kind.connections).items():
                    self._counted[kind.name, raw] = count
                    if count > before.get((kind.name, raw), 0) and raw[kind.key_length :] not in seen:
                        key = kind.decode(raw[: kind.key_length])
                        server = decode_endpoint(raw[kind.key_length :], kind.family)
                        own = [server] if server.port or key not in table else table[key].destinations
                        yield from ((key, each) for each in own if each.address == server.address)


def _closed(table: Table, tracker: HalfOpenTracker) -> Iterator[Member]:
    targets: set[Target] = tracker.reset - tracker.progressing
    without_port = [key for key in table if not (key.endpoint and key.endpoint.port)] if targets else []
    for virtual, virtual_port, server, port in targets:
        endpoint = Endpoint(ip_address(virtual), virtual_port)
        own = ServiceKey(endpoint.family, Protocol.TCP, endpoint)
        yield from (
            (key, Endpoint(ip_address(server), port)) for key in ([own] if own in table else without_port)
        )


def _serves(table: Table, member: Member) -> bool:
    key, server = member
    destination = table[key].destinations.get(server) if key in table and server.port else None
    return destination is not None and destination.weight > 0 and destination.forwarding in OWN_PORT


def _refuses(server: Endpoint) -> bool:
    with socket.socket(server.family) as probe:
        probe.settimeout(PROBE_TIMEOUT)
        return probe.connect_ex((str(server.address), server.port)) == errno.ECONNREFUSED
