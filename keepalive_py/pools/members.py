"""Turn the members of a `dns_pool`, as DNS lists them, into real servers of the configuration. Pure.

A `DnsPool` is a `RealServer` that serves as the pattern for its members. Its `endpoint` has a placeholder
address. The port is the pool's own, or with SRV records that of the virtual server, if that has one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import fields, replace
from typing import Final, NamedTuple

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import CheckConfig, Config, NetworkCheckConfig, RealServer, VirtualServer
from keepalive_py.net import Endpoint
from keepalive_py.plan.desired import slots
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkAllocation
from keepalive_py.plan.table import Destination, Table

__all__ = [
    "Member",
    "can_have",
    "destination_of",
    "destinations_of",
    "fill_pools",
    "fill_pools_from_table",
    "order_key",
    "pools_of",
    "server_of",
    "source_of",
    "with_servers",
]

SERVER_FIELDS: Final = tuple(field.name for field in fields(RealServer))


class Member(NamedTuple):
    """A server as its source lists it. Without a `weight` it gets that of the pool."""

    endpoint: Endpoint
    weight: int | None = None
    is_backup: bool = False


def order_key(endpoint: Endpoint) -> str:
    """Return the sort key of a pool's servers.

    Hashing schedulers need the same order on all nodes. That includes nodes of 0.10.0, so the key
    is text, and 10.0.0.10 comes before 10.0.0.9.
    """
    return str(endpoint)


def pools_of(vs: VirtualServer) -> list[DnsPool]:
    return [server for server in vs.real_servers if isinstance(server, DnsPool)]


def source_of(pool: DnsPool) -> str:
    """Return the source of the pool's servers as displays name it."""
    return f"dns {pool.label}"


def can_have(pool: DnsPool, endpoint: Endpoint) -> bool:
    """Return whether a real server with this endpoint could be a member of the pool."""
    is_any_port = pool.has_srv_records and pool.forwarding in TRANSLATED
    return pool.allows(endpoint.address) and (is_any_port or endpoint.port == pool.endpoint.port)


def destination_of(pool: DnsPool, member: Member) -> Endpoint:
    """Return the endpoint that the member has as a real server.

    The port of an SRV record applies only if the forwarding method can change ports.
    """
    has_own_port = pool.has_srv_records and pool.forwarding in TRANSLATED
    return member.endpoint if has_own_port else Endpoint(member.endpoint.address, pool.endpoint.port)


def server_of(pool: DnsPool, member: Member) -> RealServer:
    """Return the real server with the settings and checks of the pool."""
    values = {name: getattr(pool, name) for name in SERVER_FIELDS}
    values["endpoint"] = destination_of(pool, member)
    values["weight"] = pool.weight if member.weight is None else member.weight
    values["is_backup"] = member.is_backup
    # `for_member` adapts all but the target: a MISC_CHECK, for example, gets the member in its environment.
    checks = (check.for_member(member.endpoint, values["weight"]) for check in pool.checks)
    values["checks"] = tuple(_check_of(check, pool, member) for check in checks)
    values["source"] = source_of(pool)
    return RealServer(**values)


def _check_of(check: CheckConfig, pool: DnsPool, member: Member) -> CheckConfig:
    """Return the pool's check with the member as its target.

    A check without `connect_ip` has the pool's placeholder address, and one without a port has port 0. Only
    these are replaced, so an explicit `connect_ip` or `connect_port` stays.
    """
    if not isinstance(check, NetworkCheckConfig):
        return check
    address = check.target.address
    if address == pool.endpoint.address:
        address = member.endpoint.address
    return replace(check, target=Endpoint(address, check.target.port or member.endpoint.port))


def with_servers(vs: VirtualServer, servers: Iterable[RealServer]) -> VirtualServer:
    """Return the virtual server with these real servers. `VirtualServer` requires that backups come last."""
    ordered = tuple(sorted(servers, key=lambda server: server.is_backup))
    return replace(vs, real_servers=ordered, is_filled_from_dns=vs.has_dns_pools)


def fill_pools(config: Config, members_of: Callable[[VirtualServer, DnsPool], Iterable[Member]]) -> Config:
    """Return the configuration with these members in place of each `dns_pool`."""
    if not any(vs.has_dns_pools for vs in config.virtual_servers):
        return config
    services = []
    for vs in config.virtual_servers:
        # A pattern is a `dns_pool` itself. The other servers win over members with the same endpoint.
        servers = {server.endpoint: server for server in vs.real_servers if not server.is_pattern}
        for pool in pools_of(vs):
            for member in members_of(vs, pool):
                server = server_of(pool, member)
                servers.setdefault(server.endpoint, server)
        services.append(with_servers(vs, servers.values()) if vs.has_dns_pools else vs)
    return replace(config, virtual_servers=tuple(services))


def destinations_of(
    vs: VirtualServer, config: Config, table: Table, marks: FwmarkAllocation = NO_MARKS
) -> list[Destination]:
    """Return the servers that a table has for a virtual server, without its sorry server."""
    destinations: dict[Endpoint, Destination] = {}
    for slot in slots(vs, config, marks):  # its services in the table; a group can have several
        entry = table.get(slot.service.key)
        if entry is not None:
            destinations.update(entry.destinations)
    if vs.sorry_server is not None:
        destinations.pop(vs.sorry_server.endpoint, None)
    return list(destinations.values())


def fill_pools_from_table(config: Config, table: Table, marks: FwmarkAllocation = NO_MARKS) -> Config:
    """Return the configuration with each `dns_pool` filled from the servers in the IPVS `table`.

    These are the servers that a starting daemon would keep until DNS answers.
    """

    def members_of(vs: VirtualServer, pool: DnsPool) -> list[Member]:
        destinations = destinations_of(vs, config, table, marks)
        return [
            Member(server.endpoint, server.weight)
            for server in destinations
            if can_have(pool, server.endpoint)
        ]

    return fill_pools(config, members_of)
