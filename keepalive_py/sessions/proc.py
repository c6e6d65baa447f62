"""IPVS's files in /proc/net as values. Pure.

`ip_vs_conn` has one connection per line, in hexadecimal. IPv6 addresses are written in full, with colons.
FULLNAT kernels have `LocalIP LPrt` before DestIP:

    Pro FromIP FPrt ToIP TPrt DestIP DPrt State Expires PEName PEData

`ip_vs` has the services, each followed by its real servers:

    TCP  0A630001:0050 rr
      -> 0A02000B:0050 Masq 1 0 0
    FWM  0000004D rr
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address
from typing import Literal

from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import ServiceKey
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.owners import Owners

_PROTOCOLS = {protocol.name: int(protocol) for protocol in Protocol}


@lru_cache(maxsize=65536)
def _address(text: str) -> bytes:
    return ip_address(text.strip("[]")).packed if ":" in text else bytes.fromhex(text)


def parse(lines: Iterable[str]) -> Iterator[Session]:
    """Yield the sessions in the lines of `ip_vs_conn`, ignoring other lines."""
    with_local = False
    for line in lines:
        words = line.split()
        protocol = _PROTOCOLS.get(words[0]) if len(words) > 8 else None
        if protocol is None:
            with_local = with_local or "LocalIP" in words
            continue
        if with_local and words[2] == "0000":  # a template of persistence, with the client as local address
            continue
        local = []
        if with_local:  # take LocalIP and LPrt out, so that the other columns have their usual positions
            local = words[5:7]
            del words[5:7]
        with contextlib.suppress(ValueError, IndexError):
            _, client, client_port, virtual, virtual_port, server, server_port, state, expires = words[:9]
            yield Session(
                protocol,
                _address(client), int(client_port, 16),
                _address(virtual), int(virtual_port, 16),
                _address(local[0]) if local else b"", int(local[1], 16) if local else 0,
                _address(server), int(server_port, 16),
                state, int(expires),
            )  # fmt: skip


def parse_with_origin(lines: Iterable[str], origin: Literal["LOCAL", "SYNC"]) -> Iterator[Session]:
    """Yield the sessions in the lines of `ip_vs_conn_sync` that began here, or those of other nodes."""
    column = f" {origin} "
    return parse(line.replace(column, " ") for line in lines if column in line or line.startswith("Pro "))


@dataclass(slots=True)
class Services:
    """The services that the kernel has, in IPVS or in the nftables dataplane. Ports may be 0 (any).

    - `servers` has the real servers of each service, and `persistent` the services with persistence.
    - `only_nat`: every real server has NAT or FULLNAT, so all sessions are tracked connections.
    - `in_ipvs` is false for the nftables dataplane.
    - `connections` is the number of connections by packed address and port of a real server, summed over all
      services.
    """

    servers: dict[ServiceKey, set[Endpoint]] = field(default_factory=dict)
    persistent: set[ServiceKey] = field(default_factory=set)
    only_nat: bool = True
    in_ipvs: bool = True
    connections: Counter[tuple[bytes, int]] = field(default_factory=Counter)

    def owners(self) -> Owners:
        """Return an index that finds the services of a connection.

        Without `knows_ports`, a server of a service by firewall mark matches all ports of its address.
        """
        return Owners(self.servers, self.persistent, knows_ports=self.in_ipvs)


def parse_services(lines: Iterable[str]) -> Services:
    """Parse the lines of `ip_vs`, ignoring those of other forms."""
    services = Services()
    keys: list[ServiceKey] = []
    for line in lines:
        words = line.split()
        with contextlib.suppress(ValueError):
            if len(words) > 2 and words[0] == "->":  # address, method, weight, active, inactive
                address, port = _parse_endpoint(words[1])
                services.only_nat &= words[2] == "Masq"
                services.connections[address, port] += sum(map(int, words[4:6]))
                for key in keys:
                    services.servers[key].add(Endpoint(ip_address(address), port))
            elif len(words) > 1:
                keys = _parse_service_keys(words)
                services.servers.update({key: set() for key in keys})
                if "persistent" in words:
                    services.persistent.update(keys)
    return services


def _parse_service_keys(words: list[str]) -> list[ServiceKey]:
    """Return the service in a line of `ip_vs`. The line of a firewall mark has no family, so it gives
    both."""
    if words[0] == "FWM":
        return [ServiceKey(family, fwmark=int(words[1], 16)) for family in Family]
    if words[0] not in _PROTOCOLS:
        return []
    address, port = _parse_endpoint(words[1])
    endpoint = Endpoint(ip_address(address), port)
    return [ServiceKey(endpoint.family, Protocol[words[0]], endpoint)]


def _parse_endpoint(text: str) -> tuple[bytes, int]:
    address, _, port = text.rpartition(":")
    return _address(address), int(port, 16)
