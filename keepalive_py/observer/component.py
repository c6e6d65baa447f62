"""The daemon's component for `observe_clients` and `redispatch`.

Rules in the kernel count the TCP handshakes of real clients. A server whose clients fail is *ejected*: taken
out of its pool, whatever its health checks say. This module connects the parts that do that:

- `Members` is an index of the observed services and their servers.
- `Source` writes the kernel's rules and reads their counters. `_rules_loop` keeps the rules up to date.
  On a host that cannot have these rules, the source reads the counters of IPVS instead.
- `Watch` *probes* suspect servers by connecting to them, and ejects those that fail. `_poll_loop` drives it.
- `Totals` sums the handshakes for the displays. `_totals_loop` feeds it.

Each loop is a `Condition`, which repeats a function and reports the problems that the function returns.
`keep` starts a loop and awaits its first run, `start` does not wait, and `wake` causes a run at once. If the
function raises, the loop reports UNOBSERVED.

With `redispatch` the rules hold back (drop) a server's refusals of connections, so that its clients try again
and get another server. A server is *alone* if there is no other server for its clients, and *stuck* if its
clients fail but it cannot be ejected. Holding back would be of no use in both cases, so such a server is
*released*: its refusals reach the clients at once.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.pool_change import PoolChange, have_same_settings
from keepalive_py.dataplane.capabilities import HANDSHAKE_RULES, OBSERVING, Capabilities
from keepalive_py.health.events import Event
from keepalive_py.health.messages.names import rs_name, vs_label
from keepalive_py.health.service_state import Ejection, ServerState, ServiceState
from keepalive_py.observer.source import Reading, Source
from keepalive_py.observer.targets import ForwardingMode, Members, is_observable, names_of
from keepalive_py.observer.totals import Totals
from keepalive_py.observer.watch import Pools, Watch
from keepalive_py.problem import Problem, Severity, merged, server_place
from keepalive_py.system import registry
from keepalive_py.system.conditions import Condition
from keepalive_py.system.pacing import ROUTINE, Pace
from keepalive_py.system.switch_interval import short_switch_interval

__all__ = ["Observer"]

STUCK_INTERVAL: Final = 1.0  # s
READ_INTERVAL: Final = 2.0  # s
READ_SHARE: Final = 0.004  # of a processor, for reading all counters
UNOBSERVED: Final = Problem(
    "clients_unobserved",
    "observe_clients or redispatch does not work; the checks go on",
    remedy="fix the cause, or remove the keywords",
)
STUCK: Final = Problem(
    "clients_fail",
    "clients fail at a server that cannot be ejected, because too few others serve",
    remedy="fix the server, or drain it",
    severity=Severity.CRITICAL,
)


class _ReleasedServers:
    """The result of `_find_released`, with the arguments from which it was computed."""

    def __init__(self) -> None:
        self.names: set[tuple[ForwardingMode, bytes]] = set()
        self._members = Members()  # each reload and each change of pools gives a new object
        self._alone_or_stuck: set[ServerState] = set()

    def is_based_on(self, members: Members, alone_or_stuck: set[ServerState]) -> bool:
        return members is self._members and alone_or_stuck == self._alone_or_stuck

    def update(self, members: Members, alone_or_stuck: set[ServerState]) -> None:
        if not self.is_based_on(members, alone_or_stuck):
            self._members = members
            self._alone_or_stuck = alone_or_stuck
            self.names = _find_released(members, alone_or_stuck)


class Observer(Component):
    """Keeps the rules that observe clients, runs the detector, and reports its problems.

    `denied` returns the packets that access lists have dropped, and `is_dropping` whether a limit drops
    clients of a service. `create_source` returns the access to the kernel's counters."""

    name = "observer"

    def __init__(
        self,
        create_source: Callable[[], Source],
        capabilities: Capabilities,
        pools: Pools,
        denied: Callable[[], Awaitable[Mapping[str, int]]],
        is_dropping: Callable[[VirtualServer], bool] = lambda vs: False,
    ) -> None:
        self._create_source = create_source
        self._capabilities = capabilities
        self._has_rules = True
        self._source = create_source()
        self._pools = pools
        self._count_denied = denied
        self._is_dropping = is_dropping
        self._rules_loop = Condition()
        self._poll_loop = Condition()
        self._totals_loop = Condition()
        self._watch = Watch(self._source, pools, self._rules_loop.wake)
        self._config = Config()
        # The configuration of each observed service at the time when the current `Members` were built.
        self._indexed_configs: dict[ServiceState, VirtualServer] = {}
        self.totals = Totals(self._config, Members())
        self._released = _ReleasedServers()
        self._unobservable: list[Problem] = []
        self._read_pace = Pace(ROUTINE, share=READ_SHARE, interval=READ_INTERVAL)

    async def configure(self, config: Config) -> None:
        services = [service for service in self._pools.services() if service.vs.observe_clients]
        if not services or self._capabilities.lack(OBSERVING):
            await self.release(keep_table=False)
            return
        await self._choose_source()
        await self._totals_loop.pause()
        unchanged = self._find_unchanged(config, services)
        members = await self._build_members(config, services, unchanged)
        are_all_unchanged = len(unchanged) == len(services) == len(self._watch.members.services)
        if are_all_unchanged:
            self._continue_observing(members, changed=())
        else:
            self._restart_observing(config, members, unchanged)
        self._config = config
        self._indexed_configs = {service: service.vs for service in services}
        self._unobservable = _find_unobservable(config)
        await self._start_loops()

    async def _choose_source(self) -> None:
        """Replace the source if the rules that count handshakes have become possible or impossible."""
        has_rules = not self._capabilities.lack(HANDSHAKE_RULES)
        if has_rules != self._has_rules:
            await self.release(keep_table=False)
            self._source = self._create_source()
            self._has_rules = has_rules
            self._watch = Watch(self._source, self._pools, self._rules_loop.wake)

    def _continue_observing(self, members: Members, *, changed: Sequence[ServiceState]) -> None:
        """Take a new index, and let running probes go on. The `changed` services have other servers now."""
        self._watch.change_members(members)
        self.totals.change_members(members, changed)

    def _restart_observing(self, config: Config, members: Members, unchanged: set[ServiceState]) -> None:
        """Take a new index, and end all running probes."""
        # With session replication, a server's answer can pass another node, where our rules do not see it.
        sees_all_answers = session_replication_of(config.extensions) is None
        self._watch.configure(members, sees_all_answers=sees_all_answers, unchanged=unchanged)
        self.totals = self.totals.after_reload(config, members)

    async def _build_members(
        self, config: Config, services: list[ServiceState], unchanged: set[ServiceState]
    ) -> Members:
        """Index the observed servers: incrementally if only pools have changed, else from scratch."""
        has_same_services = services == self._watch.members.services
        if has_same_services and PoolChange.between(self._config, config):
            former = {
                service: vs for service, vs in self._indexed_configs.items() if service not in unchanged
            }
            return await asyncio.to_thread(self._watch.members.after_change, former)
        return await asyncio.to_thread(Members, services, config.local_address_groups)

    async def _start_loops(self) -> None:
        await self._rules_loop.keep(self._update_rules, UNOBSERVED, every=STUCK_INTERVAL)
        await self._poll_loop.pause()
        # `poll` itself waits for the source, so this loop needs no pause.
        self._poll_loop.start(self._watch.poll, UNOBSERVED, every=0)
        # Read at once, unless the pause is longer than usual because reading is expensive on this node.
        is_due = self._read_pause() == READ_INTERVAL
        self._totals_loop.start(self._read_totals, UNOBSERVED, every=self._read_pause, is_due=is_due)

    def _read_pause(self) -> float:
        return max(READ_INTERVAL, int(self._read_pace.remaining))

    def _find_unchanged(self, config: Config, services: Sequence[ServiceState]) -> set[ServiceState]:
        """Return the services that a reload leaves as they are: none if it changes a global setting."""
        if not have_same_settings(self._config, config):
            return set()
        return {service for service in services if self._indexed_configs.get(service) == service.vs}

    async def follow_pools(self, change: PoolChange) -> None:
        """Update the observed servers after a change of dynamic pools.

        A change of a service that is not observed matters too, because that service may share a server with
        an observed one.
        """
        if not self._watch.members.services:
            return
        services = self._pools.services()
        changed = [services[index] for index in change.indexes if services[index] in self._indexed_configs]
        members = self._watch.members.after_change(
            {service: self._indexed_configs[service] for service in changed}
        )
        self._continue_observing(members, changed=changed)
        self._config = change.config
        self._indexed_configs.update((service, service.vs) for service in changed)
        if change.alters(_find_unobservable):
            self._unobservable = _find_unobservable(change.config)
        self._rules_loop.wake()

    async def release(self, *, keep_table: bool) -> None:
        """Stop observing. This hook of `Component` is unrelated to released servers."""
        if self._watch.members.services:
            for condition in (self._rules_loop, self._poll_loop, self._totals_loop):
                await condition.end()
            await self._watch.close()
            await self._source.close()
            self._indexed_configs = {}

    def on_events(self, events: Sequence[Event]) -> None:
        """Update the rules, unless they were made for exactly the servers that are alone now.

        Finding the stuck servers reads the kernel's counters, so that is left to `_update_rules`.
        """
        members = self._watch.members
        if members.services and not self._released.is_based_on(members, self._find_alone()):
            self._rules_loop.wake()

    def problems(self) -> list[Problem]:
        return merged(self._ejections())

    def _ejections(self) -> Iterator[Problem]:
        what = "the server is ejected, because its clients fail"
        for service in self._watch.members.services:
            if not service.ejected:
                continue
            for server in service.servers:
                if server.ejection is not None:
                    where = _location(service, server)
                    yield Problem(
                        "server_ejected",
                        what,
                        where,
                        str(server.ejection),
                        self._remedy(service, server.ejection),
                    )

    def _remedy(self, service: ServiceState, ejection: Ejection) -> str:
        local = ejection.local_address
        if local is None:
            return "fix the server; it returns by itself"
        if not self._pools.gets_answers(service.vs, local):
            return (
                f"none; whether the server works again is unknown until this node gets the answers to {local}"
            )
        return (
            f"give the server a route to {local} through this node, and admit that address in its firewall; "
            "it returns by itself"
        )

    def _find_alone(self) -> set[ServerState]:
        """Return each server that is the only usable one of a service with `redispatch`.

        A service with an ejected server is left out, because that server may return and take the clients.
        """
        alone: set[ServerState] = set()
        for service in self._watch.members.services:
            if service.usable == 1 and service.vs.redispatch and not service.ejected:
                alone.update(server for server in service.servers if server.is_usable)
        return alone

    async def _update_rules(self) -> list[Problem]:
        members = self._watch.members
        alone_or_stuck = self._find_alone()
        stuck = self._watch.find_stuck()
        alone_or_stuck.update(server for _, server, _ in stuck)
        self._released.update(members, alone_or_stuck)
        await self._source.keep(self._config, members, self._released.names)
        return self._unobservable + [
            replace(STUCK, where=_location(service, server), evidence=reason.value)
            for service, server, reason in stuck
        ]

    async def _read_totals(self) -> list[Problem]:
        totals = self.totals
        # Reading all counters is expensive and only feeds displays, so it is skipped while the daemon is
        # busy.
        if registry.current().busy_period.is_on:
            return list(self._lost_syns(totals))
        denied = await self._count_denied()

        def read(source: Source) -> tuple[Reading, float]:
            began = time.thread_time()
            return source.read_all(), time.thread_time() - began

        with short_switch_interval():
            reading, cost = await asyncio.to_thread(read, self._source)
        await totals.update(reading, denied)
        self._read_pace.after(cost)  # sets the next pause in proportion to the cost
        return list(self._lost_syns(totals))

    def _lost_syns(self, totals: Totals) -> Iterator[Problem]:
        """Yield a problem for each service at which SYNs arrive that are not seen leaving for a server."""
        for service, (arrived, sent) in totals.lost.items():
            if self._is_dropping(service.vs):  # a limit explains the missing SYNs, and has its own warning
                continue
            servers = [server.rs for server in service.servers if server.is_usable]
            if any(map(self._source.is_local, servers)):
                what = "the clients of a real server on this node cannot be observed"
                yield Problem(UNOBSERVED.kind, what, vs_label(service.vs), remedy="rely on its checks")
            elif all(map(is_observable, servers)):
                what = "SYNs arrive and reach no server"
                evidence = f"{sent} of the last {arrived} left this node"
                yield Problem("syns_lost", what, vs_label(service.vs), evidence, "run keepalive-ctl doctor")


def _find_unobservable(config: Config) -> list[Problem]:
    what = "the clients of tunnels with remcsum cannot be observed"
    return [
        Problem(UNOBSERVED.kind, what, vs_label(vs), remedy="use csum or nocsum")
        for vs in config.virtual_servers
        if vs.observe_clients and not all(map(is_observable, vs.real_servers))
    ]


def _location(service: ServiceState, server: ServerState) -> str:
    return server_place(rs_name(service.vs, server.rs.endpoint), vs_label(service.vs))


def _find_released(members: Members, alone_or_stuck: set[ServerState]) -> set[tuple[ForwardingMode, bytes]]:
    """Return the servers whose refusals are to reach the clients at once, as the rules name them.

    The rules have one name for a server, even if several services use it. So a server is released only if, in
    each of its services, it is alone or stuck, or the service has no `redispatch`.
    """
    without_redispatch = [service for service in members.services if not service.vs.redispatch]
    if len(without_redispatch) == len(members.services):
        # Without any `redispatch` the rules hold nothing back.
        return set()
    releasable = alone_or_stuck.union(*(service.servers for service in without_redispatch))
    released = set()
    for server in releasable:
        if not server.service:  # a reload has removed the server
            continue
        for mode, name in names_of(server.service, server.rs):
            same_server_in_all_services = members.by_mode.get(mode, {}).get(name, ())
            if releasable.issuperset(same_server_in_all_services):
                released.add((mode, name))
    return released
