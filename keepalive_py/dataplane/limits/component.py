"""Keeps the limits in the kernel, as a part of the daemon, and reports what they drop.

A service with `max_connections` has an nf_tables set of that size. Each connection takes one element of it,
its *slot*. Packets add and delete the slots, so the count goes on without the daemon.

`configure` chooses the virtual servers whose limits can be enforced. Each is a `LimitedService`, whose
`number` identifies it in the kernel's table. Then two loops run:

- `_update` writes the table, reads its drop counters, and has the clients of nearly full services counted.
- `_audit` frees the slots of the connections that the kernel no longer has.

Each loop is run by a `Condition`. Its `keep(method, failure)` calls the method repeatedly, and shows the
returned problems in the daemon's status. If the method raises, the status shows `failure`. With
`waits=False`, the first call runs in the background too.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.reasons import Reason, ReasonKind
from keepalive_py.dataplane.capabilities import LIMITS, SYNC_DAEMON, Capabilities
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.limits import rules, ruleset
from keepalive_py.dataplane.limits.audit import Auditor
from keepalive_py.dataplane.limits.connections import OpenConnections
from keepalive_py.dataplane.limits.crowding import CrowdCounter, Crowding
from keepalive_py.dataplane.limits.drops import Drops, limits_of
from keepalive_py.dataplane.limits.services import LimitedService, find_limited, shadowing
from keepalive_py.dataplane.limits.table import LimitKey, LimitObjects, LimitTable
from keepalive_py.dataplane.session_rules.wanted import udp_timeout
from keepalive_py.dataplane.table_reconciler import ManagedTable, TableReconciler
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.kernel.nft_deletions import frees_deleted_elements
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import LIMITS_TABLE
from keepalive_py.net import IPVS, Protocol
from keepalive_py.plan.desired import marked_servers, slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, merged
from keepalive_py.sessions.owners import Owners
from keepalive_py.system.conditions import Condition
from keepalive_py.system.interruption import Interruption

READ_INTERVAL: Final = 0.25  # s between two readings of the counters; a client repeats its SYN after 1 s
AUDIT_INTERVAL: Final = 0.5  # s between two checks whether a routine audit is due
RELOAD_PATIENCE: Final = 3.0  # s that a reload waits for the limits; a large table of conntrack takes longer
TCP_IDLE_TIME: Final = 900  # s, the default of IPVS
NOT_IN_FORCE: Final = Problem(
    LIMITS.kind, "a limit of connections is not in force", remedy="fix the cause, or remove the limit"
)
NOT_AUDITED: Final = replace(NOT_IN_FORCE, what="the slots of ended connections cannot be freed")
TOO_MANY: Final = "IPVS has too many connections to list them"
PARTLY_AUDITED: Final = replace(
    NOT_AUDITED, evidence=TOO_MANY, remedy="raise the limit, or use `lvs_method FNAT` for that service"
)
LEARNING: Final = Problem(
    LIMITS.kind,
    "a limit for UDP is not in force until the open flows are known",
    evidence=TOO_MANY,
    remedy="wait for the UDP time of `lvs_timeouts`, by default 5 minutes",
)
INSTALLING: Final = Problem(LIMITS.kind, "the limits are still being installed", remedy="wait a few seconds")
SLOTS_NOT_FREED: Final = Problem(
    LIMITS.kind,
    "`max_connections` is not in force",
    evidence="this kernel does not free the slot of a closed connection",
    remedy="update the kernel to one from after October 2023, or remove the limit",
)
UNSEEN_COPIES: Final = (
    "a limit for UDP would drop the flows that `lvs_sync_daemon` has copied; it needs FNAT beside that"
)


class _TableInputs(NamedTuple):
    services: list[LimitedService]
    idle: rules.IdleTimes


class _TableState(NamedTuple):
    """What the rules have recorded. Services are given by their numbers."""

    dropped_packets: dict[LimitKey, int]
    lately_full: list[int]  # a client has just found no slot
    learning: set[int]  # all datagrams pass, because the open UDP flows are not known yet


class ServiceLimits(Component):
    """Enforces `max_connections` and `max_connection_rate`.

    Without a limit, one service can take all entries of conntrack, and all processor time. A limit drops new
    connections, and affects only the clients of its own service.

    The count of connections can be wrong, since the node does not see the end of every connection. There are
    three safeguards:

    - A packet of an open connection is never dropped.
    - Each slot expires.
    - When a client finds no slot, an audit corrects the count from the kernel's table of connections.

    If the rules cannot be written, the service runs without them, and the status shows a problem.
    """

    name = "limits"

    def __init__(self, dataplane: Dataplane, capabilities: Capabilities, reconciler: TableReconciler) -> None:
        self._dataplane = dataplane
        self._capabilities = capabilities
        self._in_ipvs = dataplane.name == IPVS
        self._condition = Condition()  # runs `_update`
        # Without `adopts`, a table that an earlier process has left is replaced instead of reused.
        self._table = ManagedTable(reconciler, LIMITS_TABLE, self._condition, adopts=False, kind=LimitTable)
        crowding = Crowding()
        self._crowd_counter = CrowdCounter(self._table, crowding)
        self._auditor = Auditor(self._table, crowding)
        # Audits have a loop of their own. One can take seconds, and must not delay the counting in `_update`.
        self._audit_loop = Condition()
        self._drops = Drops()

        # What the configuration asks for, and what of it is possible.
        self._kernel_frees_slots: bool | None = None  # None: not tested yet
        self._config = Config()
        self._services: list[LimitedService] = []  # whose limits are possible
        self._number_by_key: dict[ServiceKey, int] = {}  # has only the first key of each service
        self._unenforceable: list[Problem] = []  # about the limits that cannot be enforced

        # The content of the table. `_build` makes it a `LimitObjects` if there is any limited service.
        # Its `connections` then read the open connections from the kernel.
        self._wanted = Objects()
        self._built_from: _TableInputs | None = None
        self._write_attempted = asyncio.Event()  # set once writing the table has succeeded or failed
        self._interruption = Interruption()

    async def review_reload(self, config: Config) -> list[Reason]:
        # Object only to the conflicts that this reload adds. HOST_LOSS: this host would ignore a setting.
        known = {service.keys for service in self._conflicts_with_sync_daemon(self._config)}
        added = [service for service in self._conflicts_with_sync_daemon(config) if service.keys not in known]
        return [Reason(ReasonKind.HOST_LOSS, f"{service.keys[0]}: {UNSEEN_COPIES}") for service in added]

    def _conflicts_with_sync_daemon(self, config: Config) -> list[LimitedService]:
        """Return the services whose rules cannot tell a replicated flow of UDP from a new one.

        These have *flow sets*: conntrack does not track their UDP, so the rules record the flows they see.
        """
        if not self._in_ipvs or not _has_sync_daemon(config):
            return []
        services = find_limited(config, in_ipvs=True)
        return [service for service in services if service.has_flow_sets]

    async def configure(self, config: Config) -> None:
        await self._condition.pause()
        await self._audit_loop.end()
        self._config = config
        await self._choose_services()
        if not self._services and self._table.kernel is None:  # no table is wanted, and none was written
            self._condition.set(self._unenforceable)
            return
        # The table is written in the background, and a reload waits at most RELOAD_PATIENCE for that. A
        # slower write is reported only if there are no earlier rules to limit the services meanwhile.
        is_first_install = not self._wanted.chains
        self._write_attempted.clear()
        every = READ_INTERVAL if self._services else None  # None: `_update` only has to remove the table
        await self._condition.keep(self._update, NOT_IN_FORCE, every=every, waits=False)
        if self._services:
            await self._audit_loop.keep(self._audit, NOT_AUDITED, every=AUDIT_INTERVAL, waits=False)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._write_attempted.wait(), RELOAD_PATIENCE)
        if is_first_install and not self._write_attempted.is_set():
            self._condition.set([*self._unenforceable, INSTALLING])

    async def follow_pools(self, change: PoolChange) -> None:
        """Rebuild the rules if the change affects them.

        The rules depend on the forwarding methods of the servers. Also, the connections of a service by
        firewall mark are recognized by its servers.
        """

        def rule_inputs(config: Config) -> list[object]:
            return [service.rule_inputs() for service in find_limited(config, in_ipvs=self._in_ipvs)]

        if change.alters(rule_inputs) or (self._services and change.alters(marked_servers)):
            await self.configure(change.config)

    async def _choose_services(self) -> None:
        """Sort the configured limits into `_services`, which get rules, and `_unenforceable`."""
        services = find_limited(self._config, in_ipvs=self._in_ipvs)
        if self._capabilities.lack(LIMITS):  # the capabilities report it
            services = []
        refused = self._conflicts_with_sync_daemon(self._config)
        self._unenforceable = [
            Problem(NOT_IN_FORCE.kind, UNSEEN_COPIES, str(service.keys[0]), remedy="remove the limit")
            for service in refused
        ]
        refused_numbers = {service.number for service in refused}
        former_limits = limits_of(self._services)
        possible = []
        # This excludes the dataplane `memory`, which carries no traffic and needs no rules.
        if self._capabilities.forwarder in LIMITS.needs:
            possible = [service for service in services if service.number not in refused_numbers]
        if self._kernel_frees_slots is None and any(map(_has_tcp_slots, possible)):
            self._kernel_frees_slots = await asyncio.to_thread(frees_deleted_elements)
        if self._kernel_frees_slots is False:
            possible = self._disable_tcp_max_connections(possible)
        self._services = possible
        self._number_by_key = {service.keys[0]: service.number for service in self._services}
        self._drops.end_outdated_warnings(former_limits, limits_of(self._services))

    def _disable_tcp_max_connections(self, services: list[LimitedService]) -> list[LimitedService]:
        """Keep only the rate limits of TCP services, and report that.

        This is for a kernel that does not free the slot of a closed connection, where the count would be far
        too high.
        """
        for service in filter(_has_tcp_slots, services):
            self._unenforceable.append(replace(SLOTS_NOT_FREED, where=str(service.keys[0])))
        return [service for service in map(_without_tcp_slots, services) if service.vs.has_limits]

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()
        await self._audit_loop.end()
        # A thread may have the table locked while it reads all connections. Interrupt it, or the stop would
        # wait.
        with self._interruption.active():
            await self._table.close(keep_table=keep_table)

    def describe(self, vs: VirtualServer) -> Mapping[str, Any]:
        """Return each limit of a virtual server by its keyword, with the packets that it has dropped."""
        number = self._number_of(vs)
        return {
            keyword: {"limit": getattr(vs, keyword), "dropped_packets": self._drops.totals[number, keyword]}
            for keyword in rules.COUNTERS
            if getattr(vs, keyword)
        }

    def is_dropping(self, vs: VirtualServer) -> bool:
        """Tell whether a limit of the virtual server has dropped clients lately."""
        if not vs.has_limits:
            return False
        return any(self._drops.is_recent(self._number_of(vs), keyword) for keyword in rules.COUNTERS)

    def _number_of(self, vs: VirtualServer) -> int:
        """Return the number of the virtual server's limited service, or -1, which no counter has."""
        # `slots` yields the IPVS services of a virtual server, and not the slots of connections.
        keys = (slot.service.key for slot in slots(vs, self._config))
        return next((self._number_by_key[key] for key in keys if key in self._number_by_key), -1)

    async def _update(self) -> list[Problem]:
        """Write the table, act on what its rules have recorded, and return the present problems."""
        try:
            await self._write()
        finally:
            self._write_attempted.set()
        learning: set[int] = set()
        if isinstance(self._wanted, LimitObjects) and self._wanted.connections is not None:
            dropped, lately_full, learning = await self._table.use(_read_state)
            self._drops.update(dropped)
            if lately_full:
                self._auditor.suspect(lately_full)
                self._audit_loop.wake()
            await self._crowd_counter.count_if_due(self._wanted.connections, lately_full)
        return [
            *self._unenforceable,
            *self._learning_problems(learning),
            *self._drops.warnings(self._services),
        ]

    def _learning_problems(self, learning: Collection[int]) -> list[Problem]:
        """Return the problems of the services whose datagrams all pass, because their flows are unknown."""
        services = [service for service in self._services if service.number in learning] if learning else []
        keys = [service.keys[0] for service in services if service.has_flow_sets]
        return merged(replace(LEARNING, where=str(key)) for key in keys)

    async def _audit(self) -> list[Problem]:
        connections = self._wanted.connections if isinstance(self._wanted, LimitObjects) else None
        if self._write_attempted.is_set() and connections is not None:
            await self._auditor.audit_if_due(connections)
        return [PARTLY_AUDITED] if self._auditor.is_incomplete else []

    async def _write(self) -> None:
        """Write the table. Build it anew first if the services or the idle timeouts have changed."""
        config = self._config
        services = self._services
        ipvs_timeouts = await self._dataplane.timeouts() if self._in_ipvs else None
        timeouts = ipvs_timeouts or config.global_defs.lvs_timeouts
        tcp_timeout = timeouts.tcp if timeouts and timeouts.tcp else TCP_IDLE_TIME
        idle = rules.IdleTimes(tcp_timeout, udp_timeout(config, ipvs_timeouts))
        built_from = self._built_from
        if built_from is None or built_from.services is not services or built_from.idle != idle:
            self._wanted = await asyncio.to_thread(
                _build, config, services, idle, self._wanted, self._interruption, in_ipvs=self._in_ipvs
            )
            self._built_from = _TableInputs(services, idle)
        await self._table.write(self._wanted, config.global_defs.net_namespace_ipvs)


def _has_tcp_slots(service: LimitedService) -> bool:
    return bool(service.vs.max_connections) and service.has(Protocol.TCP)


def _without_tcp_slots(service: LimitedService) -> LimitedService:
    if not _has_tcp_slots(service):
        return service
    return service._replace(vs=replace(service.vs, max_connections=0))


def _has_sync_daemon(config: Config) -> bool:
    return any(True for _ in SYNC_DAEMON.locations(config))


def _build(
    config: Config,
    services: list[LimitedService],
    idle: rules.IdleTimes,
    former: Objects,
    interruption: Interruption,
    *,
    in_ipvs: bool,
) -> Objects:
    """Return the wanted table.

    The rules of `former` are reused if their inputs are equal, because building them for a thousand services
    takes a second.
    """
    if not services:
        return Objects()
    owners = Owners.of_config(config)
    # The services without a limit whose packets the rules of a limited service could match too.
    exempt = list(shadowing(owners.servers, (key for service in services for key in service.keys)))
    namespace = config.global_defs.net_namespace_ipvs
    is_replicated = session_replication_of(config.extensions) is not None
    is_synced = in_ipvs and _has_sync_daemon(config)
    connections = OpenConnections(services, owners, idle, namespace, is_replicated, is_synced, interruption)
    inputs = ([service.rule_inputs() for service in services], exempt, idle)
    wanted = LimitObjects(connections=connections, inputs=inputs)
    can_reuse_rules = isinstance(former, LimitObjects) and former.inputs == inputs
    wanted.add(former if can_reuse_rules else ruleset.table(services, exempt, idle, in_ipvs=in_ipvs))
    return wanted


def _read_state(table: NamedTable) -> _TableState:
    assert isinstance(table, LimitTable)
    return _TableState(table.dropped(), table.lately_full(), table.learning())
