"""Reads and changes the nf_tables table that holds all services. `dataplane.DestinationNat` calls it.

The calls block, and must not interleave. All changes of one service are one transaction, so a client never
sees a half-written service.

Terms (`services` shows the layout of the table):

- The frame is the chains and sets that all services share (`kernel.codecs.nft_frame`).
- A kind is a class of services with the same form of key, such as TCP over IPv4 with a port.
- A target is the encoded address and port of a real server.
- A client is an element of a persistence map: a client's address, its target, and the time until it expires.
  Packets add and renew these elements in the kernel, also while this module changes them.
- A client is *parked* while its server has weight 0: it is taken out of the kernel's map, and kept here in
  case the server returns.
- Orphans are objects in the table that belong to no service. The next transaction deletes them.
"""

from __future__ import annotations

import contextlib
import errno
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Address
from itertools import count
from typing import Final, TypeVar

from keepalive_py.dataplane.nftables import services
from keepalive_py.dataplane.nftables.former_clients import Client, FormerClients
from keepalive_py.dataplane.nftables.reading import Contents, contents_of
from keepalive_py.dataplane.nftables.services import PlacedService
from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.codecs.nft_expressions import length_of
from keepalive_py.kernel.codecs.nft_frame import Kind, frame, kind_of
from keepalive_py.kernel.codecs.nft_objects import MAX_ELEMENTS, Elements, Objects
from keepalive_py.kernel.codecs.nft_steps import batches
from keepalive_py.kernel.nft_socket import ChangeCount
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import Service, ServiceEntry, ServiceKey

FEATURE: Final = "NAT by nftables"
MAX_ATTEMPTS: Final = 3  # for work on sets that packets or the kernel change at the same time
SLOT_BYTES: Final = 280  # what one slot of a service adds to a transaction, with a share of the rules
MAX_CLIENT_MESSAGES: Final = 4  # messages with clients that go into the transaction of their services
NOTHING: Final = Objects()

T = TypeVar("T")
Change = tuple[ServiceKey, PlacedService | None]  # None: remove the service
CounterValues = dict[bytes, tuple[int, int]]  # packets and bytes, by the key of a set's element
# By the address of a client: its target, and the monotonic time at which its persistence expires.
ParkedClients = dict[bytes, tuple[bytes, float]]


class ServiceTable(NamedTable):
    """The kernel's table of services, with a cached copy of its contents."""

    needs = (
        "Linux 5.10 with nf_tables (CONFIG_NF_TABLES_INET, CONFIG_NFT_NAT, CONFIG_NFT_CT, CONFIG_NFT_NUMGEN,"
        " CONFIG_NFT_HASH, CONFIG_NFT_REJECT)"
    )

    def __init__(self, namespace: str | None = None) -> None:
        super().__init__(SERVICES_TABLE, namespace)
        self.is_writer = False  # if set, `read` may write: it restores clients after a ruleset was loaded
        self._namespace = namespace
        self._contents = Contents()
        self._is_read = False
        # The count of other programs' changes at the last reading. None forces a new reading.
        self._read_at: ChangeCount | None = None
        self._free_numbers: Iterator[int] = count()
        # Clients that were taken out of the kernel's maps because their server has weight 0.
        self._parked: dict[ServiceKey, ParkedClients] = {}

    def check(self) -> None:
        """Have the kernel check a table without creating it. Raises FeatureMissing, KernelError."""
        key = ServiceKey(Family.INET, Protocol.TCP, Endpoint(IPv4Address(0), 1))
        try:
            if not self.exists():
                sample = services.place(ServiceEntry(Service(key)), 0)
                self.transact(self._encode([(key, sample)]), commit=False)
        except KernelError as error:
            if error.errno == errno.EPERM:
                raise
            raise FeatureMissing(FEATURE, self.needs) from error

    @property
    def contents(self) -> Contents:
        """The last reading, with our changes since."""
        return self._contents if self._is_read else self.read()

    def read(self) -> Contents:
        """Return the contents. The kernel's table is listed only if another program may have changed it."""
        changes = self.foreign_changes()
        if changes == self._read_at:
            return self._contents
        listing = self.listing()
        contents = contents_of(listing)
        # A dump can skip elements while the kernel resizes their set, and an intact service then looks like
        # orphans. So orphans count only when two listings in a row show the same ones.
        for _ in range(MAX_ATTEMPTS):
            orphans = contents.orphans
            if orphans == NOTHING:
                break
            contents = contents_of(self.listing())
            if contents.orphans == orphans:
                break
        used = {placed.number for placed in contents.services.values()}
        self._free_numbers = (number for number in count() if number not in used)
        self._contents = contents
        self._read_at = changes
        self._is_read = True
        if listing.is_loaded and self.is_writer:
            self._restore_clients()
        return contents

    def remove(self) -> None:
        super().remove()
        self._read_at = None
        self.read()

    def change(self, entries: Mapping[ServiceKey, ServiceEntry | None]) -> dict[ServiceKey, KernelError]:
        """Write services, or remove those whose entry is None. Return the errors of the services that stay
        unchanged. The table is deleted with its last service."""
        errors = self._change(entries)
        if errors and self.foreign_changes() != self._read_at:  # another program may have changed the table
            self.read()
            errors = self._change({key: entries[key] for key in errors})
        if entries and not self.contents.services:
            self.remove()
        return errors

    def modernize(self) -> None:
        """Rewrite the services that still have the rules of an earlier release. Their clients are kept."""
        outdated = {
            key: placed.entry
            for key, placed in self.contents.services.items()
            if not (placed.renews and placed.has_port_maps)
        }
        self.change(outdated)
        if self.contents.services and not self.contents.has_shortcuts:
            self._commit([])  # only the frame changes
        for placed in self.contents.services.values():
            self._raise_timeouts(placed)

    # ------------------------------------------------------------ transactions

    def _change(self, entries: Mapping[ServiceKey, ServiceEntry | None]) -> dict[ServiceKey, KernelError]:
        errors: dict[ServiceKey, KernelError] = {}
        for batch in batches(self._place(entries), self._estimate_bytes, self.max_transaction):
            errors |= self._commit(batch)
        return errors

    def _place(self, entries: Mapping[ServiceKey, ServiceEntry | None]) -> Iterator[Change]:
        """Give each service its number and its count of slots. An existing service keeps its number."""
        for key, entry in entries.items():
            old = self.contents.services.get(key)
            if entry is None:
                if old:
                    yield key, None
            elif old:
                yield key, services.place(entry, old.number, old.slots)
            else:
                yield key, services.place(entry, next(self._free_numbers))

    def _estimate_bytes(self, change: Change) -> int:
        key, new = change
        return SLOT_BYTES * (new or self.contents.services[key]).slots

    def _commit(self, batch: list[Change]) -> dict[ServiceKey, KernelError]:
        """Apply the changes in one transaction, and return the errors by service.

        A refused batch is halved and tried again, so that only the faulty service gets the error.
        """
        messages = self._encode(batch)
        # The first clients go into the same transaction as their services. The rest follow separately.
        client_messages = list(self._encode_former_clients(batch))
        try:
            self._write([*messages, *client_messages[:MAX_CLIENT_MESSAGES]])
        except KernelError as error:
            # Halving does not help if the cached contents are stale. `change` then reads and tries again.
            is_stale = error.errno != errno.EMSGSIZE and self.foreign_changes() != self._read_at
            if len(batch) == 1 or is_stale:
                return {key: error for key, _ in batch}
            middle = len(batch) // 2
            return self._commit(batch[:middle]) | self._commit(batch[middle:])
        self._write_clients(client_messages[MAX_CLIENT_MESSAGES:])
        replaced = self._update_contents(batch)
        self._update_clients(batch, replaced)
        return {}

    def _update_contents(self, batch: list[Change]) -> list[tuple[PlacedService, PlacedService]]:
        """Record a committed batch in the cache. Return the old and new form of each edited service."""
        contents = self._contents
        contents.kinds |= {kind_of(key) for key, _ in batch}
        contents.renews = self._has_persistence(batch)
        contents.has_shortcuts = True
        contents.orphans = Objects()
        replaced = []
        for key, new in batch:
            old = contents.services.pop(key, None)
            if new is None:
                continue
            contents.services[key] = new
            contents.group_sets.update(services.group_sets(new))
            if old is not None:
                replaced.append((old, new))
        return replaced

    def _encode(self, batch: list[Change]) -> list[bytes]:
        """Return the messages of a batch: the difference between the objects before and after it."""
        contents = self._contents
        before = Objects()
        after = Objects()
        if contents.kinds:
            messages = list(self.codec.changes(contents.orphans, NOTHING))  # delete the orphans
            before.add(frame(contents.kinds, contents.renews, has_shortcuts=contents.has_shortcuts))
        else:  # the frame is missing or was changed
            messages = self.replacement()
        kinds = contents.kinds | {kind_of(key) for key, _ in batch}
        after.add(frame(kinds, self._has_persistence(batch)))
        for key, new in batch:
            old = contents.services.get(key)
            if old is not None:
                before.add(services.objects_of(old))
            if new is not None:
                after.add(services.objects_of(new))
                for name, shared_set in services.group_sets(new).items():
                    if name not in contents.group_sets:
                        after.sets[name] = shared_set
        return [*messages, *self.codec.changes(before, after)]

    def _has_persistence(self, batch: list[Change]) -> bool:
        """Return whether any service has persistence after these changes."""
        changed = dict(batch)
        if any(new and new.entry.service.persistence_timeout for new in changed.values()):
            return True
        # No service had persistence before this batch, so the other services need not be searched.
        if not self._contents.renews:
            return False
        return any(
            placed.entry.service.persistence_timeout
            for key, placed in self._contents.services.items()
            if key not in changed
        )

    def _write(self, messages: list[bytes]) -> None:
        try:
            self.transact(messages)
        except KernelError as error:
            if error.errno == errno.ENOBUFS:  # the answer is lost, and the kernel may have applied it
                self._read_at = None
            raise
        except OSError as error:
            hint = "raise net.core.wmem_max" if error.errno == errno.EMSGSIZE else ""
            raise KernelError("change the nf_tables table", error.errno or errno.EIO, hint) from None

    # ------------------------------------------------------------ persistent clients

    def _update_clients(
        self, batch: list[Change], replaced: list[tuple[PlacedService, PlacedService]]
    ) -> None:
        """Adapt the persistence maps to a committed batch. `replaced` is the result of `_update_contents`."""
        for old, new in replaced:
            if old.entry.service.persistence_timeout < new.entry.service.persistence_timeout:
                self._raise_timeouts(new)
        for old, new in replaced:
            if new.entry.service.persistence_timeout and services.targets(old) - services.targets(new):
                self._park_clients(new)
        for key, placed in batch:
            parked = self._parked.pop(key, None)
            if parked and placed and placed.entry.service.persistence_timeout:
                self._unpark_clients(placed, parked)

    def _encode_former_clients(self, batch: list[Change]) -> Iterator[bytes]:
        """Yield the messages that fill the new persistence maps of a batch with the clients known so far."""
        former = FormerClients(self._namespace)
        for key, new in batch:
            if new is None or not new.entry.service.persistence_timeout:
                continue
            old = self._contents.services.get(key)
            if old is None:  # a flush may have removed the service with its clients
                yield from self._encode_clients(new, former.of(new))
            elif not old.has_port_maps:  # an earlier release kept the clients of all ports in one map
                yield from self._encode_clients(new, self.expiring(old.client_maps()[0].name))

    def _encode_clients(self, placed: PlacedService, clients: list[Client]) -> Iterator[bytes]:
        """Yield the messages that add each client to the map that takes its target."""
        seconds = placed.entry.service.persistence_timeout
        for client_map in placed.client_maps():
            elements = [
                (address, target.removesuffix(client_map.port), ms_left)
                for address, target, ms_left in clients
                if client_map.takes(target)
            ]
            yield from self.codec.add_expiring(client_map.name, elements, seconds)

    def _write_clients(self, messages: Iterable[bytes]) -> None:
        """Send each message as its own transaction, and ignore failures.

        A message fails if one of its clients has connected meanwhile and got another server. That must not
        stop the other messages.
        """
        for message in messages:
            with contextlib.suppress(KernelError):
                self._write([message])

    def _remove_clients(self, map_name: str, clients: list[Client], *more_messages: bytes) -> None:
        """Delete clients from a map, and send `more_messages` in the same transaction."""
        elements: Elements = {address: (target, "") for address, target, _ in clients}
        # Deleting a client that has just expired would fail, so the transaction adds all of them first.
        addition = self.codec.add_elements(map_name, elements)
        deletion = self.codec.delete_elements(map_name, elements)
        try:
            self._write([*addition, *deletion, *more_messages])
        except KernelError as error:
            # These errors mean that a client has expired, and already has another server.
            if error.errno not in (errno.EBUSY, errno.EEXIST, errno.ENOENT):
                raise

    def _raise_timeouts(self, placed: PlacedService) -> None:
        """Delete and add again the clients whose timeout is below the service's persistence_timeout.

        An element keeps the timeout with which it was added. If packets renew it beyond that timeout, a saved
        ruleset cannot be loaded (see `nft_expressions.keep_in`).
        """
        seconds = placed.entry.service.persistence_timeout
        for client_map in placed.client_maps():
            for _ in range(MAX_ATTEMPTS):
                clients = self.expiring(client_map.name, below=seconds)
                if not clients:
                    break
                for chunk in _chunks(clients):
                    addition = self.codec.add_expiring(client_map.name, chunk, seconds)
                    self._remove_clients(client_map.name, chunk, *addition)

    def _restore_clients(self) -> None:
        """After a saved ruleset was loaded, replace its outdated clients with the current ones."""
        former = FormerClients(self._namespace)
        for placed in self._contents.services.values():
            client_maps = placed.client_maps()
            if not client_maps:
                continue
            clients = former.of(placed)
            if not clients:
                continue
            # The maps are emptied in the first transaction that succeeds.
            flushes = [self.codec.flush(client_map.name) for client_map in client_maps]
            for message in self._encode_clients(placed, clients):
                with contextlib.suppress(KernelError):  # a client has got another server meanwhile
                    self._write([*flushes, message])
                    flushes = []

    def _park_clients(self, placed: PlacedService) -> None:
        """Move the clients of servers that were removed or have weight 0 from the kernel's maps to `_parked`.
        Their next connection then gets another server."""
        for client_map in placed.client_maps():
            usable = {
                target.removesuffix(client_map.port)
                for target in services.targets(placed)
                if client_map.takes(target)
            }
            for _ in range(MAX_ATTEMPTS):
                stale = [
                    (address, target, ms_left)
                    for address, target, ms_left in self.expiring(client_map.name)
                    if target not in usable
                ]
                if not stale:
                    break
                parked = self._parked.setdefault(placed.entry.service.key, {})
                now = time.monotonic()
                for address, target, ms_left in stale:
                    parked[address] = (target + client_map.port, now + ms_left / 1000)
                for chunk in _chunks(stale):
                    self._remove_clients(client_map.name, chunk)

    def _unpark_clients(self, placed: PlacedService, parked: ParkedClients) -> None:
        """Give parked clients back to a server that has a weight again, as IPVS does. A client that has
        connected meanwhile keeps its new server."""
        service = placed.entry.service
        usable = services.targets(placed)
        now = time.monotonic()
        all_targets = {services.target_of(service.key, server) for server in placed.entry.destinations}
        still_parked: ParkedClients = {}
        returning: list[Client] = []
        for address, (target, expires_at) in parked.items():
            if target in usable:
                ms_left = int(1000 * min(expires_at - now, service.persistence_timeout))
                if ms_left > 0:
                    returning.append((address, target, ms_left))
            elif target in all_targets and expires_at > now:
                still_parked[address] = (target, expires_at)
        self._parked[service.key] = still_parked
        if not returning:
            return
        for _ in range(MAX_ATTEMPTS):
            in_kernel: set[bytes] = set()
            for client_map in placed.client_maps():
                in_kernel.update(self.elements(client_map.name))
            returning = [
                (address, target, ms_left)
                for address, target, ms_left in returning
                if address not in in_kernel
            ]
            if not returning:
                break
            self._write_clients(self._encode_clients(placed, returning))

    # ------------------------------------------------------------ counters

    def prune_counters(
        self, counters: Mapping[str, CounterValues], spared: Collection[tuple[ServiceKey, Endpoint]]
    ) -> None:
        """Delete the counters of services and servers that were removed.

        The key of a counter is the service, then the server, and for packets then the direction. A service's
        totals must include its removed servers, so their counts are added to a counter whose server is all
        zeros.

        `counters` has the elements of each set, as the caller has read them. The counters of the `spared`
        servers are kept, because they may have grown since that reading.
        """
        for kind in self.contents.kinds:
            kept = self._counters_to_keep(kind, spared)
            for set_name in (kind.connections, kind.packets):
                self._prune_counter_set(kind, set_name, counters.get(set_name, {}), kept)

    def _counters_to_keep(self, kind: Kind, spared: Collection[tuple[ServiceKey, Endpoint]]) -> set[bytes]:
        """Return the keys, without a direction, of the counters of one kind that are still needed."""
        key_length = length_of(kind.counted)  # it cuts off a server's port if the kind does not count by port
        kept = set()
        for service, placed in self.contents.services.items():
            if kind_of(service) is not kind:
                continue
            prefix = kind.encode(service)
            kept.add(prefix.ljust(key_length, b"\0"))  # the sum of the removed servers
            for server in placed.entry.destinations:
                kept.add((prefix + services.target_of(service, server))[:key_length])
        for service, server in spared:
            if kind_of(service) is kind:
                kept.add((kind.encode(service) + services.target_of(service, server))[:key_length])
        return kept

    def _prune_counter_set(
        self, kind: Kind, set_name: str, counters: CounterValues, kept: set[bytes]
    ) -> None:
        """Delete the counters of one set that are not `kept`, and add them to the sums of their services."""
        server_start = kind.key_length
        server_end = length_of(kind.counted)
        zero_server = bytes(server_end - server_start)
        stale = [key for key in counters if key[:server_end] not in kept]
        for chunk in _chunks(stale):
            sums: CounterValues = {}
            for key in chunk:
                sum_key = key[:server_start] + zero_server + key[server_end:]
                if sum_key[:server_end] not in kept:  # the whole service was removed
                    continue
                sum_packets, sum_octets = sums.get(sum_key) or counters.get(sum_key, (0, 0))
                packets, octets = counters[key]
                sums[sum_key] = (sum_packets + packets, sum_octets + octets)
            # A sum that exists is replaced: deleted, and added with its new value.
            old_sums = [sum_key for sum_key in sums if sum_key in counters]
            deletion = self.codec.delete_elements(set_name, chunk + old_sums)
            self._write([*deletion, *self.codec.add_counters(set_name, sums)])
            counters.update(sums)  # the next chunk adds to them


def _chunks(elements: list[T]) -> Iterator[list[T]]:
    """Split elements into lists of at most MAX_ELEMENTS."""
    for start in range(0, len(elements), MAX_ELEMENTS):
        yield elements[start : start + MAX_ELEMENTS]
