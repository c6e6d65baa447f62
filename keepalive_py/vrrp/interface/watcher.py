"""Notices what other programs and the kernel change, and reports what concerns an instance."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from keepalive_py.kernel.interface_table import Changes, DeletedAddress
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from keepalive_py.net import Address, Family
from keepalive_py.system import log
from keepalive_py.vrrp.actions import InstanceStateLost, Link, LinkChanged
from keepalive_py.vrrp.interface.addresses import Place
from keepalive_py.vrrp.interface.routing import Item, describe

if TYPE_CHECKING:
    from keepalive_py.vrrp.interface.host_interfaces import HostInterfaces

STATIC: Final = ""  # the owner of static addresses, routes and rules
ROUTE_GROUPS: Final = 0x40 | 0x80 | 0x400 | 1 << 18  # IPv4 routes and rules, IPv6 routes, IPv6 rules
RTM_DELROUTE, RTM_DELRULE = 25, 33
PROTOCOL_OFFSET: Final = 5  # of rtm_protocol in struct rtmsg
KEEPALIVED_PROTOCOL: Final = 18
ROUTE_DELAY: Final = 0.02  # s in which further deletions are collected
ANNOUNCEMENT_TIME: Final = 0.2  # s until the kernel has announced an IPv6 address that was added

Snapshot = tuple[Link | None, Address | None, Address | None, frozenset[Address]]
NO_LINK: Final[Snapshot] = None, None, None, frozenset()


class Watcher:
    """Reports changes of links and losses of addresses, routes and rules."""

    def __init__(self, host: HostInterfaces) -> None:
        self.host = host
        self._reported: dict[str, Snapshot] = {}
        self._routes: NetlinkSocket | None = None
        self._timers: set[asyncio.TimerHandle] = set()
        self._checks_routes = False

    def configure(self) -> None:
        """Start to watch routes if the configuration has some. Report all links that have changed."""
        settings = self.host.settings
        has_items = any(instance.virtual_routes or instance.virtual_rules for instance in settings.instances)
        if self._routes is None and (has_items or settings.static_routes or settings.static_rules):
            self._routes = NetlinkSocket(NETLINK_ROUTE, groups=ROUTE_GROUPS)
            asyncio.get_running_loop().add_reader(self._routes, self._read_routes, self._routes)
        self._report_links({*self.host.table.links, *self._reported})

    def close(self) -> None:
        for timer in self._timers:
            timer.cancel()
        if self._routes is not None:
            asyncio.get_running_loop().remove_reader(self._routes)
            self._routes.close()

    def handle(self, changes: Changes) -> None:
        """Handle changes of links and addresses. A link that went down comes first: it explains why the
        kernel has deleted its IPv6 addresses."""
        down = [name for name in changes.links if self._link_changed(name)]
        before = {name: self._reported.get(name) for name in changes.links}
        self._report_links(down)
        for deleted in changes.deleted:
            self._handle_deleted(deleted)
        self._report_links(changes.links)
        changed = {name for name in before if self._reported.get(name) != before[name]}
        if changed and self.host.virtual_links.needs_repair(changed, self.host.table.links):
            self.host.jobs.add(self.host.create_links)

    # ------------------------------------------------------------ links

    def _link_changed(self, name: str) -> bool:
        return self.host.link(name) != self._reported.get(name, NO_LINK)[0]

    def _report_links(self, names: Iterable[str]) -> None:
        host = self.host
        for name in names:
            sources = host.source_address(name, Family.INET), host.source_address(name, Family.INET6)
            snapshot = host.link(name), *sources, self._tracked_sources(name)
            if snapshot != self._reported.get(name, NO_LINK):
                self._reported[name] = snapshot
                host.on_event(LinkChanged(name))

    def _tracked_sources(self, interface: str) -> frozenset[Address]:
        """Return the addresses of `track_src_ip` that the interface has."""
        host = self.host
        sources = {instance.source for instance in host.settings.instances if instance.track_source}
        return frozenset(source for source in sources if source and host.has_address(interface, source))

    # ------------------------------------------------------------ addresses

    def _handle_deleted(self, deleted: DeletedAddress) -> None:
        addresses = self.host.state.addresses
        place = Place(deleted.interface, deleted.entry.address, deleted.entry.length)
        value = addresses.ledger.applied.get(place)
        if value is None:
            return  # we have removed it, or it is not ours
        if deleted.port == addresses.port:
            self._call_later(ANNOUNCEMENT_TIME, self._restore_if_missing, place)
            return
        addresses.forget(place)
        owners = addresses.ledger.wanted.get(place, {})
        link = self.host.link(place.interface)
        if link is None or not link.is_up or STATIC in owners:
            self._report_group(value.track_group, f"IP {place.address}")
            addresses.failed.add(place)
            self.host.state.schedule_retry(0.0 if STATIC in owners else None)
            return
        log.info(f"Netlink reflector reports IP {place.address} removed from {place.interface}")
        if value.is_tracked:
            self._report_lost(owners, f"IP {place.address}")

    def _restore_if_missing(self, place: Place) -> None:
        """Add an address again that the kernel has deleted because we removed the first one of its subnet
        (without the sysctl promote_secondaries)."""
        addresses = self.host.state.addresses
        present = (place.address, place.length) in self.host.table.on_interface(place.interface)
        if place in addresses.ledger.applied and not present:
            addresses.forget(place)
            addresses.failed.add(place)
            self.host.state.schedule_retry(0.0)

    def _report_group(self, name: str, what: str) -> None:
        """Report the loss of a static address, route or rule to the instances of its `track_group`."""
        self._report_lost(dict(self.host.settings.track_groups).get(name, ()), what)

    def _report_lost(self, owners: Iterable[str], what: str) -> None:
        for owner in list(owners):
            if owner in self.host.active:
                self.host.on_event(InstanceStateLost(owner, what))

    # ------------------------------------------------------------ routes and rules

    def _read_routes(self, channel: NetlinkSocket) -> None:
        """Check our routes if one with our protocol was deleted, or if notifications were lost."""
        for message in channel.notifications():
            if (
                message is None
                or message.type == RTM_DELRULE
                or (message.type == RTM_DELROUTE and message.payload[PROTOCOL_OFFSET] == KEEPALIVED_PROTOCOL)
            ) and not self._checks_routes:
                self._checks_routes = True
                self._call_later(ROUTE_DELAY, self.host.jobs.add, self._check_routes)

    async def _check_routes(self) -> None:
        self._checks_routes = False
        routing = self.host.state.routing
        if routing.ledger.applied:
            for item in await routing.restore(self.host.indexes()):
                self._handle_restored(item)

    def _handle_restored(self, item: Item) -> None:
        owners = self.host.state.routing.ledger.wanted.get(item, {})
        if STATIC in owners:
            self._report_group(item.track_group, describe(item))
        if item.is_tracked and STATIC not in owners:
            log.info(f"Netlink reflector reports {describe(item)} removed")
            self._report_lost(owners, describe(item))

    def _call_later(self, delay: float, function: object, *args: object) -> None:
        self._timers = {timer for timer in self._timers if timer.when() > asyncio.get_running_loop().time()}
        self._timers.add(asyncio.get_running_loop().call_later(delay, function, *args))  # type: ignore[arg-type]
