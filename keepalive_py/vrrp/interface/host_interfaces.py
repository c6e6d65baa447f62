"""The implementation of `InterfaceState`, which the VRRP state machines call to get their addresses.

Its methods only record what is wanted, and schedule a *pass*: one run of `Writer.reconcile`, which makes the
host match. Changes in the kernel schedule a pass too, and a pass with failures is repeated every second.

| trigger | the pass starts |
|---|---|
| new settings, or a change of mastership | at once (`_start_pass`) |
| a kernel event, or a request for gratuitous ARP | after EVENT_DELAY (`_start_pass_soon`) |
| a pass with failures | after RETRY_INTERVAL (`_on_retry`) |

Only one pass runs at a time. One that becomes due meanwhile is noted in `_needs_pass`, and follows it.

Questions about the host are answered from `kernel.table`, a copy of its links and addresses. An address has
the key (index of the link, packed address, prefix length), and `table.places` has the keys of all links.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.kernel.interface_table import KEY_ADDRESS, AddressKey, Changes
from keepalive_py.net import Address, Family
from keepalive_py.system import log
from keepalive_py.vrrp.actions import (
    NOT_RENAMED,
    AddressClaimed,
    HostChanged,
    InterfaceEvent,
    InterfaceSettings,
    Link,
    LinkChanged,
)
from keepalive_py.vrrp.interface.address_writer import is_up
from keepalive_py.vrrp.interface.announcements import Announcement
from keepalive_py.vrrp.interface.extra_gratuitous import ExtraGratuitous
from keepalive_py.vrrp.interface.kernel import Kernel
from keepalive_py.vrrp.interface.wanted import (
    NOTHING,
    STATIC,
    export_address_keys,
    parse_address_keys,
    parse_claims,
)
from keepalive_py.vrrp.interface.writer import Writer

RETRY_INTERVAL: Final = 1.0  # s
EVENT_DELAY: Final = 0.02  # s in which events of the kernel are collected for one pass
LOG_LOCATION: Final = "the interfaces of VRRP"  # names this code in the report of an internal error
PACKED_LENGTH: Final = {Family.INET: 4, Family.INET6: 16}


class HostInterfaces:
    """The host's links and addresses. Nothing is changed before the first `configure`."""

    def __init__(self, on_event: Callable[[InterfaceEvent], None], kernel: Kernel) -> None:
        self.on_event = on_event
        self.kernel = kernel
        self.loop = asyncio.get_running_loop()
        self.writer = Writer(kernel, on_event, self.source_address)
        # The masters by name. This is the writer's own dictionary, so it must only be changed in place.
        self.masters = self.writer.masters
        self.is_prepared = False  # a pass has finished with the latest settings
        self._extra_gratuitous = ExtraGratuitous(self)  # `follow` starts a master's `garp_extra_if` timer
        # The addresses of the configuration, packed.
        self._virtual_addresses: set[bytes] = set()
        self._static_addresses: set[bytes] = set()
        self._source_addresses: set[bytes] = set()
        self._reported_link_states: dict[str, object] = {}  # the state of each link at its last `LinkChanged`
        self._failed_masters: set[str] = set()  # masters whose last pass has raised an exception
        self._task: asyncio.Task[None] | None = None  # the running pass
        self._delay_timer: asyncio.TimerHandle | None = None  # starts a pass after EVENT_DELAY
        self._retry_timer: asyncio.TimerHandle | None = None  # starts a pass after RETRY_INTERVAL
        self._is_running = False  # between the first `configure` and `close`
        self._needs_pass = False  # another pass is needed
        self._next_pass_retries = False  # the next pass also repeats failed steps
        # `open` fills `kernel.table`, and returns the saved *claims*: what the previous process may have left
        # on the host.
        self.writer.inherit(kernel.open(self._on_change, self._on_route_deleted))

    # ------------------------------------------------------------ what is wanted

    def configure(
        self,
        settings: InterfaceSettings,
        masters: Collection[str] = (),
        renamed: Mapping[str, str] = NOT_RENAMED,
    ) -> None:
        """Use these settings from now on. The present masters stay masters.

        `masters` adds those that were masters in the previous process. `renamed` maps the old name of each
        renamed instance to its new name.
        """
        writer = self.writer
        instances = settings.instances
        names = {*masters, *(renamed.get(name, name) for name in self.masters)}
        self.masters.clear()
        self.masters.update((instance.name, instance) for instance in instances if instance.name in names)
        writer.rename_instances(renamed)
        self._virtual_addresses = {
            value.address.packed for instance in instances for value in instance.all_addresses
        }
        self._static_addresses = {value.address.packed for value in settings.static_addresses}
        self._source_addresses = {
            instance.source.packed for instance in instances if instance.source is not None
        }
        self._reported_link_states.clear()
        self._failed_masters.intersection_update(instance.name for instance in instances)
        self.is_prepared = False
        self._is_running = True
        self.kernel.configure(settings)
        writer.configure(settings)
        for name in self.masters:
            self._extra_gratuitous.follow(name)
        self._start_pass()

    def add_instance_state(self, instance: VrrpInstance) -> None:
        self.masters[instance.name] = instance
        self._extra_gratuitous.follow(instance.name)
        self._start_pass()

    def remove_instance_state(self, instance: VrrpInstance) -> None:
        self.masters.pop(instance.name, None)
        self.writer.addresses.garp_requests.pop(instance.name, None)
        self.kernel.cancel_gratuitous(instance.name)
        self._start_pass()

    def send_gratuitous(self, instance: VrrpInstance, repeat: int) -> None:
        garp_requests = self.writer.addresses.garp_requests
        garp_requests[instance.name] = max(repeat, garp_requests.get(instance.name, 0))
        self._start_pass_soon()

    def send_gratuitous_for(self, interface: str, addresses: Sequence[Address]) -> None:
        self.kernel.send_gratuitous(STATIC, interface, addresses)  # STATIC: on behalf of no instance

    # ------------------------------------------------------------ what the host has

    def fault_of(self, instance: VrrpInstance) -> str:
        return self.writer.faults.get(instance.name, "")

    def lacks_address(self, instance: VrrpInstance) -> bool:
        return instance.name in self.writer.incomplete

    def link(self, name: str) -> Link | None:
        entry = self.kernel.table.links.get(name)
        if entry is None:
            return None
        return Link(entry.name, entry.ifindex, is_up(entry), entry.mtu, entry.hardware_address)

    def source_address(self, interface: str, family: Family) -> Address | None:
        """Return the interface's first address that may send adverts: not virtual, and link-local if IPv6."""
        length = PACKED_LENGTH[family]
        owned = self.writer.addresses.owned
        for key, entry in self.kernel.table.on_interface(interface).items():
            packed = key[KEY_ADDRESS]
            if len(packed) != length or packed in self._virtual_addresses:
                continue
            # An address that we have set, and that the new configuration has neither as virtual nor as
            # static, is about to be removed. It must not become the source of adverts meanwhile.
            is_leaving = key in owned and packed not in self._static_addresses and not self.is_prepared
            if not is_leaving and (family is Family.INET or entry.address.is_link_local):
                return entry.address
        return None

    def has_address(self, interface: str, address: Address) -> bool:
        """Tell whether the interface has the address. With "", any interface counts."""
        table = self.kernel.table
        packed = address.packed
        keys = table.on_interface(interface) if interface else table.places
        return any(key[KEY_ADDRESS] == packed for key in keys)

    def transmit_interface(self, instance: VrrpInstance) -> str:
        if not instance.interface:
            return instance.vrf or ""
        if instance.transmit_from_base or instance.unicast_peers:
            return instance.interface
        virtual_link = self.writer.plan.interface_of(instance)
        # While the writer creates or repairs the instance's VMAC, adverts use the underlying interface.
        return virtual_link if is_up(self.kernel.table.links.get(virtual_link)) else instance.interface

    def _on_change(self, changes: Changes) -> None:
        """Report changed links to the state machines. Virtual addresses that come and go are not reported."""
        if not self._is_running:
            return
        self.writer.on_change(changes)
        self._start_pass_soon()
        for name in sorted(changes.links):
            link = self.link(name)
            link_state = self._link_state(name, link)
            if self._reported_link_states.pop(name, None) != link_state:
                self.on_event(LinkChanged(name))
            if link is not None:
                self._reported_link_states[name] = link_state

    def _link_state(self, name: str, link: Link | None) -> object:
        """Return a value that changes with the link, and with its possible source addresses for adverts."""
        keys = self.kernel.table.on_interface(name)
        configured_sources = [key for key in keys if key[KEY_ADDRESS] in self._source_addresses]
        ipv4_source = self.source_address(name, Family.INET)
        ipv6_source = self.source_address(name, Family.INET6)
        return link, configured_sources, ipv4_source, ipv6_source

    def _on_announcements(self, announcements: set[Announcement]) -> None:
        """Report `AddressClaimed` for each master if another host has announced one of its addresses."""
        own_macs = {link.hardware_address for link in self.kernel.table.links.values()}
        foreign_macs: dict[tuple[int, bytes], bytes] = {}
        for ifindex, address, mac in announcements:
            if mac not in own_macs:
                foreign_macs[ifindex, address] = mac
        if not any(address in self._virtual_addresses for _, address in foreign_macs):
            return
        for name in list(self.masters):
            addresses = self.writer.layout.resources.get(name, NOTHING).addresses
            for (ifindex, address, _), wanted in addresses.items():
                if (ifindex, address) in foreign_macs:
                    mac = foreign_macs[ifindex, address]
                    self.on_event(AddressClaimed(name, wanted.value.address, mac.hex(":")))
                    break

    def _on_route_deleted(self) -> None:
        self.writer.routes.on_deleted()
        self._start_pass_soon()

    # ------------------------------------------------------------ passes of the writer

    def _start_pass(self) -> None:
        self._needs_pass = True
        if self._task is None and self._is_running:
            self._task = self.loop.create_task(self._run_pass(), name="VRRP interfaces")

    def _start_pass_soon(self) -> None:
        if self._delay_timer is None and not self._needs_pass:
            self._delay_timer = self.loop.call_later(EVENT_DELAY, self._start_pass)

    def _on_retry(self) -> None:
        self._retry_timer = None
        self._next_pass_retries = True
        self._start_pass()

    async def _run_pass(self) -> None:
        """Make one pass, schedule the next if one is needed, and report changed faults."""
        if self._delay_timer is not None:
            self._delay_timer.cancel()
        self._delay_timer = None
        self._needs_pass = False
        retries = self._next_pass_retries
        self._next_pass_retries = False

        settings_before = self.writer.settings
        faults_before = self.writer.faults
        incomplete_before = self.writer.incomplete
        has_failures = await self._reconcile(retries=retries)
        self._task = None

        if self.masters:
            self.kernel.watch_announcements(self._on_announcements)
        if has_failures and self._retry_timer is None:
            self._retry_timer = self.loop.call_later(RETRY_INTERVAL, self._on_retry)
        if self._needs_pass:
            self._start_pass()

        if settings_before is not self.writer.settings:
            return  # a `configure` has made the results outdated, so the next pass reports instead
        has_changed = faults_before != self.writer.faults or incomplete_before != self.writer.incomplete
        if has_changed or not self.is_prepared:
            self.is_prepared = True
            self._reported_link_states.clear()
            self.on_event(HostChanged())

    async def _reconcile(self, *, retries: bool) -> bool:
        """Let the writer change the host, and return whether anything has failed."""
        masters = set(self.masters)
        try:
            await self.writer.reconcile(retries=retries)
        except Exception as error:
            self._on_exception(error)
            return True
        has_failures = self.writer.has_failures
        # An internal error ends only when each affected instance has had a good pass as master. A pass while
        # the instance is in FAULT does not try its addresses, and so proves nothing.
        self._failed_masters -= masters
        if not self._failed_masters:
            log.end_failure(LOG_LOCATION)
        return has_failures

    def _on_exception(self, error: Exception) -> None:
        """Handle an internal error in a pass: put each instance that lacks an address into FAULT.

        Such an instance must not advertise addresses that it may be unable to set. A master that has all its
        addresses keeps them.
        """
        log.hold_failure(LOG_LOCATION, error)
        self._failed_masters.update(self.masters)
        present = {key[KEY_ADDRESS] for key in self.kernel.table.places}
        self.writer.faults = {
            instance.name: "its addresses cannot be set: internal error"
            for instance in self.writer.settings.instances
            if any(line.address.packed not in present for line in instance.virtual_addresses)
        }

    async def wait_idle(self) -> None:
        while self._task is not None:
            await asyncio.wait([self._task])

    # ------------------------------------------------------------ the next process, and the end

    def export(self) -> dict[str, Any]:
        """Return what is ours on the host, as JSON values."""
        owned = self.writer.addresses.owned
        refused = self.writer.addresses.refused
        return {
            **self.writer.claims.export(),
            "held": export_address_keys(owned),
            "refused": export_address_keys(refused),
        }

    def adopt(self, keys: Collection[AddressKey]) -> None:
        """Treat these addresses as ours, even if they do not carry VRRP's protocol number."""
        self.writer.addresses.owned.update(dict.fromkeys(keys))  # None: their options are unknown

    def resume(self, saved: Mapping[str, Any]) -> None:
        """Continue with the result of `export`."""
        self.writer.inherit(parse_claims(saved))
        self.adopt(parse_address_keys(saved["held"]))
        # The errors of refused addresses are not handed over, so EAGAIN is a placeholder. The first pass
        # tries these addresses again, and learns the real error.
        self.writer.addresses.refused.update(
            dict.fromkeys(parse_address_keys(saved["refused"]), errno.EAGAIN)
        )

    async def close(self, *, keep: bool) -> None:
        """Stop. Without `keep`, a last pass with empty settings removes what is ours from the host."""
        await self.wait_idle()
        if self._is_running and not keep:
            self.configure(InterfaceSettings())
            await self.wait_idle()
        self._is_running = False
        self._extra_gratuitous.close()
        self.kernel.close()
