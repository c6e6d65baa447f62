"""The IPVS table that the configuration, the health of the servers and the overrides ask for.

    ServiceState         --decide-->   Decision             --desired-->   Table
    a virtual server and               the weight of each                  IPVS services with
    its servers' health                of its servers                      their destinations

A virtual server with a group has several IPVS services (its `slots`), and several virtual servers can share
one IPVS service. Those that share one are always computed together.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import zip_longest

from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.daemon.balancer.flow_expiry import FlowExpiry
from keepalive_py.daemon.balancer.reload_changes import BATCH_SIZE
from keepalive_py.daemon.overrides.store import OverrideStore
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.dataplane.fullnat.patched_kernel import is_patched
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.health.decision import Decision, decide
from keepalive_py.health.override import Override
from keepalive_py.health.scale import factor_of
from keepalive_py.health.service_state import ServiceState
from keepalive_py.net import Address
from keepalive_py.plan.desired import desired, removes_idle_servers, sharing, slots
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkAllocation, allocate
from keepalive_py.plan.hashing import gains_persistence
from keepalive_py.plan.selection import parse_name
from keepalive_py.plan.table import ServiceKey, Table

__all__ = ["DesiredTable"]


class DesiredTable:
    """Computes the table in batches, from the health and the overrides at that moment.

    The table's writer calls `batches`. An index is the position of a virtual server in the running
    configuration.
    """

    def __init__(
        self,
        running: RunningConfig,
        dataplane: Dataplane,
        overrides: OverrideStore,
        expiry: FlowExpiry,
        withheld: Callable[[], Collection[ServiceKey]],
    ) -> None:
        self.fwmarks: FwmarkAllocation = NO_MARKS  # of groups that are matched by firewall mark
        self.withheld = withheld  # returns the services that get no servers, to keep denied clients out
        self._running = running
        self._dataplane = dataplane
        self._is_patched = is_patched(dataplane)
        self._overrides = overrides
        self._expiry = expiry
        self._services: Sequence[ServiceState] = ()
        # For each index: the indexes of all virtual servers that share an IPVS service with this one.
        self._sharers_by_index: tuple[tuple[int, ...], ...] = ()
        self._by_server = _ServerLookup()

    def configure(self, services: Sequence[ServiceState], fwmarks: FwmarkAllocation) -> None:
        """Compute the table from `services` from now on. They are in the order of the running configuration.

        The identity of `services` is a signal. After a reload in which each virtual server keeps its index
        and its IPVS services, `LoadBalancer` passes the same list object again, which saves computing
        `_sharers_by_index`. After any other reload, the caller must pass a new list.
        """
        if services is not self._services or fwmarks is not self.fwmarks:
            self._sharers_by_index = sharing(self._running.config, fwmarks)
        self._services = services
        self.fwmarks = fwmarks

    async def allocate_fwmarks(self, config: Config, kernel_table: Table) -> FwmarkAllocation:
        """Return the firewall marks for the groups of `config`.

        Groups get marks only with the setting `nftables_ipvs`. `kernel_table` shows the marks from before a
        restart, which the groups keep. The work runs in a thread, because a group can have 10,000 lines.
        """
        settings = config.global_defs
        if not self._dataplane.supports_fwmarks or settings.nftables_ipvs is None:
            return self.fwmarks
        return await asyncio.to_thread(allocate, config, self.fwmarks, dict(kernel_table))

    def sharing_with(self, indexes: Iterable[int]) -> list[int]:
        """Return these virtual servers, and those that share an IPVS service with them."""
        return sorted({other for index in indexes for other in self._sharers_by_index[index]})

    def batches(self, indexes: Iterable[int] | None) -> Iterator[Table]:
        """Yield the IPVS services of these virtual servers, or of all (None).

        Virtual servers that share an IPVS service are in one batch."""
        done: set[int] = set()
        batch: list[int] = []
        withheld = self.withheld()
        if indexes is None:
            indexes = range(len(self._services))
        for index in indexes:
            if index in done:
                continue
            done.update(self._sharers_by_index[index])
            batch += self._sharers_by_index[index]
            if len(batch) >= BATCH_SIZE:
                yield self._compute(batch, withheld)
                batch = []
        if batch:
            yield self._compute(batch, withheld)

    def _compute(self, indexes: list[int], withheld: Collection[ServiceKey]) -> Table:
        groups = {self._sharers_by_index[index] for index in indexes}
        factors = {group: factor_of(*(self._services[index] for index in group)) for group in groups}
        return desired(
            self._running.config,
            [
                self._decide(self._services[index], withheld, factors[self._sharers_by_index[index]])
                for index in indexes
            ],
            only=indexes,
            holds=self._dataplane.service_options,  # the options that the dataplane supports
            marks=self.fwmarks,
            dataplane=self._dataplane.name,
            sh_has_fallback=not self._is_patched,
        )

    def _decide(self, service: ServiceState, withheld: Collection[ServiceKey], factor: int) -> Decision:
        """Return the servers and weights of a service.

        This has side effects: it updates two flags of the service, reports a pool that overrides have
        emptied, and sets the sysctls that must be on before the table changes (`flow_expiry`).
        """
        vs_slots = slots(service.vs, self._running.config, self.fwmarks) if withheld else ()
        # `decide` reads both flags. `closed` leaves out all servers, and `removes_idle` those with weight 0.
        service.closed = any(slot.service.key in withheld for slot in vs_slots)
        service.removes_idle = removes_idle_servers(service.vs, self._dataplane.name)
        decision = decide(service, factor)
        self._overrides.report_empty_pool(service)
        has_substitute = self._is_patched and gains_persistence(service.vs, decision)
        self._expiry.before_change(service, decision, gains_persistence=has_substitute)
        return decision

    def find(self, overrides: Iterable[Override]) -> Iterator[int]:
        """Yield the indexes of the virtual servers that have a server of these overrides."""
        names = {override.server for override in overrides}  # an address, with or without a port
        parsed = (parse_name(name).address for name in names)
        addresses = {address for address in parsed if address is not None}
        for index in self.with_servers(addresses):
            endpoints = (server.rs.endpoint for server in self._services[index].servers)
            near = (endpoint for endpoint in endpoints if endpoint.address in addresses)
            if any(str(endpoint.address) in names or str(endpoint) in names for endpoint in near):
                yield index

    def with_servers(self, addresses: Iterable[Address]) -> list[int]:
        """Return the indexes of the virtual servers that have a real server with one of these addresses."""
        configured = self._running.config.virtual_servers
        # `configured` is an immutable tuple, so the lookup is current if it was built from this very object.
        if self._by_server.virtual_servers is not configured:
            # Before the start, `_services` and the slice are empty, so `find` gets no index without a
            # service. Later the slice covers the whole tuple, and Python then returns the same object.
            self._by_server.update(configured[: len(self._services)])
        indexes = self._by_server.indexes_by_address
        return sorted({index for address in addresses for index in indexes.get(address.packed, ())})


class _ServerLookup:
    """The indexes of the `virtual_servers`, by the packed addresses of their real servers."""

    def __init__(self) -> None:
        self.virtual_servers: Sequence[VirtualServer] = ()
        self.indexes_by_address: dict[bytes, list[int]] = {}

    def update(self, virtual_servers: Sequence[VirtualServer]) -> None:
        """Replace the entries of the virtual servers that have changed, or all if their number differs."""
        if len(virtual_servers) != len(self.virtual_servers):
            self.indexes_by_address = {}
            self.virtual_servers = ()
        for index, (old, new) in enumerate(zip_longest(self.virtual_servers, virtual_servers)):
            if old is new:
                continue
            former_servers = old.real_servers if old else ()
            for rs in former_servers:
                address = rs.endpoint.address.packed
                self.indexes_by_address[address].remove(index)
                if not self.indexes_by_address[address]:
                    del self.indexes_by_address[address]
            for rs in new.real_servers:
                self.indexes_by_address.setdefault(rs.endpoint.address.packed, []).append(index)
        self.virtual_servers = virtual_servers
