"""Adds and removes real servers without a reload, as DNS and the cluster's registrations change.

```
DNS answer, failed check or timer -> `_review_loop` -> `PoolMembership.review` -> `Reloader.change_pools`
start, reload or registration     -> `start`, `fill` -> `PoolMembership.review` -> the configuration to run
```

A `PoolMembership` has the servers of one virtual server, with a `Listing` of the members of each `dns_pool`.
A `Follower` polls one DNS query. A server that its source has dropped is a `Leaver`: it may be retained until
enough listed servers are up, and is then drained. A *review* decides which servers a membership has now.

The *written* configuration is that of the files, where a `dns_pool` is only a placeholder. The *effective*
one has the present servers, and is the one that runs. A `key` is a string that identifies a virtual server
and its membership.

For example, when DNS replaces the only server A by B, successive reviews give A these values of `departure`:

    B is not up yet                              STANDING_IN   A is retained, and still gets new clients
    B is up                                      DRAINING      A keeps only its open connections
    A is still in use after `drain_timeout`      ENDED         those connections are ended

A server that fails its checks while it is still listed is not a leaver. It may be shutting down, so it can
stay in the table with weight 0 until its connections end. It is then *finishing* (`finishing_since`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.cluster import cluster_of
from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.reasons import Reason, ReasonKind
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.remaining import count_of_server, keys_of
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.dataplane.interface import ServiceCounters
from keepalive_py.dataplane.layer import counters_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.events import CheckFailed, Event, ServerDown
from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.service_state import ServiceState
from keepalive_py.net import Endpoint
from keepalive_py.plan.hashing import HASHING
from keepalive_py.plan.table import Destination, ServiceKey
from keepalive_py.pools.dns.answers import Resolver
from keepalive_py.pools.dns.follower import Follower, Subscription, subscription_of
from keepalive_py.pools.dns.followers import Followers
from keepalive_py.pools.dns.listing import Listing
from keepalive_py.pools.members import can_have, destinations_of, pools_of
from keepalive_py.pools.membership import Leaver, Observations, PoolMembership
from keepalive_py.pools.memberships import PoolMemberships
from keepalive_py.pools.problems import listing_problems, retained_server_problems
from keepalive_py.pools.registered import RegisteredServers
from keepalive_py.pools.saved import (
    SavedMembership,
    read_memberships,
    restore_membership,
    snapshot_of,
    write_memberships,
)
from keepalive_py.pools.server_health import failures_of
from keepalive_py.problem import Problem
from keepalive_py.system import clocks, log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.late_imports import ProgramReplaced
from keepalive_py.system.pacing import FOLLOW_UP, Pace
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.switch_interval import TimeSlice
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["LivePools"]

GATHER_TIME: Final = 0.05  # seconds in which several answers are applied together
HANDOVER_INTERVAL: Final = 0.25  # seconds between two reviews while servers are retained or wait for DNS
DRAIN_INTERVAL: Final = 1.0  # seconds between two reviews while anything else needs polling
SAVE_INTERVAL: Final = 1.0  # minimum seconds between two saves by `_save_loop`
FIRST_ANSWER_TIMEOUT: Final = 3.0  # seconds for which saved servers wait after a start with an empty table
MAX_DUTY_CYCLE: Final = 0.05  # of the time that counting connections may take

DEPARTURE_TEXTS: Final = {
    Departure.STANDING_IN: "is not listed, and serves until enough listed servers are up",
    Departure.DRAINING: "has left its source, draining it",
    Departure.ENDED: "is still in use after drain_timeout, ending its connections",
}

Counters = Mapping[ServiceKey, ServiceCounters]


class LivePools(Component):
    """The component that keeps the real servers of the running configuration in step with their sources.

    It is idle while no virtual server has a pool. `pools.membership.PoolMembership` explains why its actions
    are safe.
    """

    name: ClassVar[str] = "pools"

    def __init__(
        self,
        reloader: Reloader,
        balancer: LoadBalancer,
        state: StateDirectory,
        open_resolver: Callable[[], Awaitable[Resolver]],
    ) -> None:
        self._reloader = reloader
        self._balancer = balancer
        self._state = state
        self._memberships = PoolMemberships()
        self._followers = Followers(open_resolver, self._on_dns_change)
        self.look_up = self._followers.look_up

        # The keys of the memberships that use each DNS query, and of those that need a review.
        self._subscribers: dict[Subscription, list[str]] = {}
        self._keys_with_dns_changes: set[str] = set()
        self._keys_with_failures: set[str] = set()

        # Until this time (of `_now`), saved servers wait for the first DNS answers. The first `configure`
        # sets it, because the queries begin there.
        self._answer_deadline = math.inf
        self._is_replicated = False  # whether the configuration has session replication
        self._condition = Condition()  # shows the problems of the pools in the status
        self._wake = asyncio.Event()  # wakes `_review_loop`

        # Reading the connection counts of draining servers is rate-limited.
        self._count_pace = Pace(FOLLOW_UP, share=MAX_DUTY_CYCLE, interval=0)
        self._next_count_at = 0.0  # on the clock of `_now`

        # The memberships as they are in the state directory, and the signal to save them again.
        self._saved: dict[str, SavedMembership] = {}
        self._is_unsaved = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []  # the two loops; empty if there has never been a pool
        # Unix time minus the event loop's time, measured once.
        self._clock_offset = clocks.now() - asyncio.get_running_loop().time()

    def _now(self) -> float:
        """Return Unix time, so that saved times mean the same to the next process, but without the jumps of
        the system's clock."""
        return asyncio.get_running_loop().time() + self._clock_offset

    # ------------------------------------------------------------ start and reload

    async def start(self) -> None:
        """Give the running configuration the servers that the last process had.

        Call this after the kernel's table has been read, because servers are restored from the table too.
        """
        running = self._reloader.running
        loaded = running.loaded
        self._configure_memberships(loaded, is_reload=True)
        if self._memberships.by_key or cluster_of(running.written.extensions):
            self._saved = await asyncio.to_thread(read_memberships, self._state)
            await self._restore(running.written)
        await self._review(list(self._memberships.by_key), counters={})
        running.replace(loaded, self._memberships.effective())

    async def _restore(self, written: Config) -> None:
        """Fill the memberships with the saved servers, then with those in the kernel's table. The table may
        have newer servers, and there may be no state directory."""
        time_slice = TimeSlice()
        self._restore_saved()
        table = self._balancer.writer.mirror.present
        marks = await self._balancer.desired.allocate_fwmarks(written, table)
        for membership in self._memberships.by_key.values():
            pools = pools_of(membership.written)
            destinations = destinations_of(membership.written, written, table, marks)
            # With an empty table, as after a boot, the saved addresses may belong to other applications by
            # now. So they stay out of the table until DNS has replied.
            if not destinations:
                membership.begin_dns_wait()
            for destination in destinations:
                if any(can_have(pool, destination.endpoint) for pool in pools):
                    membership.restore(Leaver(_as_leaving_server(destination), self._now()))
            await time_slice.checkpoint()

    def _restore_saved(self) -> None:
        for key, saved in self._saved.items():
            membership = self._memberships.by_key.get(key)
            # Saved servers without a DNS listing belong to a registered pool. If its last server was leaving,
            # the configuration alone gives no membership, so create one in which the drain can finish.
            if membership is None and not saved.listings:
                membership = self._memberships.require(key)
            if membership is not None:
                restore_membership(membership, saved, self._now())

    async def fill(self, loaded: LoadedConfig, *, is_reload: bool) -> Config:
        """Return the new configuration with the servers of its pools filled in.

        The caller holds the lock of the reloader.
        """
        await self._review(self._configure_memberships(loaded, is_reload=is_reload), counters={})
        return self._memberships.effective()

    def _configure_memberships(self, loaded: LoadedConfig, *, is_reload: bool) -> list[str]:
        """Update the memberships for a configuration, and return the keys of those that need a review.

        `is_reload` is false if only the registered servers have changed. A start counts as a reload.
        """
        written = loaded.config
        assert written is not None
        registered = None
        if cluster_of(written.extensions):
            inputs = loaded.capture.inputs
            registered = (
                RegisteredServers(inputs.pools, inputs.texts.values()) if inputs else RegisteredServers({})
            )
        self._is_replicated = session_replication_of(written.extensions) is not None
        changed = self._memberships.configure(written, registered, self._now(), is_reload=is_reload)
        self._subscribers = {}
        for key, membership in self._memberships.by_key.items():
            for listing in membership.listings.values():
                self._subscribers.setdefault(subscription_of(listing.pool), []).append(key)
        self._keys_with_dns_changes.update(changed)
        # A start or a reload can bring failed servers without an event.
        self._keys_with_failures.update(changed)
        return changed

    async def review_reload(self, config: Config) -> list[Reason]:
        """Object to a reload that needs a DNS resolver if none can be opened. This reviews no membership."""
        if any(vs.has_dns_pools for vs in config.virtual_servers):
            try:
                await self._followers.require_resolver()
            except ProgramReplaced as error:
                return [Reason(ReasonKind.NEEDS_RESTART, str(error))]
            except KeepaliveError as error:
                return [Reason(ReasonKind.BLOCKER, str(error))]
        return []

    async def configure(self, config: Config) -> None:
        """Poll the DNS queries that `start` or `fill` has found in this configuration."""
        await self._followers.follow(self._subscribers)
        self._answer_deadline = min(self._answer_deadline, self._now() + FIRST_ANSWER_TIMEOUT)
        self._review_soon()

    async def follow_pools(self, change: PoolChange) -> None:
        # A server may have rejoined its pool in the failed state, so review these memberships for failures.
        # `keys_like` gives several keys if the file defines one service in several blocks.
        for vs in change.after.virtual_servers:
            self._keys_with_failures.update(self._memberships.keys_like(vs))
        self._review_soon()

    def _review_soon(self) -> None:
        if not self._tasks and (self._memberships.by_key or self._saved):
            self._tasks.append(start_task(self._review_loop(), self.name))
            self._tasks.append(start_task(self._save_loop(), "saved pools"))
        self._wake.set()

    async def release(self, *, keep_table: bool) -> None:
        await cancel_and_wait(self._tasks)
        await self._followers.close()
        if self._tasks:
            await self._save()
        self._condition.forget()

    # ------------------------------------------------------------ between reloads

    def _on_dns_change(self, subscription: Subscription) -> None:
        self._keys_with_dns_changes.update(self._subscribers.get(subscription, ()))
        self._wake.set()

    def on_events(self, events: Sequence[Event]) -> None:
        """Request a review when a server from a pool fails. Only such a server has a `source`."""
        for event in events:
            if isinstance(event, CheckFailed | ServerDown) and event.rs.source:
                self._keys_with_failures.update(self._memberships.keys_like(event.vs))
                self._wake.set()

    async def _review_loop(self) -> None:
        """Review the memberships after each wake-up, and at intervals while one of them needs polling."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._review_interval()):
                    await self._wake.wait()
                # Let further answers arrive, unless saved servers are waiting for this one.
                if not any(membership.awaits_dns for membership in self._memberships.by_key.values()):
                    await asyncio.sleep(GATHER_TIME)
            self._wake.clear()
            async with self._reloader.lock:
                with log.attempt("the change of pools"):
                    await self._review_and_apply()

    def _review_interval(self) -> float | None:
        """Return the seconds until the next review; None while only a change can make one necessary."""
        polled = [membership for membership in self._memberships.by_key.values() if membership.needs_polling]
        if any(
            membership.awaits_dns or membership.leavers_in(Departure.STANDING_IN) for membership in polled
        ):
            return HANDOVER_INTERVAL
        return DRAIN_INTERVAL if polled else None

    async def _review_and_apply(self) -> None:
        memberships = self._memberships.by_key
        changed = self._keys_with_dns_changes | self._keys_with_failures
        self._keys_with_failures = set()
        keys = [key for key, membership in memberships.items() if membership.needs_polling or key in changed]
        await self._review(keys, await self._read_counters(keys))
        effective = self._memberships.effective()
        running = self._reloader.running
        if effective.virtual_servers != running.config.virtual_servers:
            await self._reloader.change_pools(running.loaded, effective)
        self._condition.set(self._find_problems())
        self._is_unsaved.set()

    async def _read_counters(self, keys: list[str]) -> Counters:
        """Return the counters of these pools if a drain depends on them, and {} if they are unknown.

        Reads are rate-limited by `_next_count_at`, except when a drain has reached its timeout.
        """
        began = self._now()
        memberships = [self._memberships.by_key[key] for key in keys]
        is_needed = any(
            membership.needs_connections(began, is_shared=self._drains_in_lockstep(membership))
            for membership in memberships
        )
        is_timed_out = any(membership.has_timed_out_drain(began) for membership in memberships)
        is_due = is_needed and began >= self._next_count_at
        if not is_timed_out and not is_due:
            return {}
        services = self._memberships.pair_with(self._balancer.services)
        service_keys = keys_of(self._balancer, [services[key] for key in keys if key in services])
        try:
            return await counters_of(self._balancer.writer.dataplane, service_keys)
        except (KeepaliveError, OSError):
            return {}  # the drains last until their timeout
        finally:
            self._next_count_at = began + self._count_pace.after(self._now() - began)

    def _drains_in_lockstep(self, membership: PoolMembership) -> bool:
        """Return whether a drain has to last equally long on all nodes. That is so with a hashing scheduler,
        where a server with weight 0 still has its share of the hashes, and with replication, where the
        removal of a server deletes the replicas of its connections.

        The membership gets this as `is_shared`, and then lets each drain last the whole `drain_timeout`.
        """
        return membership.written.scheduler in HASHING or self._is_replicated

    # ------------------------------------------------------------ reviews

    async def _review(self, keys: Iterable[str], counters: Counters) -> None:
        """Let these memberships update their `effective` servers. The caller makes the result run."""
        services = self._memberships.pair_with(self._balancer.services)
        time_slice = TimeSlice()
        for key in keys:
            membership = self._memberships.by_key[key]
            service = services.get(key)
            self._apply_dns_replies(key, membership)
            observations = self._observe(membership, service, counters)
            is_changed = membership.review(observations)
            if service is not None:
                if is_changed:
                    log_changes(service.vs, membership.effective)
                self._remove_finished(membership, service, observations)
            await time_slice.checkpoint()

    def _listings_with_followers(self, membership: PoolMembership) -> Iterator[tuple[Listing, Follower]]:
        for listing in membership.listings.values():
            follower = self._followers.get(subscription_of(listing.pool))
            if follower is not None:
                yield listing, follower

    def _apply_dns_replies(self, key: str, membership: PoolMembership) -> None:
        """Pass the latest DNS answers and failures to the membership, if there are new ones."""
        if key not in self._keys_with_dns_changes:
            return
        self._keys_with_dns_changes.discard(key)
        for listing, follower in self._listings_with_followers(membership):
            # `answer` is the last good one. It is denied if a later reply was NXDOMAIN or empty.
            if follower.answer is not None and not follower.is_denied:
                listing.take_answer(membership.written, follower.answer, self._now())
            if follower.failure is not None:
                listing.take_failure(self._now(), is_denied=follower.is_denied)

    def _observe(
        self, membership: PoolMembership, service: ServiceState | None, counters: Counters
    ) -> Observations:
        """Collect what a review needs. `service` is None for a virtual server that does not run yet."""
        now = self._now()
        replies = sum(
            bool(follower.answer or follower.failure)
            for _, follower in self._listings_with_followers(membership)
        )
        is_pending = replies < len(membership.listings) and now < self._answer_deadline
        in_lockstep = self._drains_in_lockstep(membership)
        if service is None:
            return Observations(now, is_shared=in_lockstep, has_open_queries=is_pending)
        loop_time = now - self._clock_offset
        failures = failures_of(service, loop_time)
        connections = self._count_connections(service, counters) if counters else {}
        return Observations(
            now,
            service,
            connections,
            is_shared=in_lockstep,
            failures=failures,
            has_open_queries=is_pending,
        )

    def _remove_finished(
        self, membership: PoolMembership, service: ServiceState, observations: Observations
    ) -> None:
        """End the drain of listed servers that have failed and were only finishing their connections."""
        finished = membership.update_finishing(observations, self._clock_offset)
        for server in finished:
            server.finishing_since = None
        if finished:  # have the table of this service written again
            self._balancer.on_pools_changed([service], ())

    def _count_connections(self, service: ServiceState, counters: Counters) -> dict[Endpoint, int]:
        """Return the connections of the draining and the finishing servers, where the count is known."""
        connections = {}
        for index, server in enumerate(service.servers):
            if server.rs.departure is Departure.DRAINING or server.finishing_since is not None:
                count = count_of_server(self._balancer, service, index, counters).connections
                if count is not None:
                    connections[server.rs.endpoint] = count
        return connections

    def _find_problems(self) -> Iterator[Problem]:
        for membership in self._memberships.by_key.values():
            for listing, follower in self._listings_with_followers(membership):
                yield from listing_problems(membership, listing, follower.answer, follower.failure)
            yield from retained_server_problems(membership, self._now())

    # ------------------------------------------------------------ the state directory

    async def _save_loop(self) -> None:
        """Save in a task of its own, so that a slow disk delays no change of the table."""
        while True:
            await self._is_unsaved.wait()
            self._is_unsaved.clear()
            with log.attempt("the saved pools"):
                await self._save()
            await asyncio.sleep(SAVE_INTERVAL)

    async def _save(self) -> None:
        memberships = self._memberships.by_key
        snapshots = {
            key: snapshot_of(membership)
            for key, membership in memberships.items()
            if membership.listings or membership.leavers
        }
        has_state_directory = bool(self._state)
        if has_state_directory and snapshots != self._saved:
            await asyncio.to_thread(write_memberships, self._state, snapshots)
            self._saved = snapshots


def _as_leaving_server(destination: Destination) -> RealServer:
    """Convert an entry of the kernel's table. With a weight it goes on serving, otherwise draining."""
    return RealServer(
        endpoint=destination.endpoint,
        weight=destination.weight or 1,
        forwarding=destination.forwarding,
        tunnel=destination.tunnel,
        departure=Departure.STANDING_IN if destination.weight else Departure.DRAINING,
        is_from_table=True,
    )


def log_changes(before: VirtualServer, after: VirtualServer) -> None:
    """Log the servers that join or begin to leave. The load balancer logs those that it removes."""
    departures = {server.endpoint: server.departure for server in before.real_servers}
    service = vs_name(after)
    joined = 0
    for server in after.real_servers:
        if departures.get(server.endpoint) is server.departure:
            continue
        if server.departure is Departure.NONE:
            joined += bool(server.source)
        else:
            name = rs_name(after, server.endpoint)
            log.info(
                f"Server {name} of VS {service} {DEPARTURE_TEXTS[server.departure]}",
                service=service,
                server=name,
            )
    if joined:
        log.info(f"{joined} server(s) joined the pool of VS {service}", service=service)
