"""Reads and changes the table of the services. The calls block, and must not interleave.

All changes of one service are one transaction, so a client never meets a part of them.
"""

from __future__ import annotations

import contextlib
import errno
import time
from collections.abc import Collection, Iterator, Mapping
from ipaddress import IPv4Address
from itertools import chain, count
from typing import Final

from keepalive_py.dataplane.nftables import services
from keepalive_py.dataplane.nftables.former_clients import Client, FormerClients
from keepalive_py.dataplane.nftables.reading import Contents, contents_of
from keepalive_py.dataplane.nftables.services import PlacedService
from keepalive_py.errors import FeatureMissing, KernelError
from keepalive_py.kernel.codecs.nft_expressions import length_of
from keepalive_py.kernel.codecs.nft_frame import frame, kind_of
from keepalive_py.kernel.codecs.nft_objects import MAX_ELEMENTS, Elements, Objects
from keepalive_py.kernel.codecs.nft_steps import batches
from keepalive_py.kernel.nft_socket import ChangeCount
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import Service, ServiceEntry, ServiceKey

FEATURE: Final = "NAT by nftables"
MAX_ATTEMPTS: Final = 3  # at what packets or the kernel change at the same time
SLOT_BYTES: Final = 280  # of a transaction for each slot of a service, with a share of its rules
MAX_CLIENT_MESSAGES: Final = 4  # of one transaction
NOTHING: Final = Objects()

Change = tuple[ServiceKey, PlacedService | None]  # None: remove the service


class ServiceTable(NamedTable):
    needs = (
        "Linux 5.10 with nf_tables (CONFIG_NF_TABLES_INET, CONFIG_NFT_NAT, CONFIG_NFT_CT, CONFIG_NFT_NUMGEN,"
        " CONFIG_NFT_HASH, CONFIG_NFT_REJECT)"
    )

    def __init__(self, namespace: str | None = None) -> None:
        super().__init__(SERVICES_TABLE, namespace)
        self.is_writer = False  # a reading may then change the table
        self._namespace = namespace
        self._contents = Contents()
        self._is_read = False
        self._read_at: ChangeCount | None = None
        self._free_numbers: Iterator[int] = count()
        # The persistent clients of servers with weight 0: their target, and when they part.
        self._parked: dict[ServiceKey, dict[bytes, tuple[bytes, float]]] = {}

    def check(self) -> None:
        """Have the kernel check a table without creating it. Raises FeatureMissing, KernelError."""
        key = ServiceKey(Family.INET, Protocol.TCP, Endpoint(IPv4Address(0), 1))
        try:
            if not self.exists():
                self.transact(
                    self._encode([(key, services.place(ServiceEntry(Service(key)), 0))]), commit=False
                )
        except KernelError as error:
            if error.errno == errno.EPERM:
                raise
            raise FeatureMissing(FEATURE, self.needs) from error

    @property
    def contents(self) -> Contents:
        """The last reading, with our changes since."""
        return self._contents if self._is_read else self.read()

    def read(self) -> Contents:
        changes = self.foreign_changes()
        if changes == self._read_at:
            return self._contents
        contents = contents_of(listing := self.listing())
        # A dump can skip elements while the kernel resizes their set: damage counts when it is seen twice.
        for _ in range(MAX_ATTEMPTS):
            if (debris := contents.debris) == NOTHING:
                break
            if (contents := contents_of(self.listing())).debris == debris:
                break
        used = {placed.number for placed in contents.services.values()}
        self._free_numbers = (number for number in count() if number not in used)
        self._contents, self._read_at, self._is_read = contents, changes, True
        if listing.is_loaded and self.is_writer:
            self._restore_clients()
        return contents

    def remove(self) -> None:
        super().remove()
        self._read_at = None
        self.read()

    def change(self, entries: Mapping[ServiceKey, ServiceEntry | None]) -> dict[ServiceKey, KernelError]:
        """Write or remove services, and return the errors of those that stay as they were. The table goes
        with its last service."""
        errors = self._change(entries)
        if errors and self.foreign_changes() != self._read_at:  # another program may have changed the table
            self.read()
            errors = self._change({key: entries[key] for key in errors})
        if entries and not self.contents.services:
            self.remove()
        return errors

    def modernize(self) -> None:
        """Give the services that an earlier release has written the present rules. Their clients stay."""
        found = self.contents.services.items()
        self.change({key: each.entry for key, each in found if not (each.renews and each.has_port_maps)})
        if self.contents.services and not self.contents.has_shortcuts:
            self._commit([])  # only the frame changes
        for placed in self.contents.services.values():
            self._raise_timeouts(placed)

    def _change(self, entries: Mapping[ServiceKey, ServiceEntry | None]) -> dict[ServiceKey, KernelError]:
        errors: dict[ServiceKey, KernelError] = {}
        for batch in batches(self._place(entries), self._estimate_bytes, self.max_transaction):
            errors |= self._commit(batch)
        return errors

    def _place(self, entries: Mapping[ServiceKey, ServiceEntry | None]) -> Iterator[Change]:
        for key, entry in entries.items():
            old = self.contents.services.get(key)
            if entry is not None:
                yield key, services.place(entry, *(old[1:3] if old else (next(self._free_numbers), 0)))
            elif old:
                yield key, None

    def _estimate_bytes(self, change: Change) -> int:
        key, new = change
        return SLOT_BYTES * (new or self.contents.services[key]).slots

    def _commit(self, batch: list[Change]) -> dict[ServiceKey, KernelError]:
        """Apply the changes. A batch that is refused is halved, so that the error stays with its service."""
        contents = self._contents
        messages = self._encode(batch)
        clients = list(self._encode_former_clients(batch))
        try:
            self._write([*messages, *clients[:MAX_CLIENT_MESSAGES]])
        except KernelError as error:
            is_stale = error.errno != errno.EMSGSIZE and self.foreign_changes() != self._read_at
            if len(batch) == 1 or is_stale:
                return {key: error for key, _ in batch}
            return self._commit(batch[: len(batch) // 2]) | self._commit(batch[len(batch) // 2 :])
        for message in clients[MAX_CLIENT_MESSAGES:]:
            with contextlib.suppress(KernelError):  # one of them has got another server meanwhile
                self._write([message])
        contents.kinds |= {kind_of(key) for key, _ in batch}
        contents.renews = self._has_persistence(batch)
        contents.has_shortcuts = True
        contents.debris = Objects()
        left, prolonged = [], []
        for key, new in batch:
            old = contents.services.pop(key, None)
            if new is not None:
                contents.services[key] = new
                contents.group_sets.update(services.group_sets(new))
                if (
                    old
                    and new.entry.service.persistence_timeout
                    and services.targets(old) - services.targets(new)
                ):
                    left.append(new)
                if old and old.entry.service.persistence_timeout < new.entry.service.persistence_timeout:
                    prolonged.append(new)
        for placed in prolonged:
            self._raise_timeouts(placed)
        for placed in left:
            self._forget_clients(placed)
        for key, new in batch:
            if (parked := self._parked.pop(key, None)) and new and new.entry.service.persistence_timeout:
                self._return_clients(new, parked)
        return {}

    def _has_persistence(self, batch: list[Change]) -> bool:
        """Return whether any service has it after these changes."""
        changed, known = dict(batch), self._contents.services if self._contents.renews else {}
        after = chain(changed.values(), (each for key, each in known.items() if key not in changed))
        return any(each and each.entry.service.persistence_timeout for each in after)

    def _encode_former_clients(self, batch: list[Change]) -> Iterator[bytes]:
        former = FormerClients(self._namespace)
        for key, new in batch:
            if new and new.entry.service.persistence_timeout:
                if (old := self._contents.services.get(key)) is None:
                    yield from self._encode_clients(new, former.of(new))
                elif not old.has_port_maps:
                    yield from self._encode_clients(new, self.expiring(old.client_maps()[0].name))

    def _raise_timeouts(self, placed: PlacedService) -> None:
        """Add the clients again whose timeout is below that of the service: see `keep_in`."""
        seconds = placed.entry.service.persistence_timeout
        for name, *_ in placed.client_maps():
            for _ in range(MAX_ATTEMPTS):
                if not (clients := self.expiring(name, below=seconds)):
                    break
                for start in range(0, len(clients), MAX_ELEMENTS):
                    part = clients[start : start + MAX_ELEMENTS]
                    elements: Elements = {client: (target, "") for client, target, _ in part}
                    self._remove_clients(name, elements, *self.codec.add_expiring(name, part, seconds))

    def _remove_clients(self, name: str, clients: Elements, *more: bytes) -> None:
        """They are added first, because the removal of one that has expired would fail."""
        try:
            self._write(
                [*self.codec.add_elements(name, clients), *self.codec.delete_elements(name, clients), *more]
            )
        except KernelError as error:  # a client has expired, and has another server already
            if error.errno not in (errno.EBUSY, errno.EEXIST, errno.ENOENT):
                raise

    def _encode_clients(self, placed: PlacedService, clients: list[Client]) -> Iterator[bytes]:
        for each in placed.client_maps():
            own = [(key, to.removesuffix(each.port), left) for key, to, left in clients if each.takes(to)]
            yield from self.codec.add_expiring(each.name, own, placed.entry.service.persistence_timeout)

    def _restore_clients(self) -> None:
        """Put the present clients in place of those that a saved ruleset has brought."""
        former = FormerClients(self._namespace)
        for placed in self._contents.services.values():
            if (maps := placed.client_maps()) and (clients := former.of(placed)):
                emptying = [self.codec.flush(each.name) for each in maps]
                for message in self._encode_clients(placed, clients):
                    with contextlib.suppress(KernelError):  # one of them has got another server meanwhile
                        self._write([*emptying, message])
                        emptying = []

    def _encode(self, batch: list[Change]) -> list[bytes]:
        contents, before, after = self._contents, Objects(), Objects()
        if contents.kinds:
            messages = list(self.codec.changes(contents.debris, NOTHING))
            before.add(frame(contents.kinds, contents.renews, has_shortcuts=contents.has_shortcuts))
        else:
            messages = self.replacement()
        kinds = contents.kinds | {kind_of(key) for key, _ in batch}
        after.add(frame(kinds, self._has_persistence(batch)))
        for key, new in batch:
            if old := contents.services.get(key):
                before.add(services.objects_of(old))
            if new is not None:
                after.add(services.objects_of(new))
                shared = services.group_sets(new)
                after.sets.update((name, shared[name]) for name in shared if name not in contents.group_sets)
        return [*messages, *self.codec.changes(before, after)]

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

    def _forget_clients(self, placed: PlacedService) -> None:
        """Let the persistent clients of servers that left, or have weight 0, get another server."""
        for clients in placed.client_maps():
            name, usable = clients.name, filter(clients.takes, services.targets(placed))
            targets = {target.removesuffix(clients.port) for target in usable}
            for _ in range(MAX_ATTEMPTS):
                stale = [each for each in self.expiring(name) if each[1] not in targets]
                if not stale:
                    break
                parked, now = self._parked.setdefault(placed.entry.service.key, {}), time.monotonic()
                parked.update((key, (to + clients.port, now + left / 1000)) for key, to, left in stale)
                for start in range(0, len(stale), MAX_ELEMENTS):
                    part = stale[start : start + MAX_ELEMENTS]
                    self._remove_clients(name, {key: (to, "") for key, to, _ in part})

    def _return_clients(self, placed: PlacedService, parked: dict[bytes, tuple[bytes, float]]) -> None:
        """Give a server that has a weight again the clients that have not come meanwhile, as IPVS does."""
        service, usable, now = placed.entry.service, services.targets(placed), time.monotonic()
        idle = {services.target_of(service.key, each) for each in placed.entry.destinations} - usable
        self._parked[service.key] = {
            key: each for key, each in parked.items() if each[0] in idle and each[1] > now
        }
        clients = [
            (key, to, left)
            for key, (to, end) in parked.items()
            if to in usable and (left := int(1000 * min(end - now, service.persistence_timeout))) > 0
        ]
        for _ in range(MAX_ATTEMPTS if clients else 0):
            bound = {key for each in placed.client_maps() for key in self.elements(each.name)}
            if not (clients := [each for each in clients if each[0] not in bound]):
                break
            for message in self._encode_clients(placed, clients):
                with contextlib.suppress(KernelError):  # one of them has got another server meanwhile
                    self._write([message])

    def prune_counters(
        self,
        counters: Mapping[str, dict[bytes, tuple[int, int]]],
        spared: Collection[tuple[ServiceKey, Endpoint]],
    ) -> None:
        """Delete the counters of services and servers that were removed. A service keeps the sum of its
        former servers, as that of a server whose address is 0.

        `counters` has the elements of each set. The `spared` servers may have counted on since then."""
        for kind in self.contents.kinds:
            start, end, kept = kind.key_length, length_of(kind.counted), set[bytes]()
            for service, placed in self.contents.services.items():
                if kind_of(service) is kind:
                    targets = (
                        bytes(end),
                        *(services.target_of(service, each) for each in placed.entry.destinations),
                    )
                    kept.update((kind.encode(service) + target)[:end] for target in targets)
            for service, server in spared:
                if kind_of(service) is kind:
                    kept.add((kind.encode(service) + services.target_of(service, server))[:end])
            for name in (kind.connections, kind.packets):
                found = counters.get(name, {})
                stale = [key for key in found if key[:end] not in kept]
                for at in range(0, len(stale), MAX_ELEMENTS):
                    keys, sums = stale[at : at + MAX_ELEMENTS], dict[bytes, tuple[int, int]]()
                    for key in keys:
                        if (former := key[:start] + bytes(end - start) + key[end:])[:end] in kept:
                            packets, octets = sums.get(former) or found.get(former, (0, 0))
                            sums[former] = packets + found[key][0], octets + found[key][1]
                    deletion = self.codec.delete_elements(name, [*keys, *filter(found.__contains__, sums)])
                    self._write([*deletion, *self.codec.add_counters(name, sums)])
                    found |= sums
