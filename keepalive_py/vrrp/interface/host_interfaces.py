"""The implementation of `InterfaceState` for this host."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.kernel.codecs.rtnetlink import IFF_RUNNING, IFF_UP
from keepalive_py.kernel.interface_table import InterfaceTable
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.net import Address, Family, family_of
from keepalive_py.vrrp.actions import NOT_RENAMED, InterfaceEvent, InterfaceSettings, Link
from keepalive_py.vrrp.interface.addresses import Addresses, Place
from keepalive_py.vrrp.interface.extra_gratuitous import ExtraGratuitous
from keepalive_py.vrrp.interface.firewall import Firewall
from keepalive_py.vrrp.interface.gratuitous import GratuitousSender
from keepalive_py.vrrp.interface.host_record import HostRecord
from keepalive_py.vrrp.interface.jobs import JobQueue
from keepalive_py.vrrp.interface.owned_state import OwnedState
from keepalive_py.vrrp.interface.routing import Item, Routing
from keepalive_py.vrrp.interface.virtual_links import VirtualLinks
from keepalive_py.vrrp.interface.watcher import STATIC, Watcher

LINKS: Final = " links"  # the owner of the addresses of VMACs; no instance has a name with a blank


class HostInterfaces:
    """See `InterfaceState`. `state_directory` has the records for a start after a crash ("": none).
    `inherited`: instances whose addresses keepalived has set."""

    def __init__(
        self,
        on_event: Callable[[InterfaceEvent], None],
        state_directory: str = "",
        inherited: Collection[str] = (),
    ) -> None:
        self.on_event = on_event
        self.settings = InterfaceSettings()
        self.active: dict[str, VrrpInstance] = {}  # masters
        self.table = InterfaceTable(lambda changes: self.watcher.handle(changes))
        self.kernel = Rtnetlink()
        self._inherited = inherited
        self.gratuitous = GratuitousSender(self.table)
        self.firewall = Firewall()
        self.virtual_links = VirtualLinks(HostRecord(state_directory))
        self.jobs = JobQueue()
        self.state = OwnedState(
            Addresses(self.table, state_directory), Routing(self.kernel), self.jobs, self.indexes
        )
        self.watcher = Watcher(self)
        self.extra_gratuitous = ExtraGratuitous(self)
        self._virtual: frozenset[Address] = frozenset()
        self._places: dict[str, tuple[VrrpInstance, dict[Place, VirtualAddress]]] = {}
        self._is_open = False

    # ------------------------------------------------------------ InterfaceState

    async def configure(
        self,
        settings: InterfaceSettings,
        masters: Collection[str] = (),
        renamed: Mapping[str, str] = NOT_RENAMED,
    ) -> None:
        is_first = not self._is_open
        if is_first:
            self.virtual_links.record.load()
            self.table.open()
            self._is_open = True
        self.settings = settings
        self.firewall.name = settings.nftables_table
        self.gratuitous.intervals = {
            Family.INET: dict(settings.garp_intervals),
            Family.INET6: dict(settings.na_intervals),
        }
        self._virtual = frozenset(
            value.address
            for instance in settings.instances
            for value in (*instance.virtual_addresses, *instance.excluded_addresses)
        )
        self.virtual_links.plan(settings, self.table.links)
        self._places.clear()
        await self.jobs.run(self.create_links)
        by_name = {instance.name: instance for instance in settings.instances}
        if is_first:
            self.active = {name: by_name[name] for name in masters if name in by_name}
            await self.jobs.run(self._remove_leftovers)
        else:
            active = {renamed.get(name, name): old for name, old in self.active.items()}
            self.active = {name: by_name.get(name, old) for name, old in active.items()}
        await self.kernel.run(self.state.addresses.record, self._all_places())
        await self.jobs.run(self._apply_static)
        for instance in self.active.values():
            await self.jobs.run(self._applying(instance.name, instance))
        for name in renamed.keys() - self.active.keys():  # the new name has its addresses now
            await self.jobs.run(self._applying(name, None))
        if self.virtual_links.is_used:
            await self.kernel.run(self.virtual_links.remove_others)
        for instance in settings.instances:
            await self.state.addresses.prepare(self.places(instance))
        self.watcher.configure()
        self.extra_gratuitous.follow_masters()

    def add_instance_state(self, instance: VrrpInstance) -> None:
        self.active[instance.name] = instance
        self.jobs.add(self._applying(instance.name, instance))
        self.extra_gratuitous.follow_masters()

    def remove_instance_state(self, instance: VrrpInstance) -> None:
        self.active.pop(instance.name, None)
        self.extra_gratuitous.follow_masters()
        self.gratuitous.cancel(instance.name)
        self.jobs.add(self._applying(instance.name, None))

    def send_gratuitous(self, instance: VrrpInstance, repeat: int) -> None:
        async def send() -> None:
            by_interface: dict[str, list[Address]] = {}
            for place in self.places(instance):
                by_interface.setdefault(place.interface, []).append(place.address)
            for interface, addresses in by_interface.items():
                self.gratuitous.send(instance.name, interface, addresses * repeat)

        self.jobs.add(send)

    def send_gratuitous_for(self, interface: str, addresses: Sequence[Address]) -> None:
        self.gratuitous.send(STATIC, interface, addresses)

    def link(self, name: str) -> Link | None:
        entry = self.table.links.get(name)
        if entry is None:
            return None
        is_up = entry.flags & (IFF_UP | IFF_RUNNING) == IFF_UP | IFF_RUNNING
        return Link(entry.name, entry.ifindex, is_up, entry.mtu, entry.hardware_address)

    def source_address(self, interface: str, family: Family) -> Address | None:
        for address, _ in self.table.on_interface(interface):
            usable = family is Family.INET or address.is_link_local
            if usable and family_of(address) is family and address not in self._virtual:
                return address
        return None

    def has_address(self, interface: str, address: Address) -> bool:
        names = (interface,) if interface else self.table.links
        return any(address == present for name in names for present, _ in self.table.on_interface(name))

    def transmit_interface(self, instance: VrrpInstance) -> str:
        from_base = instance.transmit_from_base or instance.unicast_peers
        if not instance.interface:
            return instance.vrf or ""
        return instance.interface if from_base else self.virtual_links.interface_of(instance)

    async def close(self, *, keep: bool) -> None:
        await self.jobs.wait_idle()
        self.state.stop_retries()
        if self._is_open and not keep:
            for name in (*self.active, STATIC):
                await self.jobs.run(self._applying(name, None))
            await self.kernel.run(self.state.addresses.record, ())
            if self.virtual_links.is_used:
                await self.kernel.run(self.virtual_links.remove_all)
            await self.kernel.run(self.firewall.close)
        self.jobs.close()
        self.extra_gratuitous.close()
        self.gratuitous.close()
        self.watcher.close()
        self.table.close()
        self.state.addresses.close()
        self.kernel.close()

    # ------------------------------------------------------------ changes, in order

    async def create_links(self) -> None:
        """Create VMACs and ipvlan interfaces, and give them their own addresses."""
        links, settings = self.virtual_links, self.settings
        if links.is_used or any(instance.promote_secondaries for instance in settings.instances):
            await self.kernel.run(links.create, dict(self.table.links), settings)
            self.table.read_changes()
            if settings.handles_igmp:
                await self.kernel.run(self.firewall.redirect_igmp, links.vmac_indexes(self.indexes()))
            await self.state.apply(LINKS, _link_places(self), ())

    def _applying(self, name: str, instance: VrrpInstance | None) -> Callable[[], Awaitable[None]]:
        """Return the job that sets the state of a master, changes it, or removes it (None)."""

        async def apply() -> None:
            places = {} if instance is None else self.places(instance)
            items = () if instance is None else _routes_and_rules(instance)
            if instance is None:
                self.gratuitous.cancel(name)
            elif not instance.accept:
                await self.kernel.run(self.firewall.drop, name, list(places), self.indexes())
            await self.state.apply(name, places, items)
            if self.firewall.has(name) and (instance is None or instance.accept):
                await self.kernel.run(self.firewall.accept, name)

        return apply

    async def _apply_static(self) -> None:
        items: tuple[Item, ...] = (*self.settings.static_routes, *self.settings.static_rules)
        await self.state.apply(STATIC, _static_places(self.settings), items)

    async def _remove_leftovers(self) -> None:
        inherited = [each for each in self.settings.instances if each.name in self._inherited]
        self.state.addresses.load_records([place for each in inherited for place in self.places(each)])
        kept = {
            place: value for name in self.active for place, value in self.places(self.active[name]).items()
        }
        items = [
            item
            for instance in self.settings.instances
            if instance.name not in self.active
            for item in _routes_and_rules(instance)
        ]
        await self.state.remove_leftovers(kept, self._all_places(), items)

    def places(self, instance: VrrpInstance) -> dict[Place, VirtualAddress]:
        """Return the addresses of a master, those in adverts first."""
        known = self._places.get(instance.name)
        if known is None or known[0] is not instance:
            interface_of = self.virtual_links.interface_of
            values = (*instance.virtual_addresses, *instance.excluded_addresses)
            places = {
                Place(interface_of(instance, value), value.address, value.prefix_length): value
                for value in values
            }
            known = self._places[instance.name] = instance, places
        return known[1]

    def _all_places(self) -> list[Place]:
        return [place for instance in self.settings.instances for place in self.places(instance)]

    def indexes(self) -> dict[str, int]:
        """Return the index of each link by name."""
        return {name: link.ifindex for name, link in self.table.links.items()}


def _routes_and_rules(instance: VrrpInstance) -> tuple[Item, ...]:
    return (*instance.virtual_routes, *instance.virtual_rules)


def _static_places(settings: InterfaceSettings) -> dict[Place, VirtualAddress]:
    return {
        Place(value.interface or settings.default_interface, value.address, value.prefix_length): value
        for value in settings.static_addresses
    }


def _link_places(host: HostInterfaces) -> dict[Place, VirtualAddress]:
    """Return the addresses that VMACs and ipvlan interfaces have in every state."""
    return {
        Place(name, address, length): VirtualAddress(address=address, prefix_length=length)
        for instance in host.settings.instances
        for name, address, length in host.virtual_links.own_addresses(
            instance, host.source_address(instance.interface, Family.INET6)
        )
    }
