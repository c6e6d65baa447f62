"""The links and addresses of this host, always current without a system call.

Notifications of the kernel keep the table up to date. They are decoded on the event loop, a limited number at
a time, so that thousands of changes by another program do not delay VRRP adverts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs import rtnetlink as wire
from keepalive_py.kernel.codecs.netlink import Message
from keepalive_py.kernel.codecs.rtnetlink import AddressEntry, LinkEntry
from keepalive_py.kernel.links import ADDRESS_GROUPS, LINK_GROUP, dump_messages
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket

MAX_MESSAGES: Final = 200  # in one iteration of the event loop; decoding them takes less than a millisecond
LINK_MESSAGES: Final = (wire.RTM_NEWLINK, wire.RTM_DELLINK)
ADDRESS_MESSAGES: Final = (wire.RTM_NEWADDR, wire.RTM_DELADDR)
# None cannot be this sentinel, because it stands for lost notifications.
_NO_MORE_MESSAGES: Final = Message(0, 0, 0, memoryview(b""))

# The key of an address on a link: index of the link, packed address and prefix length. These hash ten times
# faster than an `Address`.
AddressKey = tuple[int, bytes, int]
KEY_IFINDEX: Final = 0  # the indexes of its fields
KEY_ADDRESS: Final = 1
KEY_LENGTH: Final = 2


def address_key_of(entry: AddressEntry) -> AddressKey:
    return entry.ifindex, entry.address.packed, entry.length


class DeletedAddress(NamedTuple):
    """An address that was deleted. `port` is the netlink port of the program that did it (0: the kernel)."""

    interface: str
    entry: AddressEntry
    port: int


@dataclass(slots=True)
class Changes:
    """What has changed since the last call. `overflowed`: notifications were lost, and the table was read
    again."""

    links: set[str] = field(default_factory=set)  # names; also if only their addresses changed
    deleted: list[DeletedAddress] = field(default_factory=list)
    overflowed: bool = False
    has_link_events: bool = False  # not only addresses have changed


class InterfaceTable:
    """A copy of the kernel's links and addresses. It calls `on_change` after each change."""

    def __init__(self, on_change: Callable[[Changes], None]) -> None:
        self.on_change = on_change
        self.links: dict[str, LinkEntry] = {}
        self.names: dict[int, str] = {}  # by the index of the link
        self.addresses: dict[int, dict[AddressKey, AddressEntry]] = {}  # by link, in the order of the kernel
        self.places: dict[AddressKey, AddressEntry] = {}  # the addresses of all links together
        self._socket: NetlinkSocket | None = None
        # The iterator is kept between calls of `read_changes`, which may stop in the middle of a datagram.
        self._messages: Iterator[Message | None] = iter(())
        self._delay: asyncio.TimerHandle | None = None  # set while `delay_reading` is in effect
        self._next_read: asyncio.Handle | None = None  # the call that continues after MAX_MESSAGES

    def open(self) -> None:
        """Read the table and follow its changes. Raises KernelError, WireError, OSError."""
        self._socket = NetlinkSocket(NETLINK_ROUTE, groups=LINK_GROUP | ADDRESS_GROUPS)
        self._messages = self._socket.notifications()
        self._read_all()
        asyncio.get_running_loop().add_reader(self._socket, self.read_changes)

    def delay_reading(self, seconds: float) -> None:
        """Postpone reading notifications: decoding those of our own changes would delay the next changes."""
        if self._socket is not None and self._delay is None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._delay = asyncio.get_running_loop().call_later(seconds, self._continue_reading)

    def _continue_reading(self) -> None:
        self._delay = None
        if self._socket is not None:
            asyncio.get_running_loop().add_reader(self._socket, self.read_changes)

    def close(self) -> None:
        if self._delay is not None:
            self._delay.cancel()
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def on_interface(self, name: str) -> dict[AddressKey, AddressEntry]:
        """Return the addresses of an interface."""
        link = self.links.get(name)
        return {} if link is None else self.addresses.get(link.ifindex, {})

    def put_address(self, entry: AddressEntry) -> None:
        """Add an address to the table.

        Callers also use this for an address that they have just added, because the kernel's notification of a
        new IPv6 address comes some time later.
        """
        key = address_key_of(entry)
        self.places[key] = self.addresses.setdefault(entry.ifindex, {})[key] = entry

    def drop_address(self, key: AddressKey) -> bool:
        """Forget an address, and tell whether it was known."""
        self.addresses.get(key[KEY_IFINDEX], {}).pop(key, None)
        return self.places.pop(key, None) is not None

    def read_changes(self) -> bool:
        """Apply the notifications that have arrived, up to MAX_MESSAGES.

        Returns whether the table is current. If not, another call is scheduled on the event loop.
        """
        if self._socket is None:
            return True
        changes = Changes()
        is_current = True
        for _ in range(MAX_MESSAGES):
            message = next(self._messages, _NO_MORE_MESSAGES)
            if message is _NO_MORE_MESSAGES:
                self._messages = self._socket.notifications()  # the old iterator is used up
                break
            if message is None:
                changes.overflowed = True
            else:
                self._apply(message, changes)
        else:
            is_current = False
            if self._next_read is not None:
                self._next_read.cancel()
            self._next_read = asyncio.get_running_loop().call_soon(self.read_changes)
        if changes.overflowed:
            self._recover_from_overflow(self._socket, changes)
        if changes.links or changes.deleted:
            self.on_change(changes)
        return is_current

    def _recover_from_overflow(self, channel: NetlinkSocket, changes: Changes) -> None:
        """Read the whole table again. All links count as changed, both the former and the present ones."""
        channel.drain()  # the queued notifications are older than the new reading
        self._messages = channel.notifications()
        changes.has_link_events = True
        changes.links |= self.links.keys()
        self._read_all()
        changes.links |= self.links.keys()

    def _read_all(self) -> None:
        self.links = {}
        self.names = {}
        self.addresses = {}
        self.places = {}
        ignored = Changes()
        with NetlinkSocket(NETLINK_ROUTE) as channel:
            for kind in (wire.RTM_GETLINK, wire.RTM_GETADDR):
                for message in dump_messages(channel, kind):
                    self._apply(message, ignored)

    def _apply(self, message: Message, changes: Changes) -> None:
        if message.type in LINK_MESSAGES:
            link = wire.decode_link(message.payload)
            if link is not None:
                self.apply_link(link, message.type == wire.RTM_NEWLINK, changes)
        elif message.type in ADDRESS_MESSAGES:
            entry = wire.decode_address(message.payload)
            if entry is not None:
                self._apply_address(entry, message, changes)

    def apply_link(self, link: LinkEntry, exists: bool, changes: Changes) -> None:
        changes.has_link_events = True
        old = self.names.pop(link.ifindex, None)
        if old is not None:
            changes.links.add(old)
            self.links.pop(old, None)
        if exists:
            self.links[link.name] = link
            self.names[link.ifindex] = link.name
            changes.links.add(link.name)
        else:
            for key in self.addresses.pop(link.ifindex, ()):
                del self.places[key]

    def _apply_address(self, entry: AddressEntry, message: Message, changes: Changes) -> None:
        name = self.names.get(entry.ifindex, "")
        if message.type == wire.RTM_NEWADDR:
            self.put_address(entry)
        elif self.drop_address(address_key_of(entry)):
            changes.deleted.append(DeletedAddress(name, entry, message.port))
        changes.links.add(name)
