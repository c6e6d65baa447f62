"""Compute how many of their source ports the local addresses of FULLNAT use. Pure.

A local address has AVAILABLE_PORTS ports for each real server (address, port and protocol): source NAT takes
a port from 1024 up if the port of the client is in use. So an address runs out of ports when its sessions to
one real server reach that number. The sum of its sessions to all servers does not matter.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from keepalive_py.net import Address, Protocol
from keepalive_py.sessions.model import Session, show_end
from keepalive_py.sessions.proc import Services

FIRST_PORT: Final = 1024
AVAILABLE_PORTS: Final = 65536 - FIRST_PORT
# How long the conntrack entry of a closed connection blocks its source port. A Linux server that closes first
# remembers the port for 60 s, and may reject another client's SYN from that port during this time.
# The kernel deletes the entry sooner if its client connects again from the same port.
CLOSED_TIME: Final = 62  # s
USUAL_TIME_WAIT: Final = 120  # s, the default of conntrack
PORTS_WARNING_RATIO: Final = 0.8  # of the ports for one real server

_Destination = tuple[int, bytes, int]  # protocol, packed address and port of a real server or a service


@dataclass(frozen=True, slots=True)
class AddressUsage:
    """The use of one local address. `busiest` is the real server with most of its sessions."""

    address: Address
    services: int
    sessions: int
    busiest: str
    busiest_sessions: int
    ports: int = AVAILABLE_PORTS

    @property
    def ports_used_ratio(self) -> float:
        """The ports in use for the busiest real server, 0 to 1."""
        return self.busiest_sessions / self.ports


def closed_time(time_wait: int) -> int:
    """Return the seconds for which a closed connection keeps its conntrack entry.

    `time_wait` is the host's TIME_WAIT timeout. A value above the kernel's default was chosen on purpose, so
    it is used. Any other value is replaced by CLOSED_TIME: with less, a port would be reused while the server
    still remembers it, which would delay clients.
    """
    return time_wait if time_wait > USUAL_TIME_WAIT else CLOSED_TIME


def may_be_crowded(services: Services, ports: int = AVAILABLE_PORTS) -> bool:
    """Return whether a local address can be near its limit, so that reading all sessions is worth it.

    This cheap test is true once any real server has half of the connections that would cause a warning.
    """
    threshold = PORTS_WARNING_RATIO * ports / 2
    return any(connections >= threshold for connections in services.connections.values())


def address_usage(sessions: Iterable[Session], ports: int = AVAILABLE_PORTS) -> list[AddressUsage]:
    """Return the use of every local address that has sessions, the fullest first."""
    # Both are by local address: the number of sessions to each real server, and the services that use it.
    servers: dict[bytes, dict[_Destination, int]] = defaultdict(lambda: defaultdict(int))
    services: dict[bytes, set[_Destination]] = defaultdict(set)
    for session in sessions:
        if session.local:
            servers[session.local][session.protocol, session.server, session.server_port] += 1
            services[session.local].add((session.protocol, session.virtual, session.virtual_port))
    usages = [_usage(local, counts, len(services[local]), ports) for local, counts in servers.items()]
    return sorted(usages, key=lambda usage: (-usage.busiest_sessions, usage.address.packed))


def _usage(local: bytes, counts: dict[_Destination, int], services: int, ports: int) -> AddressUsage:
    (protocol, server, port), most = max(counts.items(), key=lambda pair: pair[1])
    busiest = f"{Protocol(protocol).name} {show_end(server, port)}"
    return AddressUsage(ip_address(local), services, sum(counts.values()), busiest, most, ports)
