"""All virtual routers of this host: packets, timers and links in, adverts and addresses out."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Mapping

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.net import Family
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.actions import InstanceStateLost, InterfaceEvent, InterfaceState
from keepalive_py.vrrp.adverts.exchange import AdvertExchange
from keepalive_py.vrrp.process_settings import VrrpSettings
from keepalive_py.vrrp.protocol.groups import SyncGroup
from keepalive_py.vrrp.protocol.settings import RouterSettings, match_routers
from keepalive_py.vrrp.protocol.states import Reason, RouterState
from keepalive_py.vrrp.protocol.trackers import Effect, TrackedObject, effect_of
from keepalive_py.vrrp.routers.host import RouterHost
from keepalive_py.vrrp.routers.link_states import LinkStates
from keepalive_py.vrrp.routers.port import Port

__all__ = ["Speaker"]


class Speaker:
    """`interfaces` sets addresses, `notify` sends messages to the main process."""

    def __init__(self, interfaces: InterfaceState, notify: Callable[[object], None]) -> None:
        self.interfaces = interfaces
        self.notify = notify
        self.settings = VrrpSettings()
        self.ports: dict[str, Port] = {}
        self.groups: dict[str, SyncGroup] = {}
        self.values: dict[TrackedObject, int] = {}
        self.adverts = AdvertExchange(interfaces, notify)
        self.links = LinkStates(interfaces, self.on_interface_event)
        self.yielding: Mapping[str, str] = {}
        self.starts_at = 0.0
        self._host = RouterHost(self.ports, interfaces, self.adverts, notify)
        self._loop = asyncio.get_running_loop()

    # ------------------------------------------------------------ configuration

    async def configure(
        self, settings: VrrpSettings, masters: Collection[str] = (), yielding: Mapping[str, str] | None = None
    ) -> None:
        """Use new settings. Adverts of unchanged masters go on meanwhile."""
        is_first = not self.settings.is_used
        self.links.configure(settings.link_delays)
        self.adverts.logs_unknown_routers = settings.logs_unknown_routers
        former = match_routers(self.settings.routers, settings.routers)
        self.settings = settings
        instances = {instance.name: instance for instance in settings.interfaces.instances}
        for name in self.ports.keys() - former.values():
            self._remove(name, is_deleted=name not in instances)
        renamed = {old: new for new, old in former.items() if old != new}
        await self.interfaces.configure(settings.interfaces, masters, renamed)
        if is_first:
            delay = max((router.startup_delay for router in settings.routers), default=0.0)
            since_boot = time.clock_gettime(time.CLOCK_BOOTTIME)
            self.starts_at = self._loop.time() + max(delay, settings.boot_delay - since_boot)
        self.yielding = yielding or {}
        kept = {new: self.ports[old] for new, old in former.items()}
        self.ports.clear()  # the status has them in the order of the configuration
        for new in settings.routers:
            self._use(new, instances[new.name], kept.get(new.name))
        self._join_groups(masters)
        self.adverts.open_sockets(self.ports.values())
        for port in self.ports.values():
            if port.router.settings.name in masters and not port.is_started:
                port.is_started = True
                port.router.continue_as_master(self._loop.time())
        for port in self.ports.values():
            self.evaluate(port)
        self._start_when_due()

    def _use(self, settings: RouterSettings, instance: VrrpInstance, port: Port | None) -> None:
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
        port = self.ports[name]
        for group in self.groups.values():
            group.leave(port.router)
        port.stop()
        del self.ports[name]
        state = "DELETED" if is_deleted else "FAULT"
        reason = "removed by a reload" if is_deleted else "replaced by a reload"
        self.notify(messages.StateChanged(name, state, port.router.priority, reason))

    def _join_groups(self, masters: Collection[str]) -> None:
        """Build the groups again, with the state that they had."""
        states = {name: group.state for name, group in self.groups.items()}
        for port in self.ports.values():
            port.router.group = None
        self.groups = {}
        for group in self.settings.groups:
            members = tuple(self.ports[name].router for name in group.members)
            self.groups[group.name] = SyncGroup(group.name, self._host, members)
            first = RouterState.MASTER if set(group.members) <= set(masters) else RouterState.INIT
            self.groups[group.name].state = states.get(group.name, first)

    def _start_when_due(self) -> None:
        """Start the routers whose trackers are known, at the end of `vrrp_startup_delay`."""
        now = self._loop.time()
        if now < self.starts_at:
            self._loop.call_at(self.starts_at, self._start_when_due)
            return
        grouped = {id(router) for group in self.groups.values() for router in group.members()}
        for port in self.ports.values():
            if id(port.router) not in grouped and not port.is_started and self._is_ready(port):
                port.is_started = True
                port.router.start(now)
                port.schedule()
        for group in self.groups.values():
            ports = [self.ports[router.settings.name] for router in group.members()]
            waiting = [port for port in ports if not port.is_started]
            if not waiting:
                continue
            if not all(self._is_ready(port) for port in ports):
                group.has_waited = True
                continue
            for port in waiting:
                port.is_started = True
            if len(waiting) == len(ports):
                group.start(now)
            else:
                for port in waiting:
                    port.router.start(now)
            for port in ports:
                port.schedule()

    def _is_ready(self, port: Port) -> bool:
        return bool(port.router.faults) or not self._effect_on(port).awaited

    def _effect_on(self, port: Port) -> Effect:
        """Combine all that the router tracks. Links are known at once."""
        settings = port.router.settings
        links = {
            (tracked.kind, tracked.name): int(self.links.is_up(tracked.name))
            for tracked in settings.trackers
            if tracked.kind == "interface"
        }
        return effect_of(settings, {**self.values, **links})

    # ------------------------------------------------------------ links and trackers

    def on_interface_event(self, event: InterfaceEvent) -> None:
        if isinstance(event, InstanceStateLost):
            port = self.ports.get(event.instance)
            if port is not None:
                port.router.lose_state(event.what, self._loop.time())
                port.schedule()
            return
        concerned = [port for port in self.ports.values() if port.depends_on(event.interface)]
        if concerned:
            self.adverts.open_sockets(self.ports.values())
        for port in concerned:
            self.evaluate(port)
        self._start_when_due()

    def on_values(self, values: Iterable[tuple[TrackedObject, int]]) -> None:
        """Use new results of tracked objects."""
        changed = {key for key, value in values if self.values.get(key) != value}
        self.values.update(values)
        for port in self.ports.values():
            if any((tracked.kind, tracked.name) in changed for tracked in port.router.settings.trackers):
                self.evaluate(port)
        self._start_when_due()

    def evaluate(self, port: Port) -> None:
        """Bring priority and faults of a router up to date."""
        router, now = port.router, self._loop.time()
        effect = self._effect_on(port)
        faults = {**effect.faults, **self._own_faults(port)}
        if reason := self.yielding.get(router.settings.name):
            faults["yield"] = reason
        for key, detail in faults.items():  # first, so that a router stays in FAULT from one to the next
            if router.faults.get(key) != detail:
                router.set_fault(key, detail, now)
        for key in [key for key in router.faults if key not in faults and key != "socket"]:
            router.set_fault(key, None, now)
        router.set_priority(effect.priority, now)
        port.schedule()

    def _own_faults(self, port: Port) -> dict[str, str]:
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
        if port.writer is None:
            kind = "IPv4" if settings.family is Family.INET else "link-local IPv6"
            return {"address": f"no {kind} address for interface"}
        return {}

    # ------------------------------------------------------------ hand-over and stop

    def yield_mastership(self, reasons: Mapping[str, str]) -> None:
        """Hand the addresses of these instances over to other nodes. All others take part."""
        self.yielding = reasons
        for port in list(self.ports.values()):
            self.evaluate(port)

    def stop(self) -> None:
        """Tell the other nodes that this one leaves, and remove all addresses."""
        for port in self.ports.values():
            port.stop()
        for name, port in self.ports.items():
            self.notify(messages.StateChanged(name, "STOP", port.router.priority, Reason.STOP.value))
        for name in self.groups:
            self.notify(messages.GroupChanged(name, "STOP"))
