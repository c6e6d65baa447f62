"""The services of one configuration, as a trial compares them with those of another. Pure.

A trial is a reload that is undone if clients are served worse afterwards. This module tells it which services
and servers an edit can affect. A server's *path* is its forwarding method, port, tunnel and local addresses.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.config.model import Config, Forwarding
from keepalive_py.daemon.trial.views import ServerPath
from keepalive_py.diagnosis.services import Server, Service, services_of
from keepalive_py.kernel.codecs.conntrack import Flow
from keepalive_py.net import Address, Endpoint
from keepalive_py.plan.desired import place_in, slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.pools.members import Member as PoolMember
from keepalive_py.pools.members import fill_pools, source_of
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.owners import Member, Owners

__all__ = ["ConfiguredServer", "ConfiguredServices", "find_unaffected"]

# The settings of a virtual server that can harm a client after its handshake has completed, so that a trial
# cannot test them. The keys are field names, and the values the keywords in the file.
UNTESTABLE: Final = {
    "persistence_timeout": "persistence_timeout",
    "persistence_netmask": "persistence_granularity",
    "persistence_engine": "persistence_engine",
    "established_timeout": "est_timeout",
    "proxy_protocol": "proxy_protocol",
}


class ConfiguredServer(NamedTuple):
    """A real server of one service. `block` and `position` lead to its state: they are the index of its
    virtual server in the configuration, and its own index there."""

    service: Service
    server: Server
    path: ServerPath
    block: int
    position: int


class ConfiguredServices:
    """The services of a configuration by their key.

    A virtual server with a group has one service for each address, and several virtual servers can share a
    service. A block is the index of a virtual server in the configuration, and `blocks` has those of each
    service. A `Member` is a service's key together with the endpoint of one of its servers.
    """

    def __init__(self, config: Config) -> None:
        self.config = config
        self.blocks: dict[ServiceKey, list[int]] = {}
        self.servers: dict[ServiceKey, dict[Endpoint, ConfiguredServer]] = {}
        for block in range(len(config.virtual_servers)):
            self._add(block)
        persistent = {
            key
            for key, blocks in self.blocks.items()
            if any(config.virtual_servers[block].persistence_timeout for block in blocks)
        }
        # The index for `member_of`. A persistent service by firewall mark keeps the port that the client has
        # used, so its connections cannot be matched by the port of a server.
        self._owners = Owners(self.servers, persistent)

    def _add(self, block: int) -> None:
        vs = self.config.virtual_servers[block]
        # Both describe the same service: `slot` for the kernel's table, and `service` for the diagnosis.
        for slot, service in zip(slots(vs, self.config), services_of(self.config, [vs]), strict=True):
            self.blocks.setdefault(service.key, []).append(block)
            servers = self.servers.setdefault(service.key, {})
            local_addresses = frozenset(service.local)
            for position, rs in enumerate(vs.real_servers):
                endpoint = place_in(slot, rs.endpoint, rs.forwarding)  # may change the port for DR and TUN
                if endpoint is None:  # its address family does not fit this service
                    continue
                path = ServerPath(rs.forwarding, endpoint.port, rs.tunnel)
                if rs.forwarding is Forwarding.FNAT:
                    path = path._replace(local_addresses=local_addresses)
                server = Server(endpoint, rs.forwarding, rs.tunnel)
                servers[endpoint] = ConfiguredServer(service, server, path, block, position)

    def member_of(self, session: Session | Flow) -> Member | None:
        """Return the service and the server of a connection; None if it belongs to none."""
        return next(iter(self._owners.members(session)), None)

    def with_own_members(self, written: Config) -> Config:
        """Return `written`, a configuration that was just read, with each `dns_pool` replaced by the servers
        that the pool has in this configuration.
        """
        # A server's `source` names its pool, such as "dns NAME".
        servers_by_pool: dict[str, dict[Endpoint, PoolMember]] = {}
        for vs in self.config.virtual_servers:
            for rs in vs.real_servers:
                server = PoolMember(rs.endpoint, rs.weight, rs.is_backup)
                servers_by_pool.setdefault(rs.source, {})[rs.endpoint] = server
        return fill_pools(written, lambda _, pool: servers_by_pool.get(source_of(pool), {}).values())

    def access_lists(self, key: ServiceKey) -> list[object]:
        """Return the allow and deny lists of a service, in a form that is only good for comparing."""
        lists: list[object] = []
        for block in self.blocks.get(key, ()):
            vs = self.config.virtual_servers[block]
            lists += [("allow", self.config.allow_lists.get(name)) for name in vs.allow_list or ()]
            lists += [("deny", self.config.deny_lists.get(name)) for name in vs.deny_list or ()]
        return lists

    def members(self, keys: Iterable[ServiceKey]) -> set[Member]:
        return {(key, endpoint) for key in keys for endpoint in self.servers[key]}

    def limiting_block(self, key: ServiceKey) -> int:
        """Return the block whose limits apply to a service: the first that has a limit, or else the first."""
        blocks = self.blocks[key]
        return next((block for block in blocks if self.config.virtual_servers[block].has_limits), blocks[0])

    def _limits(self, key: ServiceKey) -> dict[str, float]:
        """Return the limits of a service by keyword. No limit is infinity, so that adding one counts as
        lowering it.

        The limit `uthreshold` is the sum over the primary servers that have a weight.
        """
        virtual_servers = self.config.virtual_servers
        vs = virtual_servers[self.limiting_block(key)]
        servers = (rs for block in self.blocks[key] for rs in virtual_servers[block].primaries if rs.weight)
        return {
            "max_connections": vs.max_connections or math.inf,
            "max_connection_rate": vs.max_connection_rate or math.inf,
            "uthreshold": sum(rs.uthreshold or math.inf for rs in servers) or math.inf,
        }

    def lowered_limits(self, key: ServiceKey, old: ConfiguredServices) -> list[str]:
        """Return the keywords by which a service admits fewer clients than before."""
        if key not in old.blocks:
            return []
        former = old._limits(key)
        return [keyword for keyword, limit in self._limits(key).items() if limit < former[keyword]]

    def untestable_changes(self, key: ServiceKey, old: ConfiguredServices) -> list[str]:
        if key not in old.blocks:
            return []
        before = old.config.virtual_servers[old.blocks[key][0]]
        after = self.config.virtual_servers[self.blocks[key][0]]
        return [word for name, word in UNTESTABLE.items() if getattr(before, name) != getattr(after, name)]

    def _settings(self, key: ServiceKey) -> list[object]:
        blocks = [self.config.virtual_servers[block] for block in self.blocks.get(key, ())]
        paths = [server.path for server in self.servers.get(key, {}).values()]
        return [blocks, paths, self.access_lists(key)]

    def changed_since(self, old: ConfiguredServices) -> set[ServiceKey]:
        """Return the services that are new, or have other settings."""
        return {key for key in self.blocks if self._settings(key) != old._settings(key)}

    def affected_since(self, old: ConfiguredServices) -> Iterator[Member]:
        """Yield the servers whose path may have changed, the likeliest first:

        1. the servers that are new or have another path;
        2. the other servers of changed services;
        3. all remaining servers, if something other than services has changed in the file.
        """
        changed = self.changed_since(old)
        neighbours = []
        others = []
        for key, servers in self.servers.items():
            for endpoint, server in servers.items():
                former = old.servers.get(key, {}).get(endpoint)
                if former is None or former.path != server.path:
                    yield key, endpoint
                elif key in changed:
                    neighbours.append((key, endpoint))
                else:
                    others.append((key, endpoint))
        yield from neighbours
        if _without_services(self.config) != _without_services(old.config):
            yield from others


def find_unaffected(before: Config, after: Config) -> set[ServiceKey]:
    """Return the services on which an edit has no effect. Both configurations are as written, so that a pool
    that follows DNS meanwhile does not look edited.

    No service counts as unaffected in these cases:

    - Global settings or local addresses have changed.
    - There is a new virtual address, which may be the address of a server or a router.
    - Nothing is edited. The operator then means to try the node as a whole.
    """
    has_same_addresses = before.local_address_groups == after.local_address_groups
    if before == after or not has_same_addresses or _without_services(before) != _without_services(after):
        return set()
    old = ConfiguredServices(before)
    new = ConfiguredServices(after)
    if _addresses_of(new) - _addresses_of(old):
        return set()
    return new.blocks.keys() - new.changed_since(old)


def _addresses_of(services: ConfiguredServices) -> set[Address]:
    return {key.endpoint.address for key in services.blocks if key.endpoint is not None}


def _without_services(config: Config) -> Config:
    return replace(
        config, virtual_servers=(), groups={}, local_address_groups={}, allow_lists={}, deny_lists={}
    )
