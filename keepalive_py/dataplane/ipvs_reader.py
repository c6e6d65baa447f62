"""Reads the table of IPVS and its counters.

`IpvsDataplane` has one `TableReader`. A *reading* is one netlink dump of the services, and then one dump of
the destinations (real servers) of each service. The result is a `Table`, which has a `ServiceEntry` for each
service: the `Service` itself and its `Destination`s.

The lock of the socket is taken for one service at a time, so a change of the table never waits for a whole
reading. A `TimeSlice` lets other tasks of the event loop run while many messages are decoded.

A reading begins with `rebind_family`, because the number of IPVS's netlink family changes if the kernel
module is loaded again.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from struct import Struct
from typing import TypeVar

from keepalive_py.dataplane.interface import Counters, LetPass, ServiceCounters, nothing_passes
from keepalive_py.dataplane.ipvs_socket import MAX_DUMP_ATTEMPTS, IpvsSocket
from keepalive_py.dataplane.step_errors import service_of
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs import ipvs as wire
from keepalive_py.kernel.codecs.ipvs import Command, DestinationDecoder, Flavour
from keepalive_py.net import Endpoint, Family
from keepalive_py.plan.steps import AddDestination, DeleteDestination, DeleteService, EditDestination, Step
from keepalive_py.plan.table import Destination, Service, ServiceEntry, ServiceKey, Table
from keepalive_py.system.switch_interval import TimeSlice

T = TypeVar("T")


class TableReader:
    """Reads services with their destinations. Every other user of the socket must hold `lock`.

    Unchanged objects are reused, so that `diff` can compare them by identity:

    - If the settings of a service are the same bytes as in the last reading, the same `ServiceEntry` is
      returned. Comparing the bytes takes a tenth of the time of decoding them.
    - If the kernel has a server exactly as we wrote it, the `Destination` that we wrote is returned.
    """

    def __init__(self, socket: IpvsSocket, lock: asyncio.Lock, time_slice: TimeSlice) -> None:
        self._socket = socket
        self._lock = lock
        self._time_slice = time_slice
        # The entry of each service from the last reading, with a hash of its destinations' settings.
        self._last_entries: dict[ServiceKey, tuple[int, ServiceEntry]] = {}
        # The servers that were written since the last reading of each service. The kernel may have refused.
        self._written: dict[ServiceKey, dict[Endpoint, Destination]] = defaultdict(dict)
        # The `Struct` that extracts the settings from a destination's message, by the length of the message.
        self._layouts: dict[int, Struct] = {}
        # For each reading that is under way, the services that we have changed since it began.
        self._changed_during_reading: dict[object, set[ServiceKey]] = {}

    def note_steps(self, steps: Sequence[Step]) -> None:
        """Record steps that are about to be sent.

        A reading that is under way reads the services of these steps again at its end.
        """
        for changed in self._changed_during_reading.values():
            changed.update(map(service_of, steps))
        for step in steps:
            if isinstance(step, AddDestination | EditDestination):
                self._written[step.key][step.destination.endpoint] = step.destination
            elif isinstance(step, DeleteDestination):
                self._written[step.key].pop(step.endpoint, None)
            elif isinstance(step, DeleteService):
                self._written.pop(step.key, None)

    async def read_table(self, flavour: Flavour, let_pass: LetPass) -> Table:
        """Return the table with all changes that this process has made until the return.

        `flavour` describes the kernel's variant of IPVS, mainline or patched. `let_pass` is called between
        services, without the lock. It writes urgent changes, such as the removal of a failed server.
        """
        reading = object()  # a key for this call, because several readings can overlap
        changed = self._changed_during_reading[reading] = set()
        decoder = DestinationDecoder(flavour)
        try:
            services = await self._read_services(partial(_decode_service, flavour=flavour), let_pass)
            table = {}
            for key, service in services.items():
                async with self._lock:
                    table[key] = await self._read_entry(service, decoder)
                await let_pass()
            # `note_steps` has filled `changed` meanwhile. The lock is now held throughout, so that no further
            # change comes in between.
            async with self._lock:
                for key in changed:
                    if current := self._find_service(key, flavour):
                        table[key] = await self._read_entry(current, decoder)
                    else:
                        table.pop(key, None)
        finally:
            del self._changed_during_reading[reading]
        for key in self._last_entries.keys() - table.keys():
            del self._last_entries[key]
        return table

    def _find_service(self, key: ServiceKey, flavour: Flavour) -> Service | None:
        try:
            answer = self._socket.find(Command.GET_SERVICE, wire.encode_key(key))
        except wire.Inexpressible:  # the key cannot be encoded, so the kernel has no such service
            return None
        return wire.decode_service(answer, flavour) if answer else None

    async def _read_entry(self, service: Service, decoder: DestinationDecoder) -> ServiceEntry:
        entry = await self._read_destinations(service, decoder)
        if not decoder.flavour.local_addresses:  # only a kernel with the FULLNAT patches has them
            return entry
        local = await self._read_local_addresses(service.key)
        return replace(entry, local_addresses=tuple(in_use.address for in_use in local))

    async def _read_destinations(self, service: Service, decoder: DestinationDecoder) -> ServiceEntry:
        """Return the service with its destinations, in the order in which they were added."""
        messages = await self._dump(Command.GET_DEST, wire.encode_key(service.key), decode=bytes)
        settings = tuple(map(self._strip_counters, messages))
        digest = hash(settings)
        last_digest, last_entry = self._last_entries.get(service.key, (None, None))
        written = self._written.pop(service.key, {})
        if last_entry is not None and last_digest == digest and last_entry.service == service:
            return last_entry

        last_read = {} if last_entry is None else last_entry.destinations
        # The decoder returns one of these objects if a message has the same address, port and settings.
        reusable = {
            (server.endpoint.address.packed, server.endpoint.port): server
            for server in chain(last_read.values(), written.values())
        }
        destinations = {}
        for index in reversed(range(len(settings))):  # the kernel lists the newest destination first
            try:
                server = decoder.decode(messages[index], settings[index], service.key.family, reusable)
            # A server with values that only other programs use is skipped, as in `IpvsSocket.dump`.
            except wire.Foreign:
                continue
            destinations[server.endpoint] = server
            await self._time_slice.after_small_step()
        entry = ServiceEntry(service, destinations)
        self._last_entries[service.key] = digest, entry
        return entry

    def _strip_counters(self, message: bytes) -> tuple[bytes, ...]:
        """Return the settings in a destination's message: the parts that traffic does not change."""
        if len(message) not in self._layouts:
            self._layouts[len(message)] = wire.settings_layout(memoryview(message))
        return self._layouts[len(message)].unpack(message)

    async def read_local_addresses(self, key: ServiceKey) -> list[wire.LocalAddress]:
        async with self._lock:
            return await self._read_local_addresses(key)

    async def _read_local_addresses(self, key: ServiceKey) -> list[wire.LocalAddress]:
        decode = partial(wire.decode_local_address, family=key.family)
        return await self._dump(Command.GET_LOCAL, wire.encode_key(key), decode)

    async def read_counters(self, *, servers: bool) -> dict[ServiceKey, ServiceCounters]:
        totals = await self._read_services(_decode_service_counters, nothing_passes)
        if not servers:
            return {key: ServiceCounters(total, {}) for key, total in totals.items()}
        counters = {}
        for key, total in totals.items():
            async with self._lock:
                counters[key] = ServiceCounters(total, await self._read_server_counters(key))
        return counters

    async def read_counters_of(self, keys: Iterable[ServiceKey]) -> dict[ServiceKey, ServiceCounters]:
        counters = {}
        async with self._lock:
            await self._socket.rebind_family()
        for key in keys:
            async with self._lock:
                if answer := self._socket.find(Command.GET_SERVICE, wire.encode_key(key)):
                    _, total = _decode_service_counters(answer)
                    counters[key] = ServiceCounters(total, await self._read_server_counters(key))
        return counters

    async def _read_server_counters(self, key: ServiceKey) -> dict[Endpoint, Counters]:
        decode = partial(_decode_destination_counters, family=key.family)
        latest_first = await self._dump(Command.GET_DEST, wire.encode_key(key), decode)
        return dict(reversed(latest_first))

    async def _read_services(
        self, decode: Callable[[memoryview], tuple[ServiceKey, T]], let_pass: LetPass
    ) -> dict[ServiceKey, T]:
        """Return all services, decoded.

        Linux 7.2 reorders its services when their hash table grows, and does not flag a running dump as
        interrupted. Such a dump lacks some services and has others twice. So a dump with duplicates is
        repeated.
        """
        for _ in range(MAX_DUMP_ATTEMPTS):
            async with self._lock:
                await self._socket.rebind_family()
                messages = await self._dump(Command.GET_SERVICE, payload=b"", decode=bytes)
            answers = []
            for message in messages:
                with contextlib.suppress(wire.Foreign):  # as `IpvsSocket.dump` does
                    answers.append(decode(memoryview(message)))
                has_yielded = await self._time_slice.after_small_step()
                if has_yielded:
                    await let_pass()
            services = dict(answers)
            lists_each_once = len(services) == len(answers)
            if lists_each_once:
                return services
        raise KernelError("read IPVS", errno.EAGAIN, "its services change their order during each reading")

    async def _dump(self, command: Command, payload: bytes, decode: Callable[[memoryview], T]) -> list[T]:
        return await self._socket.dump(command, payload, decode, self._time_slice)


def _decode_service(payload: memoryview, flavour: Flavour) -> tuple[ServiceKey, Service]:
    service = wire.decode_service(payload, flavour)
    return service.key, service


def _decode_service_counters(payload: memoryview) -> tuple[ServiceKey, Counters]:
    return wire.decode_key(payload), Counters(*wire.decode_service_traffic(payload))


def _decode_destination_counters(payload: memoryview, family: Family) -> tuple[Endpoint, Counters]:
    traffic, active, inactive, persistent = wire.decode_destination_traffic(payload)
    return wire.decode_endpoint(payload, family), Counters(*traffic, active, inactive, persistent)
