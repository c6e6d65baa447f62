"""The daemon's VRRP component. It runs in the main process, and controls the separate VRRP process.

It starts that process (`Supervisor`), sends it the configuration and the results of tracked objects
(`AllTrackers`), and turns its messages into notifications, events and status. Tracked scripts and other
objects are watched in this process. So while an instance depends on them (`tracks_results`), heartbeats tell
the VRRP process that this process is alive.

The node can make an instance give up its addresses in two ways:

- A *yielding* instance is never master, for example during a drain.
- An *unfit* instance is on a node that cannot forward traffic for its addresses. It is master only while no
  fit node takes over. An instance also acts so before a drain, to find a successor: see `offering`.

The daemon calls the methods of `Component`. `Node` holds the operator's drains, and in `fitness` the
addresses that this node cannot forward. `Node` calls the methods of `AddressHolder`, such as `wake` when a
drain begins or ends. A *router* is an instance in the form in which the VRRP process runs it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.control.event_log import EventLog
from keepalive_py.net import Address
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.node.component import Node
from keepalive_py.notify.notifier import Notifier
from keepalive_py.probing import Engine
from keepalive_py.problem import Problem
from keepalive_py.system import clocks, identity, late_imports, log, succession
from keepalive_py.system.accepted import droppable
from keepalive_py.system.process import OwnProcess
from keepalive_py.system.python_lacks import lack_of_instance
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.handover import load_masters, save_masters
from keepalive_py.vrrp.host import VrrpHost
from keepalive_py.vrrp.notifications import Notifications, spare_scripts
from keepalive_py.vrrp.process_settings import VrrpSettings
from keepalive_py.vrrp.protocol.settings import match_routers
from keepalive_py.vrrp.protocol.trackers import TrackedObject
from keepalive_py.vrrp.routers.saved import match_saved
from keepalive_py.vrrp.settings import build_settings, has_all_services
from keepalive_py.vrrp.supervisor import Supervisor
from keepalive_py.vrrp.trackers.all_trackers import AllTrackers

if TYPE_CHECKING:
    from keepalive_py.bfd.component import BfdChecks
    from keepalive_py.health.events import Event
    from keepalive_py.health.service_state import ServiceState

__all__ = ["InstanceView", "VrrpComponent"]

STATUS_DELAY: Final = 0.1  # s from a change to the request for the status; many instances may change together
INSTANCES_PER_SECOND: Final = 50  # limits `refresh`: with 100 instances, it asks at most every 2 s
STATUS_TIMEOUT: Final = 0.5  # s for which a reader waits
DUMP_TIMEOUT: Final = 10.0  # s
OnRole = Callable[[str, bool], None]  # instance, whether it is master now


@dataclass(frozen=True, slots=True)
class VrrpOptions:
    """The options of the component that do not come from the configuration file.

    `keeps_addresses` is called at a stop, and returns whether the virtual addresses stay on the host: because
    another process continues, or because the operator wants it. If `pid_file` is "", no pid file is written.
    """

    state: StateDirectory
    pid_file: str = ""
    keeps_addresses: Callable[[], bool] = lambda: False
    is_upgrading: Callable[[], bool] = lambda: False
    log_detail: bool = False
    host: VrrpHost = VrrpHost()
    main_process: OwnProcess | None = None


class InstanceView(NamedTuple):
    """One instance, as other components see it.

    `status` is the last one that the VRRP process has sent, and may lack fields. `unfit` says why the node
    cannot forward for the instance, or is "". `is_yielding`: it must not be master. `addresses` are all its
    virtual addresses.
    """

    name: str
    status: Mapping[str, Any]
    is_drained: bool
    unfit: str
    is_yielding: bool = False
    addresses: Sequence[Address] = ()


class VrrpComponent(Component):
    name: ClassVar[str] = "vrrp"

    def __init__(
        self,
        event_log: EventLog,
        notifier: Notifier,
        engine: Engine,
        options: VrrpOptions,
        node: Node,
    ) -> None:
        self.observers: list[Callable[[object], None]] = []  # callbacks for each message of the VRRP process
        self._options = options
        self._event_log = event_log
        self._notifications = Notifications(notifier)
        notifier.on_vrrp_reader_replaced = lambda: self._notifications.repeat_states(self._instances)
        self._trackers = AllTrackers(asyncio.get_running_loop(), engine, self._send_values, options.host)
        self._on_role: OnRole = lambda instance, is_master: None
        self._settings = VrrpSettings()
        self._supervisor: Supervisor | None = None  # None while the configuration needs no VRRP process
        self._launcher = engine.launcher
        # The notify scripts that the VRRP process runs itself while this process does not answer.
        self._scripts = messages.SpareScripts()
        self._status_fresh_until = 0.0  # until then `refresh` requests no new status
        self._has_status = asyncio.Event()
        # What the VRRP process has reported: the status of each instance, the state of each sync group, and
        # the names of the masters.
        self._instances: dict[str, Mapping[str, Any]] = {}
        self._groups: Mapping[str, str] = {}
        self._masters: set[str] = set()
        self._continued: set[str] = set()  # instances of a previous process whose state the FIFO has not had
        # Why this Python cannot run an instance, by its name.
        self._unrunnable: dict[str, str] = {}
        self._has_all_services = True  # every virtual server is at an address of VRRP
        self._masters_from_keepalived: tuple[str, ...] = ()  # masters that were taken over from keepalived
        self._node = node
        self._offering: list[Sequence[str]] = []  # the instances of each `offering` block
        self._dump_requests: list[asyncio.Future[messages.Dump]] = []
        self._status_request: asyncio.TimerHandle | None = None

    def connect(
        self, bfd: BfdChecks, services: Callable[[], Iterable[ServiceState]], on_role: OnRole
    ) -> None:
        """Connect VRRP with the load balancer, whose BFD sessions and services instances can track.

        `on_role` lets the IPVS sync daemon follow the mastership. It is called now for the present masters,
        and later when an instance starts or stops being master, or enters BACKUP or FAULT.
        """
        self._trackers.connect(bfd, services)
        self._on_role = on_role
        for name in self._masters:
            on_role(name, True)

    @property
    def is_active(self) -> bool:
        return self._supervisor is not None

    async def prepare(self, config: Config) -> None:
        # Tracked virtual servers keep their last results during the reload, until `configure`.
        self._trackers.freeze_services()

    async def review_reload(self, config: Config) -> list[Reason]:
        starts_process = self._supervisor is None and build_settings(config, process_name="").is_used
        if not starts_process:
            return []
        # If another version has been installed meanwhile, a new VRRP process would run that version.
        return reasons_of(ReasonKind.NEEDS_RESTART, late_imports.find_blocker())

    async def configure(self, config: Config) -> None:
        """Apply a configuration: start the VRRP process, reconfigure it, or stop it if it is not needed."""
        before = self._settings
        self._settings = self._settings_of(config)
        self._unrunnable = {}
        for name, instance in config.vrrp_instances.items():
            if lack := lack_of_instance(instance, config.global_defs):
                self._unrunnable[name] = lack
            elif instance.hmac is not None and not instance.hmac.can_sign:
                self._unrunnable[name] = "the active key of auth_hmac is missing"
        self._has_all_services = has_all_services(config)
        self._notifications.configure(config)
        self._scripts = spare_scripts(config, self._launcher)
        if self._settings.is_used and self._supervisor is None:
            await self._start_process(config)
            return
        self._trackers.configure(config, self._settings)
        # The process gets even a configuration without instances, so that it reports them as deleted.
        if self._supervisor is not None:
            self._rename(match_routers(before.routers, self._settings.routers))
            self._supervisor.send(self._configuration())
            self._supervisor.send(self._scripts)
            self._supervisor.schedule_heartbeats()  # they stop when `_on_tick` needs none
            self._request_status()
            self._notifications.repeat_states(self._instances)
        if not self._settings.is_used:
            # After an upgrade, the VRRP process of the previous version may still hold addresses.
            Supervisor.dismiss_predecessor()
            await self._stop_process(keep=False)

    def _settings_of(self, config: Config) -> VrrpSettings:
        """Return the settings for the VRRP process.

        CPUs and umask are passed explicitly: they must not depend on whether a start or a reload creates the
        process.
        """
        started_as_keepalived = identity.command_line()
        process_name = identity.KEEPALIVED if started_as_keepalived else "keepalive-vrrp"
        settings = build_settings(config, process_name)
        process = settings.process
        main = self._options.main_process
        if main is not None:
            process = replace(process, cpus=process.cpus or main.inherited_cpus, umask=main.umask)
        return replace(settings, process=process, logs_details=self._options.log_detail)

    def adjust(self, name: str, **changes: Any) -> None:
        """Change fields of the RouterSettings of an instance until the next reload."""
        routers = (
            replace(router, **changes) if router.name == name else router for router in self._settings.routers
        )
        self._settings = replace(self._settings, routers=tuple(routers))
        if self._supervisor is not None:
            self._supervisor.send(self._configuration())

    def _configuration(self) -> messages.Configure:
        return messages.Configure(
            self._settings, yielding=self._yielding_instances(), values=self._trackers.values,
            unfit=frozenset(self._unfit_instances()), leaving=self._leaving_instances(),
        )  # fmt: skip

    def send_gratuitous(self, name: str) -> None:
        if self._supervisor is not None:
            self._supervisor.send(messages.SendGratuitous(name))

    @contextlib.contextmanager
    def offering(self, names: Sequence[str]) -> Iterator[None]:
        """Offer these instances during the block: a master serves until a fit peer takes over.

        The request that waits for that peer is dropped if its caller leaves.
        """
        self._offering.append(names)
        self.wake()
        self._request_status()
        try:
            with droppable():
                yield
        finally:
            self._offering.remove(names)
            self.wake()

    def _rename(self, old_names: Mapping[str, str]) -> None:
        """Carry the state of renamed instances over to their new names. `old_names` maps new to old names."""
        renamed_masters = [new for new, old in old_names.items() if new != old and old in self._masters]
        for name in renamed_masters:
            self._on_role(name, True)
        new_names = {old: new for new, old in old_names.items()}
        self._masters = {new_names.get(name, name) for name in self._masters}
        self._instances = {
            new_names.get(name, name): {**status, "instance": new_names.get(name, name)}
            for name, status in self._instances.items()
        }

    def on_events(self, events: Sequence[Event]) -> None:
        self._trackers.evaluate_services()

    async def refresh(self) -> None:
        if self._supervisor is not None and time.monotonic() >= self._status_fresh_until:
            self._request_status()
            self._supervisor.schedule_heartbeats()  # an unanswered heartbeat is reported as a problem
            self._status_fresh_until = time.monotonic() + len(self._settings.routers) / INSTANCES_PER_SECOND
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STATUS_TIMEOUT):
                    await self._has_status.wait()

    def status(self) -> Mapping[str, Any]:
        if self._supervisor is None:
            return {}
        return {
            "pid": self._supervisor.process.pid,
            "restarts": self._supervisor.process.restarts,
            "warnings": [str(problem) for problem in self._supervisor.problems()],
            "drained": str(self._node.drains.of(None, clocks.now()) or ""),  # None: the whole node
            "instances": [self._with_script_failures(status) for status in self._instances.values()],
            "has_all_services": self._has_all_services,
            "groups": dict(self._groups),
        }

    async def read_dump(self, config: Config, *, clears_statistics: bool = False) -> State | None:
        """Return the present state for the dump files; None without a VRRP process that answers."""
        if self._supervisor is None:
            return None
        answer: asyncio.Future[messages.Dump] = asyncio.get_running_loop().create_future()
        self._dump_requests.append(answer)
        self._supervisor.send(messages.RequestStatus(clears_statistics, for_dump=True))
        try:
            dump = await asyncio.wait_for(answer, DUMP_TIMEOUT)
        except TimeoutError:
            log.event("The VRRP process does not answer: its dump is not written")
            return None
        finally:
            self._dump_requests.remove(answer)
        # `withheld` are failures of scripts that the VRRP process is not told while a takeover can roll back.
        values = self._trackers.values | self._trackers.withheld
        return State(config, self._settings, dump, values, self._trackers.running_scripts())

    async def prepare_upgrade(self) -> str:
        """Return why the installed version could not take over from the VRRP process now, or ""."""
        if self._supervisor is None:
            return ""
        if not await self._supervisor.wait_for_answer():
            return "the VRRP process does not answer"
        return succession.find_blocker()

    async def release(self, *, keep_table: bool) -> None:
        """Hand the addresses over before the services end."""
        keep = self._options.keeps_addresses()
        if keep and self._masters:
            await asyncio.to_thread(save_masters, self._options.state, set(self._masters))
        await self._stop_process(keep=keep)

    async def close(self, *, keep_table: bool) -> None:
        self._trackers.close()

    # ------------------------------------------------------------ as holder of addresses

    def addresses(self) -> Iterator[HeldAddress]:
        unfit = self._unfit_instances()
        addresses_of = self._addresses_by_instance()
        moves_with = {name: frozenset(addresses) for name, addresses in addresses_of.items()}
        for group in self._settings.groups:
            of_group = frozenset(address for name in group.members for address in addresses_of.get(name, ()))
            moves_with |= dict.fromkeys(group.members, of_group)
        for name, addresses in addresses_of.items():
            if name in self._masters:
                state = AddressState.SERVING
            elif self._is_drained(addresses):
                state = AddressState.DRAINED
            elif self._instances.get(name, {}).get("state") == "BACKUP" and name not in unfit:
                state = AddressState.STANDBY
            else:
                state = AddressState.UNFIT
            faults = self._instances.get(name, {}).get("faults", {})
            # An unfit instance is explained by why the node cannot forward, any other by its faults.
            blocker = unfit.get(name) or "; ".join(faults.values())
            status = self._instances.get(name, {})
            is_waiting = (
                status.get("state", "INIT") in ("INIT", "BACKUP") and state is not AddressState.DRAINED
            )
            is_next = is_waiting and not blocker and not status.get("other_master")
            for address in addresses:
                yield HeldAddress(
                    address,
                    state,
                    is_exclusive=True,
                    blocker=blocker,
                    moves_with=moves_with[name],
                    is_next=is_next,
                )

    def wake(self) -> None:
        if self._supervisor is not None:
            unfit = frozenset(self._unfit_instances())
            self._supervisor.send(
                messages.YieldMastership(self._yielding_instances(), unfit, self._leaving_instances())
            )

    def problems(self) -> Iterator[Problem]:
        if self._supervisor is not None:
            yield from self._supervisor.problems()
        yield from self._notifications.problems()

    def views(self) -> Iterator[InstanceView]:
        unfit = self._unfit_instances()
        yielding = self._yielding_instances()
        for name, addresses in self._addresses_by_instance().items():
            status = self._with_script_failures(self._instances.get(name, {}))
            is_drained = self._is_drained(addresses)
            yield InstanceView(name, status, is_drained, unfit.get(name, ""), name in yielding, addresses)

    def _with_script_failures(self, status: Mapping[str, Any]) -> Mapping[str, Any]:
        """Add to a status why its tracked scripts fail. They run here, so the VRRP process does not know."""
        if not (failed := status.get("failed_trackers")):
            return status
        return {
            **status,
            "failed_trackers": {key: self._trackers.explain(key, failed[key]) for key in failed},
        }

    def _addresses_by_instance(self, *, only_tracked: bool = False) -> dict[str, list[Address]]:
        """Return the virtual addresses of each instance. `only_tracked` omits those with `no_track`."""
        addresses: dict[str, list[Address]] = {}
        for instance in self._settings.interfaces.instances:
            lines = instance.all_addresses
            addresses[instance.name] = [line.address for line in lines if line.is_tracked or not only_tracked]
        return addresses

    def _is_drained(self, addresses: Iterable[Address]) -> bool:
        """Tell whether one of the addresses is drained, or the whole node (None)."""
        return any(self._node.drains.of(address, clocks.now()) for address in (None, *addresses))

    def _yielding_instances(self) -> dict[str, str]:
        """Return the instances that must not be master even on the last node, each with the reason.

        They are drained, their services have no dataplane, they lack their key, or Python cannot run them.
        """
        # `blocker_of` says why the node cannot forward one of these addresses. With a dataplane, that makes
        # an instance only unfit, so no address is tested here.
        tracked: dict[str, list[Address]] = {}
        if self._node.fitness.lacks_dataplane:
            tracked = self._addresses_by_instance(only_tracked=True)
        yielding = dict(self._unrunnable)
        for name, addresses in self._addresses_by_instance().items():
            reason = self._node.drain_of(addresses) or self._node.blocker_of(tracked.get(name, ()))
            if reason:
                yielding[name] = reason
        return yielding

    def _leaving_instances(self) -> frozenset[str]:
        return frozenset(name for names in self._offering for name in names)

    def _unfit_instances(self) -> dict[str, str]:
        """Return the instances that a fit node should take over, each with the reason.

        The addresses of a sync group move together. So a group is unfit only if the node cannot forward for
        a tracked address, and none of the group's addresses may still serve clients here. On a node
        without a dataplane, `_yielding_instances` applies instead.
        """
        fitness = self._node.fitness
        if not fitness.blockers or fitness.lacks_dataplane:
            return {}
        addresses_of = self._addresses_by_instance()
        tracked = self._addresses_by_instance(only_tracked=True)
        groups = {name: group.members for group in self._settings.groups for name in group.members}
        unfit = {}
        # An instance without a sync group counts as a group of its own.
        for members in dict.fromkeys(groups.get(name, (name,)) for name in addresses_of):
            reason = self._node.blocker_of([address for name in members for address in tracked[name]])
            if not reason:
                continue
            # `in_use` has the addresses on which a service or a local program may serve clients.
            still_serves = any(not fitness.in_use.isdisjoint(addresses_of[name]) for name in members)
            if not still_serves:
                unfit.update(dict.fromkeys(members, reason))
        return unfit

    # ------------------------------------------------------------ the process

    async def _start_process(self, config: Config) -> None:
        """Start the VRRP process, with the state that keepalived or our previous process has left.

        After a takeover or a restart, only the names of the masters are known. In an upgrade, the old VRRP
        process is still running, and its states and tracker results take precedence.
        """
        supervisor = Supervisor(
            self._on_message, self._first_messages, self._on_tick, self._options.pid_file, self._options.host
        )
        masters = await self._inherit_masters(config)
        routers = self._settings.routers
        states = dict.fromkeys(masters, "MASTER")
        # None means that the result of a tracker is not known yet, but that its instance is already master.
        values: dict[TrackedObject, int | None] = {
            (tracker.kind, tracker.name): None
            for router in routers
            if router.name in masters
            for tracker in router.trackers
        }
        if saved := await supervisor.read_predecessor_state():
            states = {name: router["state"] for name, router in match_saved(saved, routers).items()}
            values = {(kind, name): value for kind, name, value in saved["values"]}
        self._masters = {name for name, state in states.items() if state == "MASTER"}
        self._continued = set(states)
        for name in states:
            self._on_role(name, name in self._masters)
        self._trackers.configure(config, self._settings, values)
        self._supervisor = supervisor
        await supervisor.start()

    async def _inherit_masters(self, config: Config) -> set[str]:
        """Return the instances that were masters in keepalived, or when this daemon last stopped.

        `keepalive-ctl takeover` offers keepalived's masters for as long as it can roll back (see `handover`).
        This method also sets the trackers' `can_roll_back`, because they withhold failures of scripts during
        that time.
        """
        host = self._options.host
        self._masters_from_keepalived = await asyncio.to_thread(
            host.find_offered_masters, config.vrrp_instances
        )
        # All offers end together, so it is enough to test one.
        self._trackers.can_roll_back = lambda: bool(
            host.find_offered_masters(self._masters_from_keepalived[:1])
        )
        return {*self._masters_from_keepalived, *await asyncio.to_thread(load_masters, self._options.state)}

    async def _stop_process(self, *, keep: bool) -> None:
        """Stop the VRRP process. With `keep` its addresses stay, and in an upgrade the process does too."""
        supervisor = self._supervisor
        self._supervisor = None
        if supervisor is not None:
            if keep and self._options.is_upgrading():
                await supervisor.leave_running()
            else:
                await supervisor.stop(keep=keep)
        self._instances = {}
        self._groups = {}

    def _first_messages(self, predecessor: int | None, alarm: int | None) -> Iterator[object]:
        """Yield the first messages for a new VRRP process.

        If it replaces one that has crashed, the addresses are still on the host, and `masters` lets their
        instances continue as masters.

        Both arguments are file descriptors: `predecessor` is the socket to the previous VRRP process in an
        upgrade, and `alarm` is the watchdog timer.
        """
        yield messages.Configure(
            self._settings,
            masters=tuple(sorted(self._masters)),
            state_directory=self._options.state.path,
            yielding=self._yielding_instances(),
            inherited=self._masters_from_keepalived,
            values=self._trackers.values,
            predecessor=predecessor,
            alarm=alarm,
            unfit=frozenset(self._unfit_instances()),
            leaving=self._leaving_instances(),
        )
        yield self._scripts
        yield messages.RequestStatus()

    def _send_values(self, values: Sequence[tuple[TrackedObject, int]]) -> None:
        if self._supervisor is not None:
            self._supervisor.send(messages.TrackerValues(tuple(values)))

    def _on_tick(self) -> bool:
        """Handle a tick of the supervisor, and return whether the VRRP process needs further heartbeats."""
        self._trackers.on_tick()
        return self._settings.tracks_results

    def _on_message(self, message: object) -> None:
        if isinstance(message, messages.StateChanged):
            self._on_state(message)
        elif isinstance(message, messages.GroupChanged):
            self._notifications.on_group(message)
        elif isinstance(message, messages.LowerPriorityReceived):
            self._notifications.on_lower_priority(message)
        elif isinstance(message, messages.PriorityChanged):
            self._notifications.on_priority(message)
            self._request_status_soon()
        elif isinstance(message, messages.AdvertRefused):
            self._on_refused_advert(message)
        elif isinstance(message, messages.Dump):
            self._answer_oldest_dump_request(message)
        elif isinstance(message, messages.Status):
            self._on_status(message)
        for observer in self.observers:
            with log.guard("an observer of VRRP"):
                observer(message)

    def _on_refused_advert(self, refusal: messages.AdvertRefused) -> None:
        consequence = ": both nodes may be masters" if refusal.is_master else ""
        self._event_log.record(
            "vrrp_advert_refused",
            f"VRRP instance {refusal.instance}: {refusal.reason}{consequence}",
            reason="refused",
            instance=refusal.instance,
            address=refusal.address,
        )

    def _answer_oldest_dump_request(self, dump: messages.Dump) -> None:
        for request in self._dump_requests:
            if not request.done():
                request.set_result(dump)
                return

    def _on_status(self, status: messages.Status) -> None:
        is_first = not self._instances
        self._instances = dict(status.instances)
        self._groups = status.groups
        self._has_status.set()
        # Instances that continue from a previous process send no `StateChanged`, so the node has to learn of
        # them from the first status.
        if is_first and self._instances:
            self._node.on_change()
        # So has the script of the FIFO, which is as new as this program.
        if continued := {name: each for name, each in self._instances.items() if name in self._continued}:
            self._continued.clear()
            self._notifications.repeat_states(continued)

    def _on_state(self, change: messages.StateChanged) -> None:
        name = change.instance
        self._continued.discard(name)
        state = change.state
        known = self._instances.get(name, {"instance": name})
        self._instances[name] = {
            **known, "state": state, "reason": change.reason, "changed_at": round(clocks.now(), 3),
            "other_master": None,
        }  # fmt: skip
        detail = f" ({change.detail})" if change.detail else ""
        self._event_log.record(
            "vrrp_state", f"VRRP instance {name} is {state}: {change.reason}{detail}",
            reason=change.reason, instance=name, state=state, priority=change.priority,
        )  # fmt: skip
        self._notifications.on_state(change)
        is_master = state == "MASTER"
        was_master = name in self._masters
        # The sync daemon also needs the role of an instance that has never been master.
        if is_master != was_master or state in ("BACKUP", "FAULT"):
            self._on_role(name, is_master)
        if is_master:
            self._masters.add(name)
        else:
            self._masters.discard(name)
        self._node.on_change()
        self._request_status_soon()

    def _request_status_soon(self) -> None:
        if self._status_request is None:
            self._status_request = asyncio.get_running_loop().call_later(STATUS_DELAY, self._request_status)

    def _request_status(self) -> None:
        self._status_request = None
        self._has_status.clear()
        if self._supervisor is not None:
            self._supervisor.send(messages.RequestStatus())
