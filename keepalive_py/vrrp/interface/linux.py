"""Change the addresses, routes, links and packet filters of a Linux host for VRRP.

`Writer` decides what to change, and calls `LinuxKernel` through the protocol `Kernel`. The methods that
change addresses, routes or links return the errno of each one that has failed.

- `table` is a copy of the host's links and addresses, which netlink's notifications keep current.
- `record` is a file with the original sysctls and the `Claims`: the objects that we may have created. With
  it, a start after a crash can clean up.
- An `AddressKey` is the tuple (index of the link, packed address, prefix length).

Addresses are changed in the event loop with our own netlink codec, a few in each iteration, so that adverts
are not delayed. Everything that blocks (links, routes, nftables, files) runs in one thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import struct
from collections.abc import Callable, Collection, Iterator, Sequence
from ipaddress import IPv4Address
from itertools import islice
from typing import Any, Final

from keepalive_py.errors import KeepaliveError, KernelError
from keepalive_py.kernel import sysctls
from keepalive_py.kernel.codecs.netlink import NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST
from keepalive_py.kernel.codecs.rtnetlink import (
    RTM_GETLINK,
    AddressChange,
    AddressEntry,
    AddressOptions,
    LinkEntry,
    decode_link,
    encode_change,
    encode_ipvlan,
)
from keepalive_py.kernel.interface_table import (
    KEY_ADDRESS,
    KEY_IFINDEX,
    KEY_LENGTH,
    AddressKey,
    Changes,
    InterfaceTable,
    address_key_of,
)
from keepalive_py.kernel.links import Rtnetlink, dump_messages, execute_messages, iproute
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from keepalive_py.kernel_resources import DELETION_GROUPS
from keepalive_py.net import Address, Family
from keepalive_py.system import log
from keepalive_py.vrrp.actions import InterfaceSettings
from keepalive_py.vrrp.interface.announcements import Announcement, AnnouncementReader
from keepalive_py.vrrp.interface.firewall import Firewall
from keepalive_py.vrrp.interface.gratuitous import GratuitousSender
from keepalive_py.vrrp.interface.host_record import HostRecord, promoting_secondaries
from keepalive_py.vrrp.interface.kernel import Addresses
from keepalive_py.vrrp.interface.routing import RULE, Route
from keepalive_py.vrrp.interface.virtual_links import LinkChanges, VirtualLink
from keepalive_py.vrrp.interface.wanted import VRRP_MARK, Claims, Filters, WantedAddress

BATCH: Final = 16  # addresses of one turn of the event loop; the kernel needs up to 0.1 ms for each
MAX_SINGLE_DELETIONS: Final = 8  # of links; the kernel waits some 50 ms for each request that deletes any
MAX_DELAY: Final = 0.1  # s by which changes of links may be noticed later while many addresses are added
RTMGRP_IPV4_ROUTE: Final = 0x40  # linux/rtnetlink.h
RTMGRP_IPV4_RULE: Final = 0x80
RTMGRP_IPV6_ROUTE: Final = 0x400
RTMGRP_IPV6_RULE: Final = 1 << 18  # the bit of RTNLGRP_IPV6_RULE
ROUTE_GROUPS: Final = RTMGRP_IPV4_ROUTE | RTMGRP_IPV4_RULE | RTMGRP_IPV6_ROUTE | RTMGRP_IPV6_RULE
RTM_NEWROUTE = 24
RTM_DELROUTE = 25
RTM_DELRULE = 33
PROTOCOL_OFFSET: Final = 5  # of rtm_protocol in struct rtmsg
PREPEND: Final = (RTM_NEWROUTE, NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE)  # pyroute2 has no name for it
TABLES: Final = {"default": 253, "main": 254, "local": 255}  # known without the files of iproute2
IPVLAN_FLAGS: Final = {"bridge": 0, "private": 1, "vepa": 2}  # linux/if_link.h
REPAIR_INTERVAL: Final = 0.5  # s between two looks for changes of the filters by other programs
# A request that tests for CAP_NET_ADMIN: it removes an address from no link, and the kernel checks the
# permission first.
PERMISSION_TEST: Final = encode_change(AddressChange(IPv4Address(0), 0), sequence=0)


class LinuxKernel:
    """The kernel of this host. `state_directory` has the record for a start after a crash ("": none)."""

    def __init__(self, state_directory: str = "") -> None:
        # `open` replaces this callback.
        self.table = InterfaceTable(lambda changes: None)
        self.record = HostRecord(state_directory)
        self.gratuitous = GratuitousSender(self.table)
        self._thread = Rtnetlink()
        self._firewall = Firewall()
        self._repair_tasks: dict[str, asyncio.Task[None]] = {}  # the tasks of `_repair_periodically`, by name
        # The nftables table that `prepare` has yet to search for stale filters, or "".
        self._unchecked_table = ""
        self._channel = NetlinkSocket(NETLINK_ROUTE)
        self._route_events: NetlinkSocket | None = None
        self._announcements: AnnouncementReader | None = None
        # The protocol numbers of our routes, to ignore other deletions.
        self._route_protocols: set[object] = set()
        self._on_route_deleted: Callable[[], None] = lambda: None
        self._add_requests: dict[AddressKey, tuple[AddressOptions, bytes]] = {}  # cache of encoded requests
        # Whether the kernel stores a protocol number with an address, by which we recognize ours.
        self.has_marks = self._thread.marks
        is_refused = self._execute([PERMISSION_TEST]).get(0) == errno.EPERM
        # Why this process can change nothing, or "".
        self.blocker = "cannot add addresses without CAP_NET_ADMIN" if is_refused else ""

    def open(self, on_change: Callable[[Changes], None], on_route_deleted: Callable[[], None]) -> Claims:
        self.table.on_change = on_change
        self._on_route_deleted = on_route_deleted
        self.table.open()
        return self.record.load(self.table)

    def configure(self, settings: InterfaceSettings) -> None:
        self._unchecked_table = settings.nftables_table
        self.gratuitous.intervals = {
            Family.INET: dict(settings.garp_intervals),
            Family.INET6: dict(settings.na_intervals),
        }
        routes = (
            *settings.static_routes,
            *(route for instance in settings.instances for route in instance.virtual_routes),
        )
        self._route_protocols = {dict(route.attributes).get("proto") for route in routes}
        if self._route_events is None and has_routes(settings):
            self._route_events = NetlinkSocket(NETLINK_ROUTE, groups=ROUTE_GROUPS)
            asyncio.get_running_loop().add_reader(self._route_events, self._read_routes, self._route_events)

    def close(self) -> None:
        for task in self._repair_tasks.values():
            task.cancel()
        if self._route_events is not None:
            asyncio.get_running_loop().remove_reader(self._route_events)
            self._route_events.close()
            self._route_events = None
        if self._announcements is not None:
            self._announcements.close()
        for part in (self.gratuitous, self.table, self._channel, self._firewall, self._thread):
            part.close()

    async def refresh(self) -> None:
        """Bring `table` up to date. `read_changes` applies a batch, and returns whether that was the last."""
        while not self.table.read_changes():  # noqa: ASYNC110 (it gives adverts a turn)
            await asyncio.sleep(0)

    async def save(self, claims: Claims) -> None:
        self.record.claims = claims
        await self._thread.run(self.record.save)
        self._maintain_record()

    async def write_filters(self, table: str, filters: Filters) -> None:
        await self._thread.run(self._firewall.write, table, filters)
        self._repair_periodically(
            "filters", self._firewall.repair, REPAIR_INTERVAL, lambda: not self._firewall.tables
        )

    def _maintain_record(self) -> None:
        """Periodically undo other programs' changes of our sysctls, and retry a failed save of the record."""

        def is_idle() -> bool:
            """Return whether no sysctl is in force or has failed, and the last save has succeeded."""
            return self.record.sysctls.is_idle and not self.record.unsaved.problems

        self._repair_periodically("sysctls", self.record.repair, sysctls.CHECK_INTERVAL, is_idle)

    def _repair_periodically(
        self, name: str, repair: Callable[[], None], interval: float, is_idle: Callable[[], bool]
    ) -> None:
        """Call `repair` in the thread every so many seconds, until `is_idle` says that nothing is left."""

        async def repeat() -> None:
            while not is_idle():
                await asyncio.sleep(interval)
                with log.attempt(f"the {name} of VRRP"):
                    await self._thread.run(repair)

        if not is_idle() and (name not in self._repair_tasks or self._repair_tasks[name].done()):
            self._repair_tasks[name] = asyncio.get_running_loop().create_task(repeat(), name=name)

    def send_gratuitous(self, owner: str, interface: str, addresses: Sequence[Address]) -> None:
        self.gratuitous.send(owner, interface, addresses)

    def cancel_gratuitous(self, owner: str) -> None:
        self.gratuitous.cancel(owner)

    def watch_announcements(self, on_announcements: Callable[[set[Announcement]], None]) -> None:
        self._announcements = self._announcements or AnnouncementReader(on_announcements)

    # ------------------------------------------------------------ addresses

    async def prepare(self, addresses: Addresses) -> None:
        """Remove stale filters of these addresses, and encode their requests, so that a takeover is fast."""
        if addresses and self._unchecked_table:
            table = self._unchecked_table
            self._unchecked_table = ""
            await self._thread.run(
                self._firewall.remove_stale, table, {key[KEY_ADDRESS] for key in addresses}
            )
        self._add_requests = {key: known for key, known in self._add_requests.items() if key in addresses}
        for number, (key, wanted) in enumerate(addresses.items(), 1):
            self._add_request(key, wanted)  # fills the cache
            if number % BATCH == 0:
                await asyncio.sleep(0)

    async def add_addresses(self, addresses: Addresses) -> dict[AddressKey, int]:
        def on_result(key: AddressKey, error_number: int) -> None:
            # The kernel's notification of an IPv6 address comes late, so the address is entered here.
            is_ipv6 = len(key[KEY_ADDRESS]) > 4
            if error_number == 0 and is_ipv6:
                self.table.put_address(_entry(key, addresses[key]))

        # Decoding the notifications of our own additions would delay the remaining additions.
        if len(addresses) > BATCH:
            self.table.delay_reading(MAX_DELAY)
        requests = ((key, self._add_request(key, wanted)) for key, wanted in addresses.items())
        return await self._send(requests, on_result)

    async def try_addresses(self, addresses: Addresses) -> dict[AddressKey, int]:
        """Test whether the kernel accepts each address: add it and remove it at once. Return the errors."""
        errors = {}
        for key, wanted in addresses.items():
            failed = self._execute([self._add_request(key, wanted), _remove_request(_entry(key, wanted))])
            if error_number := failed.get(0):  # of the addition
                errors[key] = error_number
            await asyncio.sleep(0)
        return errors

    async def remove_addresses(
        self, entries: Sequence[AddressEntry], promoting: Collection[int] = ()
    ) -> dict[AddressKey, int]:
        """Remove addresses, and return the errno of each failure.

        `promoting` are the indexes of the links that need `promote_secondaries` meanwhile. Without that
        sysctl, the kernel removes all IPv4 addresses of a subnet together with the first one.
        """

        def on_result(key: AddressKey, error_number: int) -> None:
            if error_number in (0, errno.EADDRNOTAVAIL, errno.ENODEV):
                self.table.drop_address(key)

        with promoting_secondaries([self.table.names.get(index, "") for index in promoting]):
            return await self._send(
                ((address_key_of(entry), _remove_request(entry)) for entry in entries), on_result
            )

    def _add_request(self, key: AddressKey, wanted: WantedAddress) -> bytes:
        """Return the netlink request that adds an address."""
        if key in self._add_requests:
            options, request = self._add_requests[key]
            if options == wanted.options:
                return request
        # `wanted.value` is the address as configured. VRRP_MARK has our protocol number (see `has_marks`).
        change = AddressChange(wanted.value.address, key[KEY_IFINDEX], VRRP_MARK, wanted.options)
        request = encode_change(change, sequence=0)
        self._add_requests[key] = wanted.options, request
        return request

    async def _send(
        self, requests: Iterator[tuple[AddressKey, bytes]], on_result: Callable[[AddressKey, int], None]
    ) -> dict[AddressKey, int]:
        """Send requests in batches, with a turn of the event loop between them. Return the errors."""
        errors: dict[AddressKey, int] = {}
        while batch := list(islice(requests, BATCH)):
            failed = self._execute([message for _, message in batch])
            errors.update((batch[position][0], error_number) for position, error_number in failed.items())
            for position, (key, _) in enumerate(batch):
                on_result(key, failed.get(position, 0))
            if len(batch) == BATCH:
                await asyncio.sleep(0)
        return errors

    def _execute(self, messages: Sequence[bytes]) -> dict[int, int]:
        """Send requests, and return the errno of each that failed, by its position."""
        try:
            return execute_messages(self._channel, messages)
        except (KeepaliveError, OSError) as error:
            log.frequent_condition("vrrp_host_refused", f"Cannot change addresses: {error}")
            # ENOBUFS counts as transient, so the addresses are retried and cause no fault.
            return dict.fromkeys(range(len(messages)), errno.ENOBUFS)

    # ------------------------------------------------------------ routes and rules

    async def add_routes(self, routes: Sequence[Route]) -> dict[Route, int]:
        return await self._thread.run(_change_routes, "add", routes)

    async def remove_routes(self, routes: Sequence[Route]) -> dict[Route, int]:
        return await self._thread.run(_change_routes, "del", routes)

    def _read_routes(self, channel: NetlinkSocket) -> None:
        """Report each deleted route or rule that may be ours."""
        for message in channel.notifications():
            if message is None:  # notifications were lost
                may_be_ours = True
            elif message.type == RTM_DELROUTE:
                may_be_ours = message.payload[PROTOCOL_OFFSET] in self._route_protocols
            else:
                may_be_ours = message.type == RTM_DELRULE
            if may_be_ours:
                self._on_route_deleted()

    # ------------------------------------------------------------ links

    async def change_links(self, changes: LinkChanges) -> dict[str, int]:
        # Even without changes, sysctls that we have set earlier must get their original values back.
        # `changes` is a tuple of collections, and lists all sysctls that are still wanted.
        has_work = any(changes) or self.record.originals or not self.record.sysctls.is_idle
        if not has_work:
            return {}
        errors = await self._thread.run(self._change_links, changes)
        self._maintain_record()
        return errors

    def _change_links(self, changes: LinkChanges) -> dict[str, int]:
        """Execute the changes in the thread. Return the first errno of each link that has one."""
        if len(changes.deleted) > MAX_SINGLE_DELETIONS:
            _delete_together(changes.deleted)
        # A link that is gone is no error, so this also finishes what `_delete_together` has left.
        results = {entry.name: _change_link("del", index=entry.ifindex) for entry in changes.deleted}
        for link, base in changes.created:
            results[link.name] = _create_link(link, base)
        self.record.apply_sysctls(changes.sysctls)
        for name, vrf in changes.set_up:
            options = {} if vrf is None else {"master": vrf}
            results[name] = results.get(name) or _change_link("set", ifname=name, state="up", **options)
        for name, group in changes.groups.items():
            results[name] = results.get(name) or _change_link("set", ifname=name, group=group)
        return {name: number for name, number in results.items() if number}


def has_routes(settings: InterfaceSettings) -> bool:
    virtual = any(instance.virtual_routes or instance.virtual_rules for instance in settings.instances)
    return bool(virtual or settings.static_routes or settings.static_rules)


def _entry(key: AddressKey, wanted: WantedAddress) -> AddressEntry:
    return AddressEntry(
        wanted.value.address, key[KEY_LENGTH], key[KEY_IFINDEX], VRRP_MARK.proto, wanted.value.peer
    )


def _remove_request(entry: AddressEntry) -> bytes:
    options = AddressOptions(length=entry.length, peer=entry.peer)
    # A change without a mark is a removal.
    return encode_change(AddressChange(entry.address, entry.ifindex, None, options), sequence=0)


def _create_link(link: VirtualLink, base: int) -> int:
    """Create a macvlan, or an ipvlan if `link` has no MAC address. Return the errno, or 0."""
    if link.hardware_address:
        options = {"macvlan_mode": link.mode, "address": link.hardware_address}
        return _change_link("add", ifname=link.name, link=base, group=link.group, kind=link.kind, **options)
    with NetlinkSocket(NETLINK_ROUTE) as channel:
        request = encode_ipvlan(link.name, base, link.group, IPVLAN_FLAGS[link.mode])
        return execute_messages(channel, [request]).get(0, 0)


def _delete_together(links: Sequence[LinkEntry]) -> None:
    """Move links into a group that no other link has, and delete that group. Errors are ignored."""
    with contextlib.suppress(KeepaliveError, OSError, StopIteration):
        with NetlinkSocket(NETLINK_ROUTE) as channel:
            entries = (decode_link(message.payload) for message in dump_messages(channel, RTM_GETLINK))
            used = {entry.group for entry in entries if entry}
        group = next(number for number in DELETION_GROUPS if number not in used)
        with iproute("delete links") as route:
            for link in links:
                route.link("set", index=link.ifindex, group=group)
            route.link("del", group=group)


def _change_link(command: str, **options: Any) -> int:
    try:
        with iproute("change a link") as channel:
            channel.link(command, **options)
    except KernelError as error:
        return 0 if command == "del" and error.errno == errno.ENODEV else error.errno
    return 0


def _change_routes(action: str, routes: Sequence[Route]) -> dict[Route, int]:
    """Add or delete routes and rules: `action` is "add" or "del". Return the errno of each failure."""
    errors: dict[Route, int] = {}
    for route in routes:
        try:
            arguments = _with_table_number(json.loads(route.arguments))
            with iproute("change a route") as channel:
                # `route.command` says whether this is a rule, or else how the route is added.
                if route.command == RULE:
                    channel.rule(action, **arguments)
                elif action == "add":
                    channel.route(PREPEND if route.command == "prepend" else route.command, **arguments)
                else:
                    channel.route(action, **arguments)
        except KernelError as error:
            errors[route] = error.errno
        except KeyError:  # there is no table of that name
            errors[route] = errno.ENODEV
        except (ValueError, struct.error):  # pyroute2 cannot encode it; the other routes must not wait for it
            errors[route] = errno.EINVAL
    return errors


def _with_table_number(arguments: dict[str, Any]) -> dict[str, Any]:
    """Replace the name of a routing table by its number.

    Raises KeyError for an unknown name. pyroute2 would silently use the table `main` for it.
    """
    name = arguments.get("table")
    if isinstance(name, str) and name in TABLES:
        arguments["table"] = TABLES[name]
    elif isinstance(name, str):
        from pyroute2.netlink.rt_files import RtTablesFile  # Debian's pyroute2 0.7.7 lacks it

        arguments["table"] = RtTablesFile().get_rt_id(name)
    return arguments
