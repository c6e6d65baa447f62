"""The `Speaker` runs all virtual routers of this host, in the VRRP process.

It gives them their configuration, the state of links and the results of tracked objects. Each router is
wrapped in a `Port`, which has its timer and sockets. After each event `evaluate` computes faults and
priorities anew, and the states follow. No method awaits.

`port.router` is the state machine (`VirtualRouter`), and `port.instance` is its `vrrp_instance` block. After
a change of the router, `port.schedule()` sets the timer to the router's next deadline. An `Effect` is the
priority and the faults that result from all trackers of one router.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.net import Family
from keepalive_py.system import log
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.actions import (
    AddressClaimed,
    HostChanged,
    InstanceStateLost,
    InterfaceEvent,
    InterfaceState,
)
from keepalive_py.vrrp.adverts.exchange import AdvertExchange
from keepalive_py.vrrp.adverts.sockets import OpenSocket
from keepalive_py.vrrp.process_settings import VrrpSettings
from keepalive_py.vrrp.protocol.groups import SyncGroup, group_state
from keepalive_py.vrrp.protocol.settings import RouterSettings, match_routers
from keepalive_py.vrrp.protocol.states import NEVER, Reason, RouterState
from keepalive_py.vrrp.protocol.trackers import Effect, TrackedObject, effect_of
from keepalive_py.vrrp.routers.host import RouterHost
from keepalive_py.vrrp.routers.link_states import LinkStates
from keepalive_py.vrrp.routers.port import Port
from keepalive_py.vrrp.routers.saved import Saved, export_port, match_saved, resume_port

__all__ = ["STATES", "Speaker"]

# The prefixes of those keys of `VirtualRouter.faults` that depend on the host's interfaces.
HOST_FAULTS: Final = ("interface", "address", "socket", "host")
# The keys of the faults with which the router cannot receive adverts.
RECEIVE_FAULTS: Final = frozenset(("interface", "address", "socket", "peers"))
LOWEST_PRIORITY: Final = 1  # the lowest priority, for a router whose tracker results are stale
SOCKET_RETRY_INTERVAL: Final = 1.0  # s
STATES: Final = "the states of VRRP"  # names this code in the report of an internal error


def read_uptime() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Speaker:
    """All virtual routers and sync groups.

    `interfaces` sets addresses, and `notify` sends messages to the main process, which in turn supplies:

    - `values`: the results of the tracked objects.
    - `yielding`: the instances that must not be master, with the reason, which becomes a fault.
    - `unfit`: the instances for whose addresses this node cannot forward. They are master only while no fit
      node takes over.
    - `leaving`: the instances that are about to be drained.
    """

    def __init__(
        self,
        interfaces: InterfaceState,
        notify: Callable[[object], None],
        open_socket: OpenSocket = socket.socket,
        uptime: Callable[[], float] = read_uptime,
    ) -> None:
        self._uptime = uptime
        self.interfaces = interfaces
        self.notify = notify
        self.settings = VrrpSettings()
        self.ports: dict[str, Port] = {}
        self.groups: dict[str, SyncGroup] = {}
        self.values: dict[TrackedObject, int] = {}
        self.adverts = AdvertExchange(interfaces, notify, open_socket)
        self.links = LinkStates(interfaces, self.on_interface_event)
        self.yielding: Mapping[str, str] = {}
        self.unfit: Collection[str] = ()
        self.leaving: Collection[str] = ()
        self.starts_at = 0.0  # no router leaves INIT before this time of the event loop
        self._has_stale_values = False  # the main process is silent, so `values` may be outdated
        self._timer: asyncio.TimerHandle | None = None  # for the next evaluation of all routers
        self._host = RouterHost(self.ports, interfaces, self.adverts, notify)
        self._loop = asyncio.get_running_loop()

    # ------------------------------------------------------------ configuration

    def configure(self, message: messages.Configure, saved: Saved | None = None) -> None:
        """Use new settings. `saved`: the result of `export` in the process that this one continues."""
        settings = message.settings
        now = self._loop.time()
        is_first = not self.settings.is_used  # these are still the empty settings of `__init__`
        self.links.configure(settings.link_delays)
        self.adverts.logs_unknown_routers = settings.logs_unknown_routers
        self._host.logs_details = settings.logs_details

        # A router can continue under another name. `old_names` has the previous name of each that continues.
        old_names = match_routers(self.settings.routers, settings.routers)
        self.settings = settings
        instances = {instance.name: instance for instance in settings.interfaces.instances}
        for name in self.ports.keys() - old_names.values():
            self._remove(name, is_deleted=name not in instances)

        if is_first:
            self.starts_at = saved["starts_at"] if saved else now + self._startup_delay()
        self.yielding = message.yielding
        self.unfit = message.unfit
        self.leaving = message.leaving
        self.values = dict(message.values)
        self._rebuild_ports(instances, old_names)
        self._continue_previous_process(saved, message.masters, now)

        renamed = {old: new for new, old in old_names.items() if old != new}
        masters = {name for name, port in self.ports.items() if port.router.state is RouterState.MASTER}
        self.interfaces.configure(settings.interfaces, masters, renamed)
        self._join_groups(is_first=is_first)
        self._evaluate_all()

    def _startup_delay(self) -> float:
        """Return `vrrp_startup_delay`, or what is left of `vrrp_delay_after_boot` if that is more."""
        delay = max((router.startup_delay for router in self.settings.routers), default=0.0)
        return max(delay, self.settings.boot_delay - self._uptime())

    def _rebuild_ports(self, instances: Mapping[str, VrrpInstance], old_names: Mapping[str, str]) -> None:
        """Give each router a port. `old_names` has the previous name of each router that keeps its port."""
        existing = {new: self.ports[old] for new, old in old_names.items()}
        self.ports.clear()  # the status has them in the order of the configuration
        for router in self.settings.routers:
            self._configure_port(router, instances[router.name], existing.get(router.name))

    def _continue_previous_process(self, saved: Saved | None, masters: Iterable[str], now: float) -> None:
        """Restore the full state of the routers if it was handed over, or else only their mastership."""
        if saved:
            for name, state in match_saved(saved, self.settings.routers).items():
                resume_port(self.ports[name], state, now)
        else:
            for name in masters:
                if name in self.ports:
                    self.ports[name].router.continue_as_master(now)

    def _configure_port(self, settings: RouterSettings, instance: VrrpInstance, port: Port | None) -> None:
        if port is None:
            self.ports[settings.name] = Port(
                settings, instance, self._host, self.adverts.read_before_timer, self._reset_timers
            )
        else:
            self.ports[settings.name] = port
            port.configure(settings, instance)

    def _reset_timers(self) -> None:
        for port in self.ports.values():
            port.reset_timer()

    def _remove(self, name: str, *, is_deleted: bool) -> None:
        """Stop a router that the new configuration does not continue.

        Unless it `is_deleted`, its name now belongs to a router with another VRID, interface or family.
        """
        port = self.ports[name]
        for group in self.groups.values():
            group.leave(port.router)
        port.stop()
        del self.ports[name]
        state = "DELETED" if is_deleted else "FAULT"
        reason = "removed by a reload" if is_deleted else "replaced by a reload"
        self.notify(messages.StateChanged(name, state, port.router.priority, reason))

    def _join_groups(self, *, is_first: bool) -> None:
        """Build the groups again, with the state that was reported last."""
        states = {name: group.state for name, group in self.groups.items()}
        for port in self.ports.values():
            port.router.group = None
        self.groups = {}
        for group in self.settings.groups:
            members = tuple(self.ports[name].router for name in group.members)
            self.groups[group.name] = SyncGroup(group.name, self._host, members)
            # At the first configuration, members may continue from a previous process, which has already
            # reported the state of their group. A group that a reload adds has not been reported yet.
            first = group_state(members) if is_first else RouterState.INIT
            self.groups[group.name].state = states.get(group.name, first)

    def _start_when_due(self) -> None:
        """Start the routers whose trackers are known, at the end of `vrrp_startup_delay`."""
        now = self._loop.time()
        if now < self.starts_at or not self.interfaces.is_prepared:
            return
        for port in self.ports.values():
            if port.router.group is None and not port.is_started and self._is_ready(port):
                port.router.start(now)
        for group in self.groups.values():
            ports = [self.ports[router.settings.name] for router in group.members()]
            waiting = [port for port in ports if not port.is_started]
            if waiting and all(self._is_ready(port) for port in ports):
                self._start_group(group, ports, waiting, now)

    def _start_group(self, group: SyncGroup, ports: list[Port], waiting: list[Port], now: float) -> None:
        """Start the group as a whole, or only its `waiting` members if the others run already."""
        if len(waiting) == len(ports):
            group.start(now)
        else:
            for port in waiting:
                port.router.start(now)
        for port in ports:
            port.schedule()

    def _is_ready(self, port: Port) -> bool:
        """Tell whether the router's first state is known: it has a fault, or awaits no tracker's result."""
        return bool(port.router.faults) or not self.effect_on(port).awaited

    def effect_on(self, port: Port) -> Effect:
        """Combine all that the router tracks. Links are read here, so their state is always known."""
        settings = port.router.settings
        links = {
            (tracked.kind, tracked.name): int(self.links.is_up(tracked.name))
            for tracked in settings.trackers
            if tracked.kind == "interface"
        }
        return effect_of(settings, {**self.values, **links})

    # ------------------------------------------------------------ links and trackers

    def _evaluate_all(self) -> None:
        """Open the sockets that are needed now, and evaluate all routers."""
        with log.attempt(STATES):  # catches an exception, and reports it until this block succeeds
            self.adverts.open_sockets(self.ports.values())
            self.evaluate(self.ports.values())

    def on_interface_event(self, event: InterfaceEvent) -> None:
        if isinstance(event, InstanceStateLost):
            port = self.ports.get(event.instance)
            if port is not None:
                port.router.lose_state(event.what, self._loop.time())
                port.schedule()
        elif isinstance(event, AddressClaimed):
            port = self.ports.get(event.instance)
            if port is not None and port.router.state is RouterState.MASTER:
                port.router.as_master.on_claim(event.address, event.mac, self._loop.time())
                port.schedule()
        elif isinstance(event, HostChanged):
            self._evaluate_all()
        # What remains is `LinkChanged`.
        elif any(port.depends_on(event.interface) for port in self.ports.values()):
            self.links.log_change(event.interface)
            self._evaluate_at(self._loop.time())  # once for all links that have changed together

    def _evaluate_at(self, when: float) -> None:
        """Schedule an evaluation of all routers, unless an earlier one is scheduled."""
        if self._timer is None or when < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(when, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._evaluate_all()

    def on_values(self, values: Iterable[tuple[TrackedObject, int]]) -> None:
        """Use new results of tracked objects."""
        changed = {key: value for key, value in values if self.values.get(key) != value}
        self.values.update(changed)
        self.evaluate(
            [
                port
                for port in self.ports.values()
                if any((tracked.kind, tracked.name) in changed for tracked in port.router.settings.trackers)
            ]
        )

    def distrust_values(self, is_stale: bool) -> None:
        """Record whether the results of tracked objects are stale, because the main process is silent.

        A router that depends on a stale result gets the lowest priority, and as master it invites the backups
        to take over. So it is master only if no other node can be.
        """
        self._has_stale_values = is_stale
        self.evaluate(self.ports.values())
        for port in self.ports.values():
            if port.router.state is RouterState.MASTER and self._tracks_stale_values(port):
                port.router.as_master.offer(self._loop.time())

    def _tracks_stale_values(self, port: Port) -> bool:
        """Tell whether the router or its sync group tracks a result that is too old."""
        return self._has_stale_values and any(
            tracked.kind != "interface"
            for member in port.router.with_group
            for tracked in member.settings.trackers
        )

    def evaluate(self, ports: Collection[Port]) -> None:
        """Bring faults and priorities of these routers up to date, and the states of all."""
        now = self._loop.time()
        effects = [(port, self.effect_on(port)) for port in ports]
        # All faults are updated before any state follows. Otherwise, if one member's fault ends while
        # another's begins, their sync group would leave FAULT for a moment.
        for port, effect in effects:
            port.router.faults = self._faults(port, effect)
            port.failed_trackers = effect.failed
            port.router.is_impaired = bool(effect.failed) and not port.router.settings.expects_failed_trackers
            if self._can_receive(port):
                port.listens_since = min(port.listens_since, now)  # replaces only NEVER, which is infinity
            else:
                port.listens_since = NEVER
            is_leaving = port.router.settings.name in self.leaving
            port.router.set_unfit(self._is_unfit(port), now, is_leaving=is_leaving)
        for port, effect in effects:
            port.router.follow_faults(now)  # enters or leaves FAULT
            priority = LOWEST_PRIORITY if self._tracks_stale_values(port) else effect.priority
            port.router.set_priority(priority, now)
            port.schedule()
            if port.socket_problem:
                self._evaluate_at(now + SOCKET_RETRY_INTERVAL)
        for group in self.groups.values():
            group.settle(now)  # brings all members to the state of their group
        if now < self.starts_at:
            self._evaluate_at(self.starts_at)
        self._start_when_due()

    def _is_unfit(self, port: Port) -> bool:
        """Tell whether the router should give way to a node that can serve all its addresses.

        That is so if the main process says so, or if the kernel refuses an address of the router or of
        another member of its sync group, since the members move together.
        """
        name = port.router.settings.name
        if name in self.unfit:
            return True
        group = self.groups.get(getattr(port.router.group, "name", ""))
        names = [name] if group is None else [member.settings.name for member in group.members()]
        return any(self.interfaces.lacks_address(self.ports[member].instance) for member in names)

    def _can_receive(self, port: Port) -> bool:
        interface = port.router.settings.interface
        return RECEIVE_FAULTS.isdisjoint(port.router.faults) and (
            not interface or self.links.is_up(interface)
        )

    def _faults(self, port: Port, effect: Effect) -> dict[str, str]:
        """Return the text of each fault by its cause, such as {"interface": "interface eth0 down"}.

        The key of a tracker's fault is its kind and name, such as "interface eth1".
        """
        faults = {
            **effect.faults,
            **self._interface_faults(port),
            "socket": port.socket_problem,
            "host": self.interfaces.fault_of(port.instance),
            "yield": self.yielding.get(port.router.settings.name, ""),
        }
        # Until the interfaces are set up for the new configuration, a missing link or address may be one that
        # is about to be created. So the faults of the host stay as they were.
        if not self.interfaces.is_prepared:
            faults = {key: text for key, text in faults.items() if not key.startswith(HOST_FAULTS)}
            faults |= {key: text for key, text in port.router.faults.items() if key.startswith(HOST_FAULTS)}
        return {key: text for key, text in faults.items() if text}

    def _interface_faults(self, port: Port) -> dict[str, str]:
        """Return what is wrong with the interface of a router."""
        settings = port.router.settings
        interface = settings.interface
        if port.instance.unicast_fault_no_peer and not settings.peers:
            return {"peers": "no unicast peers"}
        if interface and self.interfaces.link(interface) is None:
            return {"interface": f"interface {interface} does not exist"}
        if interface and settings.tracks_own_interface and not self.links.is_up(interface):
            return {"interface": f"interface {interface} down"}
        source = settings.source
        if settings.tracks_source and source and not self.interfaces.has_address(interface, source):
            return {"address": f"no address {source}"}
        is_unicast = settings.group is None  # this is the multicast group, not the sync group
        # A unicast router needs its source address on any interface (""), or it would hear no advert and
        # become a second master. A source among the virtual `addresses` is exempt, since a backup lacks it.
        receives_at_source = is_unicast and source not in settings.addresses
        if source and receives_at_source and not self.interfaces.has_address("", source):
            return {"address": f"no address {source}"}
        if port.writer is None:  # the encoder of adverts exists only while there is a source address
            kind = "IPv4" if settings.family is Family.INET else "link-local IPv6"
            return {"address": f"no {kind} address for interface"}
        return {}

    # ------------------------------------------------------------ hand-over and stop

    def yield_mastership(
        self, reasons: Mapping[str, str], unfit: Collection[str] = (), leaving: Collection[str] = ()
    ) -> None:
        """Hand the addresses of these instances over to other nodes; see `messages.YieldMastership`."""
        self.yielding = reasons
        self.unfit = unfit
        self.leaving = leaving
        self.evaluate(self.ports.values())

    def export(self) -> dict[str, Any]:
        """Return the state of all routers as JSON values."""
        now = self._loop.time()
        return {
            "routers": [export_port(port, now) for port in self.ports.values()],
            "values": [(*key, value) for key, value in self.values.items()],
            "starts_at": self.starts_at,
        }

    def advertise(self) -> None:
        """Send the adverts of all masters now."""
        for port in self.ports.values():
            if port.router.state is RouterState.MASTER:
                port.router.as_master.send_advert(self._loop.time())

    def stop(self) -> None:
        """Tell the other nodes that this one leaves, and remove all addresses."""
        for port in self.ports.values():
            port.stop()
        for name, port in self.ports.items():
            self.notify(messages.StateChanged(name, "STOP", port.router.priority, Reason.STOP.value))
        for name in self.groups:
            self.notify(messages.GroupChanged(name, "STOP"))
        self.ports.clear()  # so that no event starts them again
        self.groups = {}
