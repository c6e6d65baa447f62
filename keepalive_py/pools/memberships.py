"""Keep a `PoolMembership` for each virtual server with pools, from one configuration to the next. Pure.

A membership holds the servers that a virtual server has now: those that DNS or etcd lists, and those that are
still being drained. `daemon/live_pools.py` is the caller. These attributes of a membership appear here:

- `written`: the virtual server as the files have it. A `dns_pool` is only a placeholder there, but the
  servers that have *registered* in etcd are present, because they arrive through files.
- `effective`: the virtual server that runs, with all its present servers.
- `listings`: the state of each `dns_pool`. It is empty if the virtual server has none.
- `leavers`: the servers that their pool has dropped, and that are not gone yet.

A real server's `source` names the pool that it comes from, and is empty for an ordinary server of the file.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.health.saved_state import service_key
from keepalive_py.health.service_state import ServiceState
from keepalive_py.pools.membership import PoolMembership
from keepalive_py.pools.registered import RegisteredServers

__all__ = ["PoolMemberships"]


class PoolMemberships:
    """All memberships, by the keys of `keys_of`. It turns the written configuration into the one that
    runs."""

    def __init__(self) -> None:
        self.by_key: dict[str, PoolMembership] = {}
        # The index of `keys_like`, built on first use.
        self._keys_by_name: dict[str, list[str]] = {}
        self._written = Config()
        self._virtual_servers: dict[str, VirtualServer] = {}  # all of the written configuration
        # The memberships that the last reload has removed. If that reload is undone while DNS is down, they
        # are the only record of the pools' members.
        self._removed: dict[str, PoolMembership] = {}
        # The last result of `pair_with`, and its argument.
        self._states_by_key: dict[str, ServiceState] = {}
        self._states_cached_for: Sequence[ServiceState] = ()

    def configure(
        self, written: Config, registered: RegisteredServers | None, now: float, *, is_reload: bool
    ) -> list[str]:
        """Continue with another configuration, and return the keys of the newly created memberships.

        The caller must `review` these, which updates their `effective`. Without `is_reload`, only registered
        servers have changed.
        """
        before = self.by_key
        services = dict(zip(keys_of(written.virtual_servers), written.virtual_servers, strict=True))
        memberships: dict[str, PoolMembership] = {}
        for key, vs in services.items():
            # An unchanged virtual server is the same object as before, and keeps its membership, if any.
            if vs is self._virtual_servers.get(key):
                if key in before:
                    memberships[key] = before[key]
                continue
            with_sources = registered.mark(vs) if registered else vs  # sets `source` on registered servers
            membership = self._create(key, with_sources, now, is_reload=is_reload)
            if membership is not None:
                memberships[key] = membership
        if is_reload:
            self._removed = {key: membership for key, membership in before.items() if key not in memberships}
        self.by_key = memberships
        self._keys_by_name = {}
        self._written = written
        self._virtual_servers = services
        self._states_cached_for = ()
        return [key for key, membership in memberships.items() if membership is not before.get(key)]

    def _create(self, key: str, vs: VirtualServer, now: float, *, is_reload: bool) -> PoolMembership | None:
        """Return the membership of a new or changed virtual server, or None if it needs none."""
        former = self.by_key.get(key) or self._removed.get(key)
        has_registered = any(server.source for server in vs.real_servers)
        is_still_draining = former is not None and _is_still_draining(former, is_reload)
        if not vs.has_dns_pools and not has_registered and not is_still_draining:
            return None
        membership = PoolMembership(vs)
        if former is not None:
            membership.inherit_from(former, now, is_reload=is_reload)  # the members from DNS, and the leavers
        carried_over = self._servers_to_carry_over(key, membership, is_reload=is_reload)
        # They all become leavers. The next `review` undoes that for those that are still listed.
        membership.add_as_leavers(carried_over, now, is_reload=is_reload)
        return membership

    def _servers_to_carry_over(
        self, key: str, membership: PoolMembership, *, is_reload: bool
    ) -> list[RealServer]:
        """Return the running servers that have to be drained if the new membership does not list them.

        - If only registrations have changed, these are all running servers.
        - If a reload adds a pool, from DNS or registered, they are all running servers too, because the pool
          may replace servers that were written in the file.
        - At any other reload they are only the servers that came from DNS. A server that an operator deletes
          from the file goes at once, as in keepalived. So do the servers from DNS if no `dns_pool` remains.
        """
        former = self.by_key.get(key)
        running = former.effective if former else self._virtual_servers.get(key)
        if running is None:
            return []
        if not is_reload or _has_new_pool(membership, former):
            return list(running.real_servers)
        not_from_dns = {server.endpoint for server in former.written.real_servers} if former else set()
        if membership.listings:
            return [server for server in running.real_servers if server.endpoint not in not_from_dns]
        return []

    def require(self, key: str) -> PoolMembership | None:
        """Return the membership of a virtual server, and create it if needed. Return None for an unknown key.

        A virtual server whose registered pool is empty has no membership, but may have saved leavers to
        drain.
        """
        if key not in self.by_key and key in self._virtual_servers:
            self.by_key[key] = PoolMembership(self._virtual_servers[key])
            self._keys_by_name = {}
        return self.by_key.get(key)

    def keys_like(self, vs: VirtualServer) -> list[str]:
        """Return the keys of all memberships for the service of `vs`. A file may define it in several
        blocks."""
        if not self._keys_by_name:
            for key, membership in self.by_key.items():
                self._keys_by_name.setdefault(service_key(membership.written), []).append(key)
        return self._keys_by_name.get(service_key(vs), [])

    def pair_with(self, services: Sequence[ServiceState]) -> dict[str, ServiceState]:
        """Return the running services by their keys. The result is cached for the same list until
        `configure`."""
        if not self.by_key:
            return {}
        if services is not self._states_cached_for:
            self._states_by_key = dict(
                zip(keys_of(service.vs for service in services), services, strict=True)
            )
            self._states_cached_for = services
        return self._states_by_key

    def effective(self) -> Config:
        """Return the configuration with the servers of all memberships.

        If it is a copy, its `filled_from` refers to the written configuration.
        """
        if not self.by_key:
            return self._written
        services = []
        for key, vs in self._virtual_servers.items():
            services.append(self.by_key[key].effective if key in self.by_key else vs)
        return replace(self._written, virtual_servers=tuple(services), filled_from=self._written)


def _has_new_pool(membership: PoolMembership, former: PoolMembership | None) -> bool:
    """Return whether `membership` has a `dns_pool` or a registered pool that `former` lacks."""
    former_dns_pools = former.listings.keys() if former else set()
    if membership.listings.keys() - former_dns_pools:
        return True
    former_sources = {server.source for server in former.written.real_servers} if former else set()
    registered_sources = {server.source for server in membership.written.real_servers if server.is_registered}
    return bool(registered_sources - former_sources)


def _is_still_draining(former: PoolMembership, is_reload: bool) -> bool:
    """Return whether a virtual server that now has no pool needs a membership for servers that are draining.

    - Without a reload, its registered pool has just become empty, and the last servers must be drained.
    - At a reload, the leavers of registered pools go on draining. But if the reload has deleted a `dns_pool`,
      the servers go at once.
    """
    return not is_reload or (bool(former.leavers) and not former.listings)


def keys_of(services: Iterable[VirtualServer]) -> Iterator[str]:
    """Yield a key for each virtual server that is the same after a reload or a restart.

    The key is its name, protocol and family. Further blocks for the same service get " 2", " 3" and so on.
    """
    counts: Counter[str] = Counter()
    for vs in services:
        key = service_key(vs)
        counts[key] += 1
        yield key if counts[key] == 1 else f"{key} {counts[key]}"
