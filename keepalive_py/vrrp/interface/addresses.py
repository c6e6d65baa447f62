"""Virtual and static addresses: set and removed in batches, and watched.

An address is ours if the kernel has our mark for it (IFA_PROTO, since Linux 5.18) or, with older kernels, if
the record in the state directory has it. keepalived 2.2.7 sets no mark, so a second record has the addresses
that were taken over from it. Addresses of other programs are never removed.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.codecs.rtnetlink import (
    AddressChange,
    AddressEntry,
    AddressOptions,
    Mark,
    encode_change,
)
from keepalive_py.kernel.interface_table import InterfaceTable
from keepalive_py.kernel.links import IFA_PROTO_SINCE, execute_messages, kernel_version
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from keepalive_py.net import Address
from keepalive_py.system import log
from keepalive_py.system.log import LogOnce
from keepalive_py.vrrp.interface.ledger import Ledger

RECORD, INHERITED_RECORD = "vrrp.json", "vrrp-inherited.json"
VRRP_MARK: Final = Mark(18)  # that of keepalived, so that each finds what the other has left
BATCH: Final = 16  # addresses of one turn of the event loop; the kernel needs up to 0.1 ms for each
MAX_DELAY: Final = 0.1  # s by which changes of links may be noticed later while many addresses are added
FLAGS: Final = {"nodad": 0x02, "home": 0x10, "mngtmpaddr": 0x100, "noprefixroute": 0x200, "autojoin": 0x400}


class Place(NamedTuple):
    """An address on an interface."""

    interface: str
    address: Address
    length: int

    def __str__(self) -> str:
        return f"{self.address}/{self.length} on {self.interface}"


class Step(NamedTuple):
    """The addition of an address, or its removal (`value` None). `message` is b"" without the interface."""

    place: Place
    message: bytes
    value: VirtualAddress | None = None


class Addresses:
    """Makes the addresses of the host those that the ledger wants."""

    def __init__(self, table: InterfaceTable, state_directory: str) -> None:
        self.table = table
        self.ledger: Ledger[Place, VirtualAddress] = Ledger()
        self.failed: set[Place] = set()
        self._ownership = Ownership(state_directory, RECORD)
        self._inherited = Ownership(state_directory, INHERITED_RECORD)
        self._has_marks = kernel_version() >= IFA_PROTO_SINCE
        self._channel = NetlinkSocket(NETLINK_ROUTE)
        self._logged = LogOnce()
        self._additions: dict[Place, tuple[VirtualAddress, int, bytes]] = {}  # message for an interface index

    @property
    def port(self) -> int:
        """The netlink port that identifies our own changes."""
        return self._channel.port

    def close(self) -> None:
        self._channel.close()

    def load_records(self, inherited: Sequence[Place]) -> None:
        """Read the records, and add the addresses that are taken over from keepalived. Blocks."""
        try:
            self._ownership.load()
            self._inherited.load()
            self._inherited.claim((place.address, place.interface) for place in inherited)
        except OSError as error:
            log.warning(f"Cannot use the list of our addresses: {error}; a restart may leave some behind")
            self._inherited = Ownership("")
            self._inherited.claim((place.address, place.interface) for place in inherited)

    def adopt(self, wanted: Mapping[Place, VirtualAddress]) -> None:
        """Treat these addresses as set, if they are present and ours: the previous process has set them."""
        ours = {place for place, entry in self._entries() if self._is_ours(place, entry)}
        self.ledger.applied.update((place, value) for place, value in wanted.items() if place in ours)

    async def remove_leftovers(self, configured: Iterable[Place]) -> None:
        """Remove our addresses that a crash has left: those of the configuration and those of the record."""
        known = {(place.interface, place.address) for place in configured}
        steps = []
        for place, entry in self._entries():
            is_known = (place.interface, place.address) in known or self._is_recorded(place)
            if is_known and self._is_ours(place, entry) and place not in self.ledger.applied:
                log.info(f"Removing {place}, left by a previous process")
                options = AddressOptions(length=place.length, peer=entry.peer)
                steps.append(Step(place, self._encode(place, options)))
        await self._send(steps[::-1])

    def record(self, places: Iterable[Place]) -> None:
        """Record which addresses can be ours from now on. Blocks."""
        foreign = {
            (place.interface, place.address)
            for place, entry in self._entries()
            if not self._is_ours(place, entry)
        }
        names: dict[Address, frozenset[str]] = {}
        for place in places:
            if (place.interface, place.address) not in foreign:
                names[place.address] = names.get(place.address, frozenset()) | {place.interface}
        try:
            self._ownership.replace_all(names)
        except OSError as error:
            log.warning(f"Cannot save the list of our addresses: {error}")

    async def remove(self, places: Sequence[Place]) -> None:
        """Remove those of `places` that are not wanted any more, or not in this form."""
        removals = self.ledger.removals(places)
        for place, _ in removals:
            del self.ledger.applied[place]
        await self._send(Step(place, self._encode(place, _options(value))) for place, value in removals)

    async def add(self, places: Sequence[Place]) -> None:
        """Set those of `places` that are wanted."""
        self.failed.difference_update(places)
        additions = self.ledger.additions(places)
        if len(additions) > BATCH:
            self.table.delay_reading(MAX_DELAY)
        await self._send(
            Step(place, self._encode_addition(place, value), value) for place, value in additions
        )

    async def prepare(self, places: Mapping[Place, VirtualAddress]) -> None:
        """Encode the messages of `add` in advance."""
        for number, (place, value) in enumerate(places.items(), 1):
            self._encode_addition(place, value)
            if number % BATCH == 0:
                await asyncio.sleep(0)

    def forget(self, place: Place) -> None:
        """Note that another program has deleted the address."""
        self.ledger.applied.pop(place, None)

    def _encode(self, place: Place, options: AddressOptions, mark: Mark | None = None) -> bytes:
        link = self.table.links.get(place.interface)
        if link is None:
            return b""
        return encode_change(AddressChange(place.address, link.ifindex, mark, options), sequence=0)

    def _encode_addition(self, place: Place, value: VirtualAddress) -> bytes:
        link = self.table.links.get(place.interface)
        index = 0 if link is None else link.ifindex
        known = self._additions.get(place)
        if known is None or known[0] is not value or known[1] != index:
            known = value, index, self._encode(place, _options(value), VRRP_MARK)
            self._additions[place] = known
        return known[2]

    async def _send(self, steps: Iterable[Step]) -> None:
        steps = iter(steps)
        while batch := list(itertools.islice(steps, BATCH)):
            self._send_batch(batch)
            if len(batch) == BATCH:
                await asyncio.sleep(0)

    def _send_batch(self, steps: Sequence[Step]) -> None:
        sent = [step for step in steps if step.message]
        for step in steps:
            if not step.message and step.value is not None:
                self._fail(step.place, "there is no such interface")
        if not sent:
            return
        try:
            errors = execute_messages(self._channel, [step.message for step in sent])
        except (KeepaliveError, OSError) as error:
            log.warning(f"Cannot change addresses: {error}")
            self.failed.update(step.place for step in sent if step.value is not None)
            return
        for position, step in enumerate(sent):
            self._handle_result(step, errors.get(position, 0))

    def _handle_result(self, step: Step, number: int) -> None:
        place = step.place
        if step.value is None:
            if number not in (0, errno.EADDRNOTAVAIL, errno.ENODEV):
                log.warning(f"Cannot remove {place}: {os.strerror(number)}")
        elif number == 0 or (number == errno.EEXIST and self._is_present_and_ours(place)):
            self.ledger.applied[place] = step.value
        elif number == errno.EEXIST:
            if self._logged.is_new(place, "foreign"):
                log.warning(f"{place} was set by another program, keeping it in every state")
        else:
            self._fail(place, os.strerror(number))

    def _fail(self, place: Place, reason: str) -> None:
        self.failed.add(place)
        if self._logged.is_new(place, reason):
            log.warning(f"Cannot add {place}: {reason}; retrying")

    def _entries(self) -> Iterator[tuple[Place, AddressEntry]]:
        for ifindex, entries in self.table.addresses.items():
            name = self.table.names.get(ifindex, "")
            for entry in entries.values():
                yield Place(name, entry.address, entry.length), entry

    def _is_present_and_ours(self, place: Place) -> bool:
        entry = self.table.on_interface(place.interface).get((place.address, place.length))
        return entry is not None and self._is_ours(place, entry)

    def _is_ours(self, place: Place, entry: AddressEntry) -> bool:
        if self._inherited.owns(place.address, place.interface):
            return True
        return entry.proto == VRRP_MARK.proto if self._has_marks else self._is_recorded(place)

    def _is_recorded(self, place: Place) -> bool:
        return self._ownership.owns(place.address, place.interface)


def _options(value: VirtualAddress) -> AddressOptions:
    flags = sum(FLAGS[name] for name in value.flags)
    if value.address.version == 6 and not value.detects_duplicates:
        flags |= FLAGS["nodad"]
    return AddressOptions(
        length=value.prefix_length,
        flags=flags,
        scope=value.scope,
        label=value.label,
        peer=value.peer,
        broadcast=value.broadcast,
        preferred_lifetime=value.preferred_lifetime,
    )
