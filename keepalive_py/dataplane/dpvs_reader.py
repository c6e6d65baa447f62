"""The table of DPVS: what its agent reports, completed with what we have written.

DPVS is a load balancer in user space, and its *agent* is the REST server that configures it. The dataplane
calls `DpvsTable.read` for a `Table`, which has each service with its servers and local addresses. It calls
`record` after the changes (*steps*) that DPVS has accepted.

The agent accepts `proxy_protocol`, `bps` and `limit_proportion`, but does not report them. They are
filled in from what was last written. If that is not known either, the service
is read with the PROXY protocol `UNKNOWN`. It then differs from every desired service, and so is written once.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.config.model import Forwarding
from keepalive_py.dataplane.dpvs_client import AgentClient
from keepalive_py.dataplane.dpvs_record import UnreportedOptions
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.errors import KernelError, WireError
from keepalive_py.kernel.codecs.ipvs import Foreign
from keepalive_py.plan.apply import apply
from keepalive_py.plan.steps import AddLocalAddress, AddService, DeleteService, EditService, Step
from keepalive_py.plan.table import Service, ServiceEntry, ServiceKey, Table
from keepalive_py.wire import dpvs as wire
from keepalive_py.wire.dpvs import Json

__all__ = ["UNKNOWN", "DpvsTable"]

UNKNOWN: Final = "unknown"


class _ListedService(NamedTuple):
    entry: ServiceEntry
    json: Json


class DpvsTable:
    """What this process knows about the table of DPVS. Calls must not interleave."""

    def __init__(self, client: AgentClient) -> None:
        self._client = client
        self.entries: Table = {}  # the last reading, with the steps since
        self.written: dict[ServiceKey, Service] = {}  # the services as they were last sent
        # The unreported options that an earlier process wrote. The dataplane loads them from the state
        # directory, and the next `read` moves them into `written`.
        self.inherited: UnreportedOptions = {}
        self.with_ipv6_servers: set[ServiceKey] = set()  # the agent gives no address for such servers
        # The number of unreadable services that are not in `entries`.
        self._unknown_unreadable = 0

    async def read(self) -> Table:
        """Read the table from the agent. Raises KernelError, WireError."""
        listed, unreadable = await self._list()
        table: Table = {}
        for key, (entry, item) in listed.items():
            service = self._with_unreported_options(entry.service, item)
            table[key] = await self._with_local_addresses(replace(entry, service=service))
        self._keep_unreadable(table, unreadable)
        self.entries = table
        self.inherited = {}
        self.written = {key: service for key, service in self.written.items() if key in table}
        self.with_ipv6_servers = {key for key, (_, item) in listed.items() if wire.has_unnamed_servers(item)}
        return dict(table)

    def _keep_unreadable(self, table: Table, unreadable: int) -> None:
        """Add to `table` the known services that the agent has probably failed to read.

        Such a service is listed as null, without its key. So a known service that is missing from the list is
        either deleted or unreadable. If the new unreadable items can account for all missing services, these
        are assumed to be unchanged. Otherwise all of them count as deleted, and the writer adds them again.
        """
        missing = [key for key in self.entries if key not in table]
        newly_unreadable = unreadable - self._unknown_unreadable
        assumed_unchanged = missing if len(missing) <= newly_unreadable else []
        self._unknown_unreadable = unreadable - len(assumed_unchanged)
        table.update((key, self.entries[key]) for key in assumed_unchanged)

    async def counters(self) -> dict[ServiceKey, ServiceCounters]:
        listed, _ = await self._list()
        return {key: _counters(item) for key, (_, item) in listed.items()}

    def record(self, key: ServiceKey, steps: Sequence[Step]) -> None:
        """Take note of the steps of one accepted request. Only a request about real servers has several."""
        entry = self.entries.get(key)
        match steps[0]:
            case AddService(service) | EditService(service):
                self.written[key] = service
                self.entries[key] = replace(entry, service=service) if entry else ServiceEntry(service)
            case DeleteService():
                self.entries.pop(key, None)
                self.written.pop(key, None)
                self.with_ipv6_servers.discard(key)
            case AddLocalAddress(_, address, interface) if entry:
                local = (*entry.local_addresses, address)
                interfaces = {**entry.interfaces, address: interface}
                self.entries[key] = replace(entry, local_addresses=local, interfaces=interfaces)
            case _ if entry:
                with contextlib.suppress(KeyError):  # changed by another program: the next reading shows it
                    self.entries.update(apply(steps, {key: entry}))

    async def _list(self) -> tuple[dict[ServiceKey, _ListedService], int]:
        """Return the services that can be ours with their JSON, and the number of unreadable ones."""
        document = await self._client.table()
        listed = {}
        unreadable = wire.count_null_items(document)
        for item in wire.items(document):
            try:
                service = wire.read_service(item)
                servers = {server.endpoint: server for server in wire.read_servers(item)}
                listed[service.key] = _ListedService(ServiceEntry(service, servers), item)
            except Foreign:  # a service that we cannot have made, such as one by firewall mark
                continue
            except WireError:
                unreadable += 1
        return listed, unreadable

    def _with_unreported_options(self, service: Service, item: Json) -> Service:
        """Return the service with the options that the agent does not tell, as they were written.

        Also copy its `inherited` options into `written`.
        """
        options = self.inherited.get(str(service.key)) if self.inherited else None
        if options:
            self.written[service.key] = replace(service, options=replace(service.options, **options))
        written = self.written.get(service.key)
        if written is None:
            return replace(service, options=replace(service.options, proxy_protocol=UNKNOWN))
        unreported = {name: getattr(written.options, name) for name in wire.unreported_options(item)}
        return replace(service, options=replace(service.options, **unreported))

    async def _with_local_addresses(self, entry: ServiceEntry) -> ServiceEntry:
        """Return the entry with its local addresses, which take a request of their own."""
        key = entry.service.key
        had_addresses = key in self.entries and bool(self.entries[key].local_addresses)
        methods = {server.forwarding for server in entry.destinations.values()}
        may_be_fullnat = not methods or Forwarding.FNAT in methods  # without servers, the method is unknown
        if not may_be_fullnat and not had_addresses:
            return entry
        path = f"{wire.SERVICES}/{wire.name_of(key)}/laddr"
        document = await self._client.get(path)  # None for 404
        # The agent answers 404 both if there are no local addresses and if DPVS did not answer. The service
        # had addresses before, so ask again before believing that they are gone.
        if document is None and had_addresses:
            document = await self._client.get(path)
            if document is None and await self._client.is_dead():
                raise KernelError(f"read {path} of DPVS", errno.EIO, "is DPVS running?")
        interface_by_address = wire.read_local(document)
        return replace(entry, local_addresses=tuple(interface_by_address), interfaces=interface_by_address)


def _counters(item: Json) -> ServiceCounters:
    servers = {server.endpoint: _traffic(stats) for server, stats in wire.read_servers_with_stats(item)}
    return ServiceCounters(_traffic(item.get("Stats")), servers, knows_open_connections=False)


def _traffic(stats: Json | None) -> Counters:
    numbers = stats or {}
    return Counters(
        connections=int(numbers.get("Conns", 0)),
        packets_in=int(numbers.get("InPkts", 0)),
        packets_out=int(numbers.get("OutPkts", 0)),
        bytes_in=int(numbers.get("InBytes", 0)),
        bytes_out=int(numbers.get("OutBytes", 0)),
        connection_rate=int(numbers.get("Cps", 0)),
        packet_rate_in=int(numbers.get("InPps", 0)),
        packet_rate_out=int(numbers.get("OutPps", 0)),
        byte_rate_in=int(numbers.get("InBps", 0)),
        byte_rate_out=int(numbers.get("OutBps", 0)),
    )
