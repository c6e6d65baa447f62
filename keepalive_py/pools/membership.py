"""Decide which real servers a virtual server has, while those of its pools come and go. Pure.

A *source* (DNS, or the registrations in etcd) *lists* the servers of a pool. A server that its source drops
is not removed at once. It becomes a *leaver*, and passes through these removal states (`Departure`).
`daemon/live_pools.py` calls `PoolMembership.review` to move it on, and runs the resulting virtual server.

| departure | the server | until |
|---|---|---|
| NONE | is in its source | the source drops it |
| STANDING_IN | still gets new clients | enough of the listed servers are up, or its own checks fail |
| DRAINING | has weight 0 | its connections have ended, or `drain_timeout` has passed |
| ENDED | has left the table, which ends its connections | the kernel has had time for that |

A leaver in any of these states that its source lists again becomes a normal server, and keeps its health.

A server often closes its port before its source drops it. So a server that fails its checks while it is still
listed is drained for as long as a leaver. Such a server is *finishing*, and has no removal state. The package
`health` sets its `finishing_since` together with the check's result, so that the server never leaves the
table before its drain begins. `update_finishing` tells when that drain is over.

The servers of a `dns_pool` come from its `Listing`, which turns the replies of DNS into `members`. All other
servers are in the virtual server's `real_servers`. A `RealServer` is a server's configuration, whose `source`
is "" unless it comes from a pool. A `ServerState` has the results of its health checks, and is `serving` if
the server counts as up.

After a boot, the saved addresses of a pool may belong to other applications. So they *wait for DNS*:

1. The caller begins the wait with `begin_dns_wait`. `awaits_dns` is true for as long as it lasts.
2. Meanwhile `review` sets `awaits_dns` on the leavers and members too, which keeps them out of the table.
3. The caller ends the wait by a review with `has_open_queries=False`, once the query of each pool has been
   answered or has failed, or after a timeout.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.config.model import NetworkCheckConfig, RealServer, VirtualServer
from keepalive_py.health.membership import has_fallen_silent
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.net import Endpoint
from keepalive_py.pools.dns.listing import Listing
from keepalive_py.pools.members import (
    Member,
    can_have,
    order_key,
    pools_of,
    server_of,
    source_of,
    with_servers,
)
from keepalive_py.pools.server_health import Failures

__all__ = ["Leaver", "Observations", "PoolMembership", "listing_key"]

DRAIN_TIMEOUT: Final = 300.0  # seconds, unless the virtual server has its own
# A flow of UDP has no end, and its client does not notice that the server has stopped. So it only gets the
# time for outstanding replies, as at `keepalive-ctl drain`.
UDP_DRAIN_TIMEOUT: Final = 2.0  # seconds
# A connection counts as active only after its handshake, whose packets may have to be repeated once.
MIN_DRAIN_TIME: Final = 2.0  # seconds
ENDING_TIME: Final = 1.0  # seconds; before Linux 5.9 a connection only ends at its next packet
MAX_LEAVERS: Final = 10000  # of a virtual server; a source must not fill the memory by changing all the time


class Leaver(NamedTuple):
    """A server that its source has dropped, and the time at which it entered its present removal state."""

    server: RealServer
    since: float

    def moved_to(self, departure: Departure, now: float) -> Leaver:
        return Leaver(replace(self.server, departure=departure), now)


class Observations(NamedTuple):
    """What this node knows about the servers of a virtual server."""

    now: float
    service: ServiceState | None = None  # None before its start
    connections: Mapping[Endpoint, int] = {}  # the open ones of draining servers, as far as they are known
    # Other nodes rely on this node having the same servers as they have, because of a hashing scheduler or of
    # connection replication. A drain then always lasts `drain_timeout`, so that it ends at the same time on
    # all nodes.
    is_shared: bool = False
    failures: Failures = Failures()  # the servers whose checks fail now, or have failed lately
    has_open_queries: bool = False  # False ends the wait for DNS


def listing_key(pool: DnsPool) -> str:
    """Return the name by which a reload or a restart finds the members of a pool again."""
    return f"{pool.label} {pool.endpoint.family.name}"


class PoolMembership:
    """The servers of one virtual server with pools: those that are listed, and those that are leaving.

    It prevents two kinds of harm:

    - A dropped server that left the table at once would have its connections cut. So it is drained.
    - After an answer that replaces all servers, clients would be refused until the first check of a new
      server has passed. So the old servers are retained (STANDING_IN) until then. That only bridges a gap,
      and is reported as a problem if it lasts.

    The cost falls on this service alone: a leaver needs a check and an entry in the table, and a retained
    server gets clients while it shuts down. So no server is retained while the listed ones can serve.

    A drain ends early only if the number of connections is known to be 0. A failed check does not end it,
    because a server that shuts down closes its port first. Only `drain_timeout` cuts connections.

    A new membership gets its state from `inherit_from` and `add_as_leavers` when the configuration changes,
    or from `restore` and `begin_dns_wait` at a start. After that, call `review` and `update_finishing` when a
    source has changed, and regularly while `needs_polling`.
    """

    def __init__(self, written: VirtualServer) -> None:
        self.written = written  # as configured: with the registered servers, but without those of DNS
        self.effective = written  # what runs; `review` updates it
        self.listings = {listing_key(pool): Listing(pool) for pool in pools_of(written)}
        self.leavers: dict[Endpoint, Leaver] = {}
        self._listed: dict[Endpoint, RealServer] = {}
        # Set by `review`. The protocol can come from the lines of a virtual server group, which only the
        # running service knows.
        self._is_udp = False
        self._finishing_since: list[float] = []  # of each finishing server; set by `update_finishing`
        self.awaits_dns = False
        self._members_at_boot: set[str] = set()  # their names when the wait for DNS began

    # ------------------------------------------------------------ the initial state

    def inherit_from(self, former: PoolMembership, now: float, *, is_reload: bool) -> None:
        """Take over the members and leavers of the previous configuration's membership.

        `is_reload` is False if only the registered servers have changed, and no setting.
        """
        for key, listing in self.listings.items():
            if key in former.listings:
                listing.inherit_from(former.listings[key], now)
        self.awaits_dns = former.awaits_dns
        self._members_at_boot = former._members_at_boot
        for endpoint, leaver in former.leavers.items():
            server = self._with_current_settings(leaver.server) if is_reload else leaver.server
            self.leavers[endpoint] = Leaver(server, leaver.since)

    def add_as_leavers(self, servers: Iterable[RealServer], now: float, *, is_reload: bool) -> None:
        """Make leavers of `servers`, which ran before. `review` undoes that for those still listed."""
        for server in servers:
            if server.endpoint not in self.leavers:
                adapted = self._with_current_settings(server) if is_reload else server
                self._add_leaver(adapted, now)

    def restore(self, leaver: Leaver) -> None:
        """Continue the departure of a server that only the state directory or the kernel's table knows."""
        self.leavers.setdefault(
            leaver.server.endpoint, Leaver(self._with_current_settings(leaver.server), leaver.since)
        )

    def begin_dns_wait(self) -> None:
        """Begin the wait for DNS, if there is a `dns_pool` and any server was restored."""
        if self.listings and (self._member_names() or self.leavers):
            self.awaits_dns = True
            self._members_at_boot = self._member_names()

    def _member_names(self) -> set[str]:
        return {name for listing in self.listings.values() for name in listing.members}

    def _add_leaver(self, server: RealServer, now: float) -> None:
        departure = Departure.STANDING_IN if server.departure is Departure.NONE else server.departure
        self.leavers[server.endpoint] = Leaver(replace(server, departure=departure, awaits_dns=False), now)

    def _with_current_settings(self, server: RealServer) -> RealServer:
        """Return a server of another configuration as this configuration can run it.

        It gets the settings of a pool that could list it. Otherwise it loses its scripts, tracked files, BFD
        sessions and Python checks (`IN_WORKER`), which were only validated for the other configuration.
        """
        for listing in self.listings.values():
            pool = listing.pool
            # Behind a fwmark a server has no port, which the checks of SRV need.
            port = server.endpoint.port or pool.port
            if port and can_have(pool, server.endpoint):
                member = Member(Endpoint(server.endpoint.address, port), server.weight, server.is_backup)
                adapted = server_of(pool, member)
                return replace(adapted, departure=server.departure, is_from_table=server.is_from_table)
        checks = [check for check in server.checks if isinstance(check, NetworkCheckConfig)]
        plain_checks = tuple(check for check in checks if not check.IN_WORKER)
        return replace(server, checks=plain_checks, notify_up=None, notify_down=None)

    # ------------------------------------------------------------ decisions

    def review(self, observed: Observations) -> bool:
        """Update `effective` from the sources, and advance the leavers. Return whether it has changed."""
        self._is_udp = observed.service is not None and observed.service.is_udp
        for listing in self.listings.values():
            listing.review(observed.failures, observed.now)
        self._update_listed(observed)
        self._advance_leavers(observed)
        # End the wait only now: `_advance_leavers` recognizes outdated saved servers only during the wait.
        if not observed.has_open_queries:
            self.awaits_dns = False
        return self._update_effective()

    def _update_listed(self, observed: Observations) -> None:
        """Take the servers that the sources list now. Those that they have dropped become leavers."""
        listed = self._list_servers()
        for endpoint, server in self._listed.items():
            if endpoint not in listed:
                self._add_leaver(server, observed.now)
        self._listed = listed

    def _advance_leavers(self, observed: Observations) -> None:
        """Move each leaver on, and forget those that are gone or listed again."""
        states = {state.rs.endpoint: state for state in observed.service.servers} if observed.service else {}
        must_retain = self._retention_rule(observed, states)
        leavers = {}
        for endpoint, leaver in self.leavers.items():
            if endpoint not in self._listed:
                moved = self._advance(leaver, observed, states.get(endpoint), must_retain)
                if moved is not None:
                    leavers[endpoint] = moved
        # Beyond the limit, the oldest leavers are dropped.
        self.leavers = dict(list(leavers.items())[-MAX_LEAVERS:])

    def _update_effective(self) -> bool:
        servers = _in_order(self._listed.values(), self.leavers.values())
        if self.awaits_dns:
            written = {server.endpoint for server in self.written.real_servers}
            servers = [replace(server, awaits_dns=server.endpoint not in written) for server in servers]
        effective = with_servers(self.written, servers)
        if effective.real_servers == self.effective.real_servers:
            return False
        self.effective = effective
        return True

    def update_finishing(self, observed: Observations, clock_offset: float) -> list[ServerState]:
        """Return the listed servers that have failed their checks, and whose drain is over.

        A drain also ends if the server's host no longer answers at all, because its clients would hang.
        Failed servers that `depool_threshold` keeps in the pool are skipped. Adding
        `clock_offset` converts the event loop's time, which `finishing_since` uses, to the clock of
        `observed.now`.

        Remember the drains that go on. `needs_polling`, `needs_connections` and
        `has_timed_out_drain` know of finishing servers only through this call.
        """
        self._finishing_since = []
        if observed.service is None:
            return []
        finished = []
        for state in observed.service.servers:
            if state.finishing_since is None:
                continue
            if state.kept_despite_failure or state.rs.endpoint not in self._listed:
                continue
            since = state.finishing_since + clock_offset
            if has_fallen_silent(state) or self._is_drained(state.rs.endpoint, since, observed):
                finished.append(state)
            else:
                self._finishing_since.append(since)
        return finished

    def _list_servers(self) -> dict[Endpoint, RealServer]:
        """Return the servers of the file and of the pools. For the same endpoint, the file's server wins."""
        written = self.written.real_servers
        # A `dns_pool` is among the real servers too, as the *pattern* for the settings of its members.
        static_endpoints = {server.endpoint for server in written if not server.is_pattern}
        listed: dict[Endpoint, RealServer] = {}
        for entry in written:
            if isinstance(entry, DnsPool):
                for server in self.listings[listing_key(entry)].servers():
                    if server.endpoint not in static_endpoints:
                        listed.setdefault(server.endpoint, server)
            else:
                listed[entry.endpoint] = entry
        return listed

    def _retention_rule(
        self, observed: Observations, states: Mapping[Endpoint, ServerState]
    ) -> Callable[[RealServer], bool]:
        """Return a function that tells whether a leaver must be retained, because the listed servers cannot
        yet do without it."""
        if observed.service is None:
            return lambda server: True  # no check has run yet
        if self._are_boot_members_outdated():
            return lambda server: False  # the saved servers are outdated, and have no clients to keep
        quorum = max(1, self.written.quorum - self.written.hysteresis)
        return _Retention(self.listings.values(), self._listed.values(), states, quorum).is_needed

    def _are_boot_members_outdated(self) -> bool:
        return self.awaits_dns and self._member_names() != self._members_at_boot

    def _advance(
        self,
        leaver: Leaver,
        observed: Observations,
        state: ServerState | None,
        must_retain: Callable[[RealServer], bool],
    ) -> Leaver | None:
        """Return the leaver as it is now, or None if it is gone."""
        departure = leaver.server.departure
        if departure is Departure.ENDED:
            return leaver if observed.now - leaver.since < ENDING_TIME else None
        if departure is Departure.DRAINING:
            return self._advance_drain(leaver, observed)
        return self._advance_standing_in(leaver, observed, state, must_retain)

    def _advance_standing_in(
        self,
        leaver: Leaver,
        observed: Observations,
        state: ServerState | None,
        must_retain: Callable[[RealServer], bool],
    ) -> Leaver | None:
        """Retain the leaver while it works and is needed. Then drain it, unless no table can have it."""
        server = leaver.server
        is_serving = state is None or state.serving
        has_dns_replied = all(listing.has_reply for listing in self.listings.values())
        # DNS has dropped the server and its checks have failed lately. If they pass again, another
        # application may have its address, so it is not retained.
        may_be_reused = has_dns_replied and server.endpoint in observed.failures.recent
        if is_serving and not may_be_reused and must_retain(server):
            return leaver
        is_finishing = state is not None and state.finishing_since is not None
        may_be_in_table = is_serving or is_finishing or server.inhibit_on_failure
        if may_be_in_table or observed.is_shared:  # if shared, it may be in another node's table
            return leaver.moved_to(Departure.DRAINING, observed.now)
        return None  # its checks have taken it out of the table already

    def _advance_drain(self, leaver: Leaver, observed: Observations) -> Leaver | None:
        endpoint = leaver.server.endpoint
        if not self._is_drained(endpoint, leaver.since, observed):
            return leaver
        is_known_to_be_idle = observed.connections.get(endpoint) == 0
        if is_known_to_be_idle:
            return None  # ENDED is only needed to cut remaining connections
        return leaver.moved_to(Departure.ENDED, observed.now)

    def _is_drained(self, endpoint: Endpoint, since: float, observed: Observations) -> bool:
        drained_for = observed.now - since
        if drained_for >= self.drain_timeout:
            return True
        return (
            observed.connections.get(endpoint) == 0
            and drained_for >= MIN_DRAIN_TIME
            and not observed.is_shared
        )

    # ------------------------------------------------------------ questions

    @property
    def drain_timeout(self) -> float:
        if self.written.drain_timeout is not None:
            return self.written.drain_timeout
        return UDP_DRAIN_TIMEOUT if self._is_udp else DRAIN_TIMEOUT

    @property
    def needs_polling(self) -> bool:
        """Whether time, checks or connections can change the membership while its sources stay the same."""
        if self.leavers or self._finishing_since or self.awaits_dns:
            return True
        return any(listing.needs_polling for listing in self.listings.values())

    def leavers_in(self, departure: Departure) -> list[Leaver]:
        return [leaver for leaver in self.leavers.values() if leaver.server.departure is departure]

    def needs_connections(self, now: float, *, is_shared: bool) -> bool:
        """Return whether the next review depends on the number of connections."""
        # With `is_shared`, no drain ends before its timeout, so the counts do not matter until then.
        return self._has_drained_for(self.drain_timeout if is_shared else 0.0, now)

    def has_timed_out_drain(self, now: float) -> bool:
        return self._has_drained_for(self.drain_timeout, now)

    def _has_drained_for(self, seconds: float, now: float) -> bool:
        draining_since = [leaver.since for leaver in self.leavers_in(Departure.DRAINING)]
        return any(now - since >= seconds for since in (*draining_since, *self._finishing_since))


class _Retention:
    """Decides which leavers still get new clients, from the health of the listed servers at one review.

    For example, DNS replaces A and B by C and D, which are down until their first checks. A and B are needed
    until at least half of the listed primary servers are up, and their weights reach the quorum. Here C or D
    alone is enough, unless its weight is below the quorum.
    """

    def __init__(
        self,
        listings: Collection[Listing],
        listed: Iterable[RealServer],
        states: Mapping[Endpoint, ServerState],
        quorum: int,
    ) -> None:
        self._states = states
        self._sources_with_members = {source_of(listing.pool) for listing in listings if listing.members}
        self._has_empty_pool = any(not listing.members for listing in listings)
        weighted = [server for server in listed if server.weight]
        self._lacks_capacity = self._are_too_few_up(weighted, quorum)
        # Retaining a leaver helps only if a server of a pool can still come up.
        self._can_improve = any(server.source and not self._is_up(server) for server in weighted)
        self._is_backup_up = any(server.is_backup and self._is_up(server) for server in weighted)

    def is_needed(self, leaver: RealServer) -> bool:
        if self._has_empty_pool and leaver.source not in self._sources_with_members:
            return True  # a pool has no members yet, and its first answer may list this server
        if leaver.is_backup and self._is_backup_up:
            return False
        return self._lacks_capacity and self._can_improve

    def _are_too_few_up(self, servers: Iterable[RealServer], quorum: int) -> bool:
        primaries = [server for server in servers if not server.is_backup]
        up = [server for server in primaries if self._is_up(server)]
        lacks_quorum = sum(server.weight for server in up) < quorum
        are_most_down = 2 * len(up) < len(primaries)
        return lacks_quorum or are_most_down

    def _is_up(self, server: RealServer) -> bool:
        state = self._states.get(server.endpoint)
        if state is None:  # the server is new, and the running service does not have it yet
            return not server.checks
        return state.serving


def _in_order(listed: Iterable[RealServer], leavers: Iterable[Leaver]) -> list[RealServer]:
    """Return all servers. A leaver is placed where its source would list it, so that no server has to
    move and all nodes have the same order.

    With the listed servers [a1, a3, static] and the leavers a2 and b1, of the sources a and b, the result
    is [a1, a2, a3, static, b1].
    """
    groups: list[list[RealServer]] = []  # adjacent servers of one source, or a single static server
    for server in listed:
        if groups and server.source and groups[-1][0].source == server.source:
            groups[-1].append(server)
        else:
            groups.append([server])
    last_group_of = {group[0].source: group for group in groups if group[0].source}
    leaving_of: dict[str, list[RealServer]] = {}
    for leaver in leavers:
        leaving_of.setdefault(leaver.server.source, []).append(leaver.server)
    for source, leaving in sorted(leaving_of.items()):
        if source not in last_group_of:
            last_group_of[source] = []
            groups.append(last_group_of[source])
        last_group_of[source] += leaving
        last_group_of[source].sort(key=lambda server: order_key(server.endpoint))
    return [server for group in groups for server in group]
