"""The observed servers as packets name them. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from ipaddress import ip_address
from typing import NamedTuple

from keepalive_py.config.model import Forwarding, RealServer, Tunnel, TunnelChecksum, TunnelType
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint
from keepalive_py.kernel.codecs.nftables import DIGIT, LENGTH
from keepalive_py.net import Address, Family


class Way(NamedTuple):
    """How packets leave for a server. `method` is NAT for FULLNAT too. `inner` is the family of the clients.
    The `tunnel` has no port."""

    method: Forwarding
    family: Family
    inner: Family
    tunnel: Tunnel = Tunnel()

    @property
    def name(self) -> str:
        if self.method is not Forwarding.TUN:
            return self.method.name.lower() + DIGIT[self.family]
        kind = self.tunnel.type.name.lower() + "sum" * bool(self.tunnel.checksum)
        return kind + DIGIT[self.family] + DIGIT[self.inner]

    @property
    def sees_answers(self) -> bool:
        return self.method is Forwarding.NAT


class Target(NamedTuple):
    """What the kernel counts for. `key` has the server's address, for DR and TUN the virtual one, and the
    port."""

    way: Way
    key: bytes

    @property
    def server(self) -> Address:
        return ip_address(self.key[: LENGTH[self.way.family]])

    @property
    def virtual(self) -> Address | None:
        packed = self.key[LENGTH[self.way.family] : -4]
        return ip_address(packed) if packed else None

    @property
    def port(self) -> int:
        return int.from_bytes(self.key[-4:-2])

    def at(self, rs: RealServer, fallback: Address | None) -> Target | None:
        """Return where another server of the pool gets the same clients. `fallback` is its virtual
        address."""
        way, virtual = way_of(rs, self.way.inner), self.virtual or fallback
        if way.sees_answers:
            return Target(way, encode_endpoint(rs.endpoint.address, rs.endpoint.port or self.port))
        port = self.port if self.virtual else rs.endpoint.port
        return Target(way, rs.endpoint.address.packed + encode_endpoint(virtual, port)) if virtual else None


def way_of(rs: RealServer, clients: Family) -> Way:
    return _way(rs.forwarding, rs.endpoint.family, clients, rs.tunnel)


@cache
def _way(method: Forwarding, family: Family, clients: Family, tunnel: Tunnel) -> Way:
    if method is not Forwarding.TUN:
        return Way(Forwarding.NAT if method is Forwarding.FNAT else method, family, family)
    checksum = tunnel.checksum if tunnel.type is TunnelType.GRE else Tunnel().checksum
    return Way(method, family, clients, Tunnel(tunnel.type, checksum=checksum))


def is_observable(rs: RealServer) -> bool:
    """With remote checksums, the header of GUE has no fixed length."""
    return rs.forwarding is not Forwarding.TUN or not rs.tunnel.checksum & TunnelChecksum.REMCSUM


def names_of(service: ServiceState, rs: RealServer) -> Iterator[tuple[Way, bytes]]:
    """Yield a server's address with each of its ports, or alone if clients choose the port."""
    address, port = rs.endpoint.address, rs.endpoint.port
    lines = {
        (each.addresses.family if each.addresses else each.family, each.port) for each in service.members
    }
    for family, virtual_port in lines or {(None, port)}:
        way = way_of(rs, family or service.vs.family)
        used = port if way.sees_answers and port else virtual_port
        yield way, encode_endpoint(address, used) if used else address.packed


class Members:
    """The servers of the observed services, by way and name. Several services can have the same."""

    def __init__(self, services: Iterable[ServiceState] = ()) -> None:
        self.services = [each for each in services if each.vs.observe_clients]
        self.by_way: dict[Way, dict[bytes, tuple[ServerState, ...]]] = {}
        for service in self.services:
            for server in service.servers:
                for way, name in set(names_of(service, server.rs)) if is_observable(server.rs) else ():
                    names = self.by_way.setdefault(way, {})
                    names[name] = (*names.get(name, ()), server)

    def of(self, target: Target) -> list[tuple[ServiceState, ServerState]]:
        names, address = self.by_way.get(target.way, {}), target.key[: LENGTH[target.way.family]]
        virtual = target.virtual
        return [
            (server.service, server)
            for server in names.get(address + target.key[-4:], ()) + names.get(address, ())
            if server.service is not None and (virtual is None or _serves(server.service, virtual))
        ]


def _serves(service: ServiceState, address: Address) -> bool:
    if service.vs.endpoint is not None:
        return service.vs.endpoint.address == address
    lines = service.members
    return not lines or any(each.addresses is None or address in each.addresses for each in lines)
