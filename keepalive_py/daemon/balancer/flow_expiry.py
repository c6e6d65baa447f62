"""Has IPVS forget the clients of servers that are drained or disabled, or that failed with `lvs_move_flows`.

IPVS has two sysctls for that. They affect every service, so each is on as briefly as possible.

- `expire_nodest_conn` ends the connections of servers that are not in the table. Since Linux 5.9, the removal
  of any server ends all such connections at once, if the sysctl is on at that moment. Older kernels end a
  connection at its next packet, so there the sysctl stays on for as long as the override lasts.
- `expire_quiescent_template` ends the persistence of clients whose server has weight 0.

For example, an operator disables a server on Linux 5.9 or later:

1. The *writer*, the task that changes the IPVS table, asks for the service's new pool. That calls
   `before_change`, which turns `expire_nodest_conn` on and starts the task `_end_connections`.
2. The writer removes the server, and the kernel begins to end its connections.
3. `_end_connections` waits for the writer and for EXPIRY_TIME, and releases the sysctl.

An ejection takes a server out of the pool because the handshakes of its clients fail. It uses the sysctls
only as far as that does not harm the clients of other servers. With `redispatch`, the clients whose
handshake is pending get another server: see `reschedule_syns`.

The nftables dataplane forgets such clients by itself. For DPVS, see `dataplane/change_limits.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import TYPE_CHECKING, ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.dataplane.switches import EXPIRE_CONNECTIONS, EXPIRE_TEMPLATES, IpvsSwitches
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.decision import Decision, loses_clients
from keepalive_py.health.messages.names import vs_label, vs_name
from keepalive_py.health.service_state import ServiceState
from keepalive_py.kernel.links import kernel_version
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import IPVS, Endpoint
from keepalive_py.plan.desired import place_in, slots
from keepalive_py.plan.steps import AddDestination, DeleteDestination, DeleteService, Step
from keepalive_py.plan.table import Destination, ServiceKey
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.tasks import cancel_and_wait, start_loop

if TYPE_CHECKING:
    from keepalive_py.daemon.balancer.load_balancer import LoadBalancer

__all__ = ["FlowExpiry"]

EXPIRY_TIME: Final = 0.2  # seconds for the kernel, which walks through its connections in the background
# `reschedule_syns` keeps its sysctl on until the client's next SYN. TCP doubles its pause, and repeats a SYN
# at 1, 3 and 7 s: within the time that it has waited, plus 1 s. RESCHEDULE_TIME is that second with a margin.
# So for a client that has waited 3 s, the sysctl stays on for 4.25 s.
RESCHEDULE_TIME: Final = 1.25
MAX_RESCHEDULE_TIME: Final = 8.0
MAX_NAMED: Final = 20  # services in a log line
EFFECTS: Final = {
    EXPIRE_CONNECTIONS: "the clients of servers that left the table hang",
    EXPIRE_TEMPLATES: "persistent clients return to servers with weight 0",
}


def expires_at_removal() -> bool:
    """Return whether the kernel ends connections when their server is removed, not at their next packet."""
    return kernel_version() >= (5, 9)


class _PersistenceNeeds:
    """The services with persistence that have a server at weight 0, by what its clients should do.

    `expire_quiescent_template` moves the clients of all such servers, so the needs can conflict.
    """

    def __init__(self) -> None:
        self.ending: set[ServiceState] = set()  # the clients must leave: the server is drained or on standby
        self.ejecting: set[ServiceState] = set()  # they should leave: the server is ejected
        self.keeping: set[ServiceState] = set()  # they should stay

    def record(self, service: ServiceState, decision: Decision, *, gains_persistence: bool) -> None:
        """Persistence that only replaces a hash should keep no client at a server with weight 0. But the
        operator has not asked for it, so it must not move the clients of other services."""
        for services, applies in (
            (self.ending, decision.ends_persistence and not gains_persistence),
            (self.ejecting, decision.ejects or gains_persistence),
            (self.keeping, decision.keeps_persistence and not gains_persistence),
        ):
            services.discard(service)
            if applies and (service.vs.persistence_timeout or gains_persistence):
                services.add(service)

    def keep_only(self, present: Collection[ServiceState]) -> None:
        for services in (self.ending, self.ejecting, self.keeping):
            services.intersection_update(present)

    def needs_sysctl(self) -> bool:
        """Settle the conflict: `ending` wins over `keeping`, and `keeping` wins over `ejecting`."""
        return bool(self.ending or (self.ejecting and not self.keeping))


class _Disconnection:
    """Waits while the kernel ends the connections of removed servers, and then calls `on_done`.

    The caller keeps `expire_nodest_conn` on for as long as there is a `task`.
    """

    def __init__(self, balancer: LoadBalancer, on_done: Callable[[], None]) -> None:
        self.task: asyncio.Task[None] | None = None
        self._balancer = balancer
        self._on_done = on_done
        self._is_pending = False  # connections are to end after the change that is under way
        # The servers whose connections are to end, but which were out of the table already.
        self._already_removed: list[tuple[ServiceKey, Destination]] = []

    def schedule(self, vs: VirtualServer, rs: RealServer, *, at_start: bool) -> None:
        """Plan the end of a server's connections.

        A server that is already out of the table is noted in `_already_removed`, for `_remove_again`. At the
        start that is skipped, because the previous process has removed the server.
        """
        balancer = self._balancer
        # A virtual server with a group has several IPVS services, and the server's port can differ in each.
        for slot in slots(vs, balancer.running.config, balancer.desired.fwmarks):
            entry = balancer.writer.mirror.present.get(slot.service.key)
            endpoint = place_in(slot, rs.endpoint, rs.forwarding)
            if entry is None or endpoint is None:
                continue
            if endpoint in entry.destinations:
                self._is_pending = True
            elif not at_start:
                self._is_pending = True
                self._already_removed.append(
                    (slot.service.key, Destination(endpoint, rs.forwarding, weight=0, tunnel=rs.tunnel))
                )

    def start_if_pending(self) -> None:
        if self._is_pending and self.task is None:
            self.task = start_loop(self._end_connections, FlowExpiry.name)

    async def _end_connections(self) -> None:
        """Wait until the table has changed and the kernel has ended the connections."""
        writer = self._balancer.writer
        while self._is_pending:
            async with writer.paused():  # which waits for the change that is under way
                absent = self._already_removed
                self._already_removed = []
                self._is_pending = False
                with log.guard(FlowExpiry.name):
                    await self._remove_again(absent)
            await asyncio.sleep(EXPIRY_TIME)
        self.task = None
        self._on_done()

    async def _remove_again(self, absent: list[tuple[ServiceKey, Destination]]) -> None:
        """Add one of the absent servers to the table, and remove it again.

        The kernel ends connections only at a removal. One removal is enough, because it ends the connections
        of all servers that are out of the table.
        """
        writer = self._balancer.writer
        for key, destination in absent:
            entry = writer.mirror.present.get(key)
            if entry is not None and destination.endpoint not in entry.destinations:
                steps: list[Step] = [
                    AddDestination(key, destination),
                    DeleteDestination(key, destination.endpoint),
                ]
                try:
                    if await writer.dataplane.apply(steps):  # a step was refused
                        writer.schedule_read()
                except (KeepaliveError, OSError) as error:
                    log.event(
                        f"Cannot end the connections of {destination.endpoint}: {error}",
                        server=str(destination.endpoint),
                    )
                return


class FlowExpiry(Component):
    """The component that turns the two sysctls on and off. `dataplane` is the name of the dataplane.

    `before_change` records what each service needs, and `_needed_sysctls` derives from that:

    | sysctl | is on while |
    |---|---|
    | `expire_nodest_conn` | `_disconnection` waits for the kernel to end the connections of removed servers |
    | | `_reschedule_timer` runs, unless the writer is removing a server or a service |
    | | there are `_servers_to_disconnect`, before Linux 5.9 |
    | `expire_quiescent_template` | `_persistence` needs it |
    | both | `lvs_move_flows` is set |
    """

    name: ClassVar[str] = "flow expiry"

    def __init__(self, balancer: LoadBalancer, dataplane: str, state: StateDirectory) -> None:
        self._balancer = balancer
        self._uses_ipvs = dataplane == IPVS
        self._switches = IpvsSwitches(state)
        self._errors: dict[str, str] = {}  # by sysctl: why it could not be set
        self._moves_flows = False  # `lvs_move_flows`, which keeps both sysctls on
        self._is_configured = False  # False until the first table of this process has been written

        # What the services need.
        self._servers_to_disconnect: dict[ServiceState, set[Endpoint]] = {}
        self._persistence = _PersistenceNeeds()

        # The services without `redispatch`, which its sysctl affects too, as they were last logged.
        self._logged_side_effects: list[str] = []

        # The work in progress.
        self._is_writer_removing = False  # the writer is removing a server or a service
        self._reschedule_timer: asyncio.TimerHandle | None = None  # ends the effect of `reschedule_syns`
        self._disconnection = _Disconnection(balancer, on_done=self._set_sysctls)

    async def prepare(self, config: Config) -> None:
        """Apply `lvs_move_flows` before a start or reload changes the table. `configure` runs after that."""
        self._switches.namespace = config.global_defs.net_namespace_ipvs
        self._moves_flows = config.global_defs.lvs_move_flows
        if self._moves_flows:
            self._set_sysctls()

    async def configure(self, config: Config) -> None:
        present = self._balancer.index  # has the services that remain after a reload
        self._servers_to_disconnect = {
            service: servers for service, servers in self._servers_to_disconnect.items() if service in present
        }
        self._persistence.keep_only(present)
        self._log_side_effects(config)
        self._is_configured = True
        self._set_sysctls()

    async def close(self, *, keep_table: bool) -> None:
        if self._disconnection.task is not None:
            await cancel_and_wait([self._disconnection.task])
        if self._reschedule_timer is not None:
            self._reschedule_timer.cancel()
        self._disconnection.task = None
        self._reschedule_timer = None
        if not keep_table:  # a table that outlives the daemon still needs its sysctls
            self._moves_flows = False
            self._servers_to_disconnect = {}
            self._persistence.ending = set()
            self._persistence.ejecting = set()
        self._set_sysctls()

    def problems(self) -> Iterator[Problem]:
        for name, error in self._errors.items():
            setting = f"net.ipv4.vs.{name}"
            evidence = f"cannot set {setting}: {error}"
            remedy = f"run `sysctl -w {setting}=1`, and reload"
            yield Problem("flows_not_moved", EFFECTS[name], evidence=evidence, remedy=remedy)
        has_conflict = self._persistence.ejecting and self._persistence.keeping
        if has_conflict and EXPIRE_TEMPLATES not in self._needed_sysctls():
            ejecting = min(vs_label(service.vs) for service in self._persistence.ejecting)
            keeping = min(vs_label(service.vs) for service in self._persistence.keeping)
            what = "persistent clients stay with a server that has failed"
            evidence = f"IPVS would also move those of a server with weight 0 in {keeping}"
            yield Problem("flows_not_moved", what, ejecting, evidence, "drain or remove that server")

    def _log_side_effects(self, config: Config) -> None:
        """Log which services without `redispatch` are affected by its sysctl, whenever that list changes."""
        blocks = config.virtual_servers if self._uses_ipvs and not self._moves_flows else ()
        is_used = any(vs.redispatch for vs in blocks)
        names = [vs_name(vs) for vs in blocks if is_used and not vs.redispatch]
        if names and names != self._logged_side_effects:
            more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
            log.info(
                f"redispatch sets net.ipv4.vs.{EXPIRE_CONNECTIONS} for about 2 s after an ejection. A "
                f"connection that sends to a removed server meanwhile ends, also in "
                f"{', '.join(names[:MAX_NAMED])}{more}"
            )
        self._logged_side_effects = names

    def blocker(self, service: ServiceState) -> str:
        """Return why a drained server of the service may have clients that no counter shows, or ""."""
        for name, services in (
            (EXPIRE_CONNECTIONS, self._servers_to_disconnect),
            (EXPIRE_TEMPLATES, self._persistence.ending),
        ):
            if name in self._errors and service in services:
                return f"cannot set net.ipv4.vs.{name}: {self._errors[name]}"
        if self._disconnection.task is not None and service in self._servers_to_disconnect:
            return "its flows are being moved"
        return ""

    # ------------------------------------------------------------ moving pending handshakes

    def reschedule_syns(self, waited: float) -> bool:
        """Let IPVS choose another server for a repeated SYN whose server has weight 0.

        `expire_nodest_conn` has this effect too, so it is turned on until the client has repeated its SYN.
        `waited` is the number of seconds that the client has waited so far. Return whether a SYN that came
        now would get another server.
        """

        def end() -> None:
            self._reschedule_timer = None
            self._set_sysctls()

        loop = asyncio.get_running_loop()
        until = loop.time() + min(waited + RESCHEDULE_TIME, MAX_RESCHEDULE_TIME)
        if self._reschedule_timer is not None:
            until = max(until, self._reschedule_timer.when())
            self._reschedule_timer.cancel()
        self._reschedule_timer = loop.call_at(until, end)
        self._set_sysctls()
        return not self._uses_ipvs or (
            EXPIRE_CONNECTIONS in self._needed_sysctls() and not any(self.problems())
        )

    @contextlib.contextmanager
    def around_write(self, steps: Sequence[Step]) -> Iterator[None]:
        """Suspend `reschedule_syns` while the writer applies steps that remove a server or a service.

        With the sysctl on, the removal would also end the connections of every other server that is out of
        the table.
        """
        self._is_writer_removing = any(isinstance(step, DeleteDestination | DeleteService) for step in steps)
        if self._is_writer_removing and self._reschedule_timer:
            self._switches.require(self._needed_sysctls())  # now without the need of `reschedule_syns`
        try:
            yield
        finally:
            was_removing = self._is_writer_removing
            self._is_writer_removing = False
            if was_removing and self._reschedule_timer:
                self._set_sysctls()

    # ------------------------------------------------------------ following the changes of pools

    def before_change(self, service: ServiceState, decision: Decision, *, gains_persistence: bool) -> None:
        """Set the sysctls for the pool that a service is about to get. See `plan.hashing` for the flag."""
        if not self._uses_ipvs:
            return
        may_need_sysctl = (
            decision.ends_persistence
            or service.vs.persistence_timeout
            or gains_persistence
            or service in self._servers_to_disconnect
            or service in self._persistence.ending
            or service in self._persistence.ejecting
            or service in self._persistence.keeping
            or self._balancer.overrides.overrides.by_key  # any override may name one of its servers
        )
        if not may_need_sysctl:
            return
        before = self._needed_sysctls()
        self._record_servers_to_disconnect(service)
        self._persistence.record(service, decision, gains_persistence=gains_persistence)
        self._disconnection.start_if_pending()
        if self._needed_sysctls() != before:
            self._set_sysctls()

    def _record_servers_to_disconnect(self, service: ServiceState) -> None:
        scheduled = self._servers_to_disconnect.pop(service, set())
        # A server `loses_clients` if it is disabled or has left its dynamic pool. With UDP, so does a drained
        # server after its grace time, and a leaving one that fails.
        removed = {server.rs.endpoint for server in service.servers if loses_clients(service, server)}
        if removed:
            self._servers_to_disconnect[service] = removed
        for rs in service.vs.real_servers:
            if rs.endpoint in removed and rs.endpoint not in scheduled:
                self._disconnection.schedule(service.vs, rs, at_start=not self._is_configured)

    # ------------------------------------------------------------ the sysctls

    def removal_ends_connections(self) -> bool:
        """Return whether `expire_nodest_conn` is on, whether this daemon or the operator has set it."""
        setting = f"net/ipv4/vs/{EXPIRE_CONNECTIONS}"
        return run_in(self._switches.namespace, lambda: read_sysctl(setting)) != "0"

    def _needed_sysctls(self) -> set[str]:
        """Return the sysctls that have to be on now."""
        reschedules = self._reschedule_timer and not self._is_writer_removing
        ends_connections = (
            self._disconnection.task
            or reschedules
            or (self._servers_to_disconnect and not expires_at_removal())
        )
        needs = {EXPIRE_CONNECTIONS: ends_connections, EXPIRE_TEMPLATES: self._persistence.needs_sysctl()}
        return {name for name, is_needed in needs.items() if is_needed or self._moves_flows}

    def _set_sysctls(self) -> None:
        if not self._uses_ipvs:
            return
        wanted = self._needed_sysctls()
        if self._servers_to_disconnect and EXPIRE_CONNECTIONS in self._errors:
            # The sysctl could not be set, so the connections still exist. Retry.
            wanted.add(EXPIRE_CONNECTIONS)
        self._switches.require(wanted)  # this also turns off the others that we have turned on
        writer = self._balancer.writer
        # `server_order` postpones reordering servers while the sysctl is on. Once it is off, let the writer
        # retry.
        if self._balancer.order.blockers and not writer.closed and not self.removal_ends_connections():
            writer.mark_all_dirty()
        before = self._errors
        self._errors = self._switches.errors
        if before != self._errors:
            for problem in self.problems():
                log.condition(problem.kind, f"{problem}: {problem.remedy}")
