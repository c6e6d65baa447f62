"""The daemon's SNMP component: which subtrees it serves, how SET is applied, and when traps are sent.

The other modules of this package define the objects. A part is one of the four groups of objects that can be
enabled: "vrrp", "checker", "rfcv2" and "rfcv3".
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace
from typing import ClassVar, Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.blocks.global_defs.monitoring import SNMP_PARTS
from keepalive_py.config.blocks.real_server import MAX_WEIGHT
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.control.http.errors import ApiError
from keepalive_py.daemon.mibs import rfc_objects as rfc
from keepalive_py.daemon.mibs import traps
from keepalive_py.daemon.mibs.check_objects import Server, Service, check_columns
from keepalive_py.daemon.mibs.common import CHECK, FALSE, GLOBAL, SCALAR, TRUE, VRRP
from keepalive_py.daemon.mibs.global_objects import GLOBALS, ROUTER_ID, global_columns
from keepalive_py.daemon.mibs.route_objects import route_columns
from keepalive_py.daemon.mibs.vrrp_objects import PREEMPT, PRIORITY, vrrp_columns
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.overrides.end_requests import EndRequests
from keepalive_py.daemon.overrides.requests import OverrideRequests
from keepalive_py.daemon.status.context import SnapshotContext
from keepalive_py.dataplane.fwmark import estimate_counters
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.events import Event
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.reload import identity
from keepalive_py.health.service_state import ServiceState
from keepalive_py.problem import Problem
from keepalive_py.snmp.requests import Subtree
from keepalive_py.snmp.subagent import DEFAULT_SOCKET, Subagent
from keepalive_py.snmp.tree import Column, Setter, Undo, variables
from keepalive_py.system import log
from keepalive_py.system.tasks import cancel_and_wait
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.component import VrrpComponent
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.dumps.instance import Instance
from keepalive_py.vrrp.protocol.settings import OWNER_PRIORITY

MAX_AGE: Final = 1.0  # s for which the values of VRRP are cached, unless a state changes
VRRP_TIMEOUT: Final = 3.0  # s
AUTHOR: Final = "snmp"  # the author of the overrides that SET creates


class AgentSettings(NamedTuple):
    """The settings whose change restarts the subagent."""

    socket: str
    parts: frozenset[str]
    counter_age: float


def _allowed_priorities(row: Instance) -> Sequence[int]:
    return () if row.router.is_owner else range(1, OWNER_PRIORITY)  # the address owner's priority is fixed


def _allowed_preempt_values(row: Instance) -> Sequence[int]:
    return (TRUE,) if row.router.is_owner else (TRUE, FALSE)  # the address owner always preempts


class SnmpComponent(Component):
    """Runs the AgentX subagent while a part is enabled, and restarts it when its settings change."""

    name: ClassVar[str] = "snmp"

    def __init__(self, context: SnapshotContext, vrrp: VrrpComponent, options: Options) -> None:
        self._context = context
        self._options = options
        self._vrrp = vrrp
        self._config = context.config
        self._agent: Subagent | None = None
        self._parts: frozenset[str] = frozenset()
        self._agent_settings: AgentSettings | None = None  # None before the first `prepare`
        # The VRRP instances for traps. Those that a reload has just deleted stay, for their last trap.
        self._instances: dict[str, VrrpInstance] = {}
        self._cached_services: dict[Hashable, ServiceState | None] = {}  # for traps; None: removed
        self._up_since: dict[str, float] = {}  # by instance: monotonic time at which it began to work
        self._new_masters: set[str] = set()  # instances for which `_report_masters` has yet to send traps
        self._reporter: asyncio.Task[None] | None = None

    async def prepare(self, config: Config) -> None:
        """Connect before the table and VRRP start, so that their first states cause traps."""
        # Register for the messages of VRRP only once, at the first call.
        if self._agent_settings is None:
            self._vrrp.observers.append(self._on_vrrp)
        defs = config.global_defs
        options = self._options
        parts = SNMP_PARTS if options.snmp else defs.snmp_parts()
        # Serve no part for which nothing is configured. All parts but "checker" describe VRRP.
        if not config.vrrp_instances:
            parts &= {"checker"}
        if not config.virtual_servers:
            parts -= {"checker"}
        self._instances = {**self._config.vrrp_instances, **config.vrrp_instances}
        self._config = config
        self._parts = parts
        self._cached_services = {}
        socket = options.snmp_socket or defs.snmp_socket or DEFAULT_SOCKET
        ages = defs.snmp_vs_stats_update_interval, defs.snmp_rs_stats_update_interval
        # One read gives the counters of services and servers, so they are cached for the shorter interval.
        counter_age = min(age for age in ages if age)  # only that of the servers can be None
        settings = AgentSettings(socket, parts, counter_age)
        if settings != self._agent_settings:
            self._agent_settings = settings
            await self.close(keep_table=True)  # ends the old subagent; the argument has no effect here
            if parts:
                self._agent = Subagent(socket, self._subtrees(counter_age))

    async def follow_pools(self, change: PoolChange) -> None:
        self._clear_cache()

    async def configure(self, config: Config) -> None:
        self._cached_services = {}
        self._up_since = {name: at for name, at in self._up_since.items() if name in config.vrrp_instances}
        self._clear_cache()

    def problems(self) -> Iterable[Problem]:
        return () if self._agent is None else self._agent.problems()

    async def close(self, *, keep_table: bool) -> None:
        await cancel_and_wait([self._reporter] if self._reporter else [])
        agent = self._agent
        self._agent = None
        if agent is not None:
            await agent.close()

    # ------------------------------------------------------------ reading

    def _subtrees(self, counter_age: float) -> list[Subtree]:
        by_part = {
            "vrrp": Subtree(VRRP, self._read_vrrp, MAX_AGE),
            "checker": Subtree(CHECK, self._read_check, counter_age),
            "rfcv2": Subtree(rfc.V2, self._read_v2, MAX_AGE),
            "rfcv3": Subtree(rfc.V3, self._read_v3, MAX_AGE),
        }
        shared = [Subtree(GLOBAL, self._read_global, MAX_AGE)] if self._parts & {"vrrp", "checker"} else []
        return [*shared, *(by_part[part] for part in self._parts)]

    def _clear_cache(self, *, except_root: object = None) -> None:
        """Drop the cached values of all subtrees, except the subtree whose root is `except_root`."""
        if self._agent is None:
            return
        for subtree in self._agent.requests.subtrees:
            if subtree.root != except_root:
                subtree.expire()

    async def _read_global(self) -> list[Column]:
        return global_columns(self._config.global_defs)

    async def _read_check(self) -> list[Column]:
        context = self._context
        with contextlib.suppress(KeepaliveError, OSError):  # then the counters are left out
            context = replace(context, counters=await estimate_counters(context.balancer.writer.dataplane))
        return await check_columns(context, Setter(lambda _: range(MAX_WEIGHT + 1), self._set_weight))

    async def _read_state(self) -> State:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(VRRP_TIMEOUT):
                if state := await self._vrrp.read_dump(self._context.config):
                    return state
        raise KeepaliveError("the VRRP process does not answer")

    async def _read_vrrp(self) -> list[Column]:
        setters = {
            PRIORITY: Setter(_allowed_priorities, self._set_priority),
            PREEMPT: Setter(_allowed_preempt_values, self._set_preempt),
        }
        state = await self._read_state()
        return [*vrrp_columns(state, setters), *route_columns(state)]

    def _routers(self, state: State) -> list[rfc.Router]:
        now = time.monotonic()
        # An instance that was up before SNMP was enabled has reported no change, so derive its time from its
        # age.
        for name, status in state.dump.status.instances.items():
            if status["state"] in ("BACKUP", "MASTER"):
                self._up_since.setdefault(name, now - status["age_seconds"])
        # This master is the SNMP master agent, not a VRRP master.
        master_started_at = self._agent.master_started_at if self._agent else 0
        return list(rfc.routers(state, self._up_since, master_started_at, now))

    async def _read_v2(self) -> list[Column]:
        state = await self._read_state()
        return rfc.v2_columns(self._routers(state), state.dump.errors, self._config.global_defs.enable_traps)

    async def _read_v3(self) -> list[Column]:
        state = await self._read_state()
        return rfc.v3_columns(self._routers(state), state.dump.errors)

    # ------------------------------------------------------------ SET

    # A `Setter` pairs the values that a row allows with one of these methods. If the method returns no
    # `Undo`, a failed request is undone by setting the former value.

    async def _set_weight(self, row: Server, weight: int) -> Undo:
        """Set a weight by an override on this node.

        Setting the configured weight is special. It deletes an override that SNMP has made, and does nothing
        if there is no override. If someone else has made one, it creates an override as any weight does.
        """
        balancer = self._context.balancer
        vs = row.service.vs
        endpoint = row.config.endpoint
        request = {
            "action": "weight", "service": vs_name(vs), "server": str(endpoint), "weight": weight,
            "reason": "", "seconds": 0, "local": True, "force": False,
        }  # fmt: skip
        requests = OverrideRequests(balancer, membership=None)  # no cluster: the override is local
        present = balancer.overrides.overrides.of(vs, endpoint)
        # The sorry server has no `state`. `rs.weight` is the weight in the file, and `state.weight` includes
        # the changes by dynamic checks. An override is needless only if both are as requested.
        is_configured_weight = row.state is not None and weight == row.state.weight == row.state.rs.weight
        store = balancer.overrides
        before = list(store.overrides)
        failure = None
        try:
            if is_configured_weight and present is not None and present.by == AUTHOR:
                ends = EndRequests(balancer, membership=None)
                await ends.delete({**request, "created_at": present.created_at}, AUTHOR)
            elif present is not None or not is_configured_weight:
                await requests.create(request, AUTHOR)
        except ApiError as error:
            failure = KeepaliveError(error.message)
        changed = {override.key for override in set(before) ^ set(store.overrides)}

        async def undo() -> None:
            """Restore the overrides themselves: a weight does not tell who set it, nor until when."""
            wanted = {}
            for key in changed:
                # Leave a server alone if someone else has given it an override meanwhile.
                if all(
                    override.by == AUTHOR or override in before for override in store.overrides.all_of(key)
                ):
                    wanted[key] = [override for override in before if override.key == key]
            if wanted:
                store.change(wanted, AUTHOR)

        if (
            failure is not None
        ):  # a weight for a server that stays out has been set, but a failed SET must not
            await undo()
            raise failure
        return undo

    async def _set_priority(self, row: Instance, priority: int) -> None:
        self._vrrp.adjust(row.router.name, priority=priority)
        log.info(f"({row.router.name}) base priority set to {priority} by SNMP", instance=row.router.name)
        self._clear_cache(except_root=CHECK)

    async def _set_preempt(self, row: Instance, value: int) -> None:
        self._vrrp.adjust(row.router.name, preempt=value == TRUE)
        change = "enabled" if value == TRUE else "disabled"
        log.info(f"({row.router.name}) preemption {change} by SNMP", instance=row.router.name)
        self._clear_cache(except_root=CHECK)

    # ------------------------------------------------------------ traps

    def _sends_traps_for(self, *parts: str) -> bool:
        """Return whether traps are enabled for any of these parts."""
        return self._config.global_defs.enable_traps and not self._parts.isdisjoint(parts)

    def _send(self, trap: traps.Trap) -> None:
        """Send a trap of keepalived's MIB, with the router ID added. The RFCs' traps are sent without it."""
        if self._agent is not None:
            router_id = variables(GLOBAL, GLOBALS, self._config.global_defs, ROUTER_ID, index=SCALAR)
            oid, trap_variables = trap
            self._agent.send_trap(oid, [*trap_variables, *router_id])

    def on_events(self, events: Sequence[Event]) -> None:
        if not self._sends_traps_for("checker"):
            return
        for event in filter(traps.has_trap, events):
            key = identity(event.vs)
            if key not in self._cached_services:
                self._cached_services = {
                    identity(state.vs): state for state in self._context.balancer.services
                }
                # Remember a removed service too, so that its further events do not rebuild the cache.
                self._cached_services.setdefault(key, None)
            if service := self._cached_services[key]:
                with log.guard(self.name):
                    self._send(traps.of_event(event, Service(service, self._context)))

    def _on_vrrp(self, message: object) -> None:
        if isinstance(message, messages.StateChanged | messages.GroupChanged | messages.PriorityChanged):
            self._clear_cache(except_root=CHECK)
        if isinstance(message, messages.GroupChanged) and self._sends_traps_for("vrrp"):
            self._send(traps.of_group(message.group, message.state))
        if (
            isinstance(message, messages.AdvertRefused)
            and self._sends_traps_for("rfcv2", "rfcv3")
            and self._agent
        ):
            for trap in traps.of_refusal(message.error, message.address, self._parts):
                self._agent.send_trap(*trap)
        if isinstance(message, messages.StateChanged):
            self._on_instance_state(message)

    def _on_instance_state(self, message: messages.StateChanged) -> None:
        name = message.instance
        if message.state in ("BACKUP", "MASTER"):
            self._up_since.setdefault(name, time.monotonic())
        else:
            self._up_since.pop(name, None)
        if self._sends_traps_for("vrrp") and name in self._instances:
            self._send(traps.of_instance(self._instances[name], message.state))
        if message.state == "MASTER" and self._sends_traps_for("rfcv2", "rfcv3"):
            self._new_masters.add(name)
            if self._reporter is None or self._reporter.done():
                self._reporter = asyncio.create_task(self._report_masters(), name="snmp traps")

    async def _report_masters(self) -> None:
        """Send the RFCs' traps for new masters. They need the interface and the address, which must be
        fetched from the VRRP process."""
        while self._new_masters:
            names = self._new_masters
            self._new_masters = set()
            try:
                rows = self._routers(await self._read_state())
            except KeepaliveError as error:
                log.event(f"SNMP: no trap for a new master: {error}")
                continue
            for row in rows:
                if self._agent is not None and row.instance.router.name in names and row.instance.is_master:
                    for trap in traps.of_new_master(row, self._parts):
                        self._agent.send_trap(*trap)
