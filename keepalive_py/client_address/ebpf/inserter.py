"""Inserts the client's address as a TCP option into packets for FULLNAT services (`toa { insert { } }`).

The order of the daemon's calls keeps the eBPF program in step with IPVS: `prepare` adds the services of a new
configuration before IPVS has them, and `configure` removes the others after IPVS has lost them.

The program stays in the kernel when the daemon crashes, and the next start replaces it atomically. It is
removed only by an orderly stop that empties the IPVS table, or by a configuration without such services.

All work with the kernel is done in a thread. If it fails, traffic continues without the option, and the
daemon retries.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple, TypeVar

from keepalive_py.client_address.component import block_of
from keepalive_py.client_address.ebpf.counters import INSERT_COUNTERS, read_counters
from keepalive_py.component import Component
from keepalive_py.config.blocks.toa import ToaInsert
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.dataplane.capabilities import TOA_INSERT, Capabilities
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.bpf import filters, programs
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import KERNEL_DATAPLANES, Endpoint, Protocol, packed_ipv6
from keepalive_py.plan.desired import local_addresses, slots
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, typed
from keepalive_py.system.switch_interval import short_switch_interval

__all__ = ["OptionInserter", "fullnat_services", "missing_insertion"]

T = TypeVar("T")
CHECK_INTERVAL: Final = 10.0  # seconds between two searches for new interfaces and deleted filters
FILE: Final = Format("toa_insertion.json", 2)
FILTER_NAME: Final = "keepalive_py"

# The entries of the eBPF maps.
SETTINGS_KEY: Final = bytes(4)  # index 0
SETTINGS_LAYOUT: Final = "BB?xI"  # option kind for IPv4, for IPv6, has_syn_proxy, padding, MTU
SERVICE_VALUE: Final = bytes(4)  # the same for all services: their map is used as a set


class ProgramNames(NamedTuple):
    ethernet: str
    tunnel: str


PROGRAMS: Final = {
    filters.INGRESS: ProgramNames("toa_ethernet", "toa_tunnel"),
    filters.EGRESS: ProgramNames("toa_out", "toa_tunnel_out"),
}


def insert_block(config: Config) -> ToaInsert | None:
    block = block_of(config)
    return None if block is None else block.insert


def fullnat_services(config: Config) -> set[Endpoint]:
    """Return the TCP services whose real servers see a local address as client."""
    endpoints = set()
    for vs in config.virtual_servers:
        if vs.protocol is not Protocol.TCP or not local_addresses(vs, config):
            continue
        for slot in slots(vs, config):  # one for each IPVS service of the virtual server
            if slot.service.key.endpoint is not None:  # None for a service by firewall mark
                endpoints.add(slot.service.key.endpoint)
    return endpoints


def missing_insertion(config: Config) -> str:
    """Return a note for `-t` if real servers will not get the client's address, else ""."""
    if insert_block(config) is not None or config.extensions.get("dpvs"):
        return ""
    services = sorted(map(str, fullnat_services(config)))
    if not services:
        return ""
    more = f" and {len(services) - 1} more" if len(services) > 1 else ""
    return (
        f"FULLNAT service {services[0]}{more}: real servers see a local address as client, unless the kernel "
        "has the FULLNAT patches. `toa { insert { } }` sends them the client's address (docs/toa.md)"
    )


FAILURE: Final = Problem(
    "toa_not_inserted", "real servers do not get client addresses", remedy="correct `toa { insert }`"
)


class OptionInserter(Component):
    """The daemon's component that keeps the eBPF program attached. It is idle without an `insert` block or
    without FULLNAT services."""

    name = "toa insertion"

    def __init__(
        self, dataplane: str, state: StateDirectory, capabilities: Capabilities | None = None
    ) -> None:
        self._capabilities = capabilities or Capabilities()
        self._dataplane = dataplane
        self._state = state  # remembers that filters are attached, for the next start
        self._program: InsertProgram | None = None
        self._namespace: str | None = None
        self._condition = Condition()  # its `keep` repeats `_update` in a task, and reports the problems
        self._lock = asyncio.Lock()  # held while a thread works with the kernel

    async def prepare(self, config: Config) -> None:
        block = insert_block(config)
        services = fullnat_services(config)
        # A `lack` says why this host cannot insert the option. `Capabilities` reports it.
        if block is None or not services or self._capabilities.lack(TOA_INSERT):
            return
        if self._dataplane not in KERNEL_DATAPLANES:
            log.event(
                f"toa insert has no effect: {self._dataplane} handles the option itself, or has no traffic"
            )
            return
        self._namespace = config.global_defs.net_namespace_ipvs
        if self._program is None:
            self._program = InsertProgram()
        self._program.block = block
        self._program.has_syn_proxy = any(vs.syn_proxy for vs in config.virtual_servers)
        self._program.configured |= services
        await self._keep_attached(self._program)

    def _was_attached(self) -> bool:
        return bool(self._state.load(FILE, lambda saved: typed(saved["attached"], bool)))

    async def prepare_pools(self, change: PoolChange) -> None:
        """Prepare a change of real servers, which can give a service its first server with FULLNAT."""
        if self._dataplane in KERNEL_DATAPLANES and change.alters(fullnat_services):
            await self.prepare(change.config)

    async def follow_pools(self, change: PoolChange) -> None:
        if change.alters(fullnat_services):
            await self.configure(change.config)

    async def configure(self, config: Config) -> None:
        program = self._program
        if program is None and await asyncio.to_thread(self._was_attached):
            # An earlier process, which had other settings, has left its program attached. This object serves
            # to remove it.
            program = InsertProgram()
        if program is None:
            return
        program.configured = fullnat_services(config) if insert_block(config) is not None else set()
        if program.configured:
            await self._keep_attached(program)
        else:
            await self._remove(program)

    async def close(self, *, keep_table: bool) -> None:
        if self._program is not None and not keep_table:
            await self._remove(self._program)
        await self._stop_updates()

    def status(self) -> Mapping[str, Any]:
        """Return {} without insertion."""
        program = self._program
        if program is None:
            return {}
        return {
            "interfaces": sorted(interface.name for interface in tuple(program.attached)),
            "services": len(program.services),
            "trouble": "; ".join(problem.evidence for problem in self._condition.problems),
            "counters": {name: sum(values) for name, values in program.counters().items()},
        }

    async def _stop_updates(self) -> None:
        # Wait for a running update. Cancelling it would not stop its thread, which could attach the program
        # again after its removal.
        async with self._lock:
            await self._condition.end()

    async def _keep_attached(self, program: InsertProgram) -> None:
        # As in `_stop_updates`, a running update has to finish before it is cancelled.
        async with self._lock:
            await self._condition.pause()  # unlike `end`, this keeps the reported problems
        await self._condition.keep(lambda: self._update(program), FAILURE, every=CHECK_INTERVAL)

    async def _remove(self, program: InsertProgram) -> None:
        self._program = None
        await self._stop_updates()
        try:
            await self._run_in_namespace(program.remove)
        except (KeepaliveError, OSError) as error:
            log.event(f"Cannot remove the eBPF program for client addresses: {error}")
            return
        self._state.save(FILE, {"attached": False})
        log.info("Client addresses are no longer sent to real servers")

    async def _update(self, program: InsertProgram) -> list[Problem]:
        try:
            added = await self._run_in_namespace(program.update)
        except (KeepaliveError, OSError) as error:
            return [replace(FAILURE, evidence=f"Client addresses are not sent to real servers: {error}")]
        if added:
            self._state.save(FILE, {"attached": True})
            log.info(f"Client addresses are sent to real servers, for packets from {', '.join(added)}")
        evidence = f"toa insert: {', '.join(program.absent)} is missing, down, or part of another interface"
        return [replace(FAILURE, evidence=evidence)] if program.absent else []

    async def _run_in_namespace(self, function: Callable[[], T]) -> T:
        async with self._lock:
            with short_switch_interval():
                return await asyncio.to_thread(run_in, self._namespace, function)


class InsertProgram:
    """The eBPF program and its tc filters in one network namespace.

    The caller sets `block`, `has_syn_proxy` and `configured`, the services that the program should know.
    `update` applies them, and `services` are those that the kernel's map has. `update` and `remove` block,
    and must not run concurrently.
    """

    def __init__(self) -> None:
        self.block = ToaInsert()
        self.has_syn_proxy = False
        self.configured: set[Endpoint] = set()
        self.services: set[Endpoint] = set()
        self.attached: set[filters.Interface] = set()
        # The interfaces with an egress filter. None until the first update, which removes the filters that an
        # earlier process may have left.
        self._egress_interfaces: set[filters.Interface] | None = None
        self.absent: list[str] = []  # configured interfaces that cannot have a filter
        self._loaded: programs.LoadedPrograms | None = None

    def update(self) -> list[str]:
        """Load the program, give it the services, and attach it to the interfaces that lack it.

        Returns the names of the newly attached interfaces. Raises KeepaliveError, OSError.
        """
        loaded = self._load()
        # The set is copied, because the event loop may add to it while this thread runs.
        self._set_services(loaded, set(self.configured))
        self._write_settings(loaded)
        interfaces = filters.interfaces()
        names = set(self.block.interfaces)
        wanted = {interface for interface in interfaces if not names or interface.name in names}
        self._sync_egress(loaded, interfaces)
        missing = _sync_filters(loaded, filters.INGRESS, self.attached, wanted)
        self.absent = sorted(names - {interface.name for interface in wanted})
        return [interface.name for interface in missing]

    def _write_settings(self, loaded: programs.LoadedPrograms) -> None:
        kind4 = self.block.option_kind
        kind6 = self.block.option_kind_ipv6 or kind4
        settings = struct.pack(SETTINGS_LAYOUT, kind4, kind6, self.has_syn_proxy, self.block.mtu)
        loaded.maps["settings"][SETTINGS_KEY] = settings

    def _sync_egress(self, loaded: programs.LoadedPrograms, interfaces: list[filters.Interface]) -> None:
        """Give all interfaces an egress filter if the SYN proxy is used, and otherwise none.

        The SYN and the ACK that the proxy sends to a server pass no ingress filter.
        """
        if self._egress_interfaces is None:
            # With the SYN proxy, an earlier process's filters stay until `_sync_filters` replaces them.
            filters.detach([] if self.has_syn_proxy else interfaces, filters.EGRESS)
            self._egress_interfaces = set()
        wanted = set(interfaces) if self.has_syn_proxy else set()
        _sync_filters(loaded, filters.EGRESS, self._egress_interfaces, wanted)

    def _load(self) -> programs.LoadedPrograms:
        """Load the programs once. Those for the egress are loaded only when the SYN proxy needs them."""
        egress = PROGRAMS[filters.EGRESS]
        if self._loaded is None:
            self._loaded = programs.load("toa_insert", without=egress)
        if self.has_syn_proxy and egress.ethernet not in self._loaded.programs:
            more = programs.load("toa_insert", self._loaded.maps, without=PROGRAMS[filters.INGRESS])
            self._loaded = programs.LoadedPrograms({**self._loaded.programs, **more.programs}, more.maps)
        return self._loaded

    def _set_services(self, loaded: programs.LoadedPrograms, configured: set[Endpoint]) -> None:
        services = loaded.maps["services"]
        for endpoint in configured - self.services:
            services[_service_key(endpoint)] = SERVICE_VALUE
            self.services.add(endpoint)
        for endpoint in self.services - configured:
            del services[_service_key(endpoint)]
            self.services.discard(endpoint)

    def remove(self) -> None:
        """Remove the filters, also those of an earlier process, and unload the program."""
        interfaces = filters.interfaces()
        for direction in PROGRAMS:
            filters.detach(interfaces, direction)
        if self._loaded is not None:
            self._loaded.close()
            self._loaded = None

    def counters(self) -> dict[str, tuple[int, ...]]:
        if self._loaded is None:
            return {}
        return read_counters(self._loaded.maps["counters"], INSERT_COUNTERS)


def _sync_filters(
    loaded: programs.LoadedPrograms,
    direction: int,
    attached: set[filters.Interface],
    wanted: set[filters.Interface],
) -> list[filters.Interface]:
    """Attach and detach filters so that exactly the `wanted` interfaces have one.

    Updates the set `attached` in place, and returns the interfaces that lacked the filter.
    """
    filters.detach(attached - wanted, direction)
    # Another program may have deleted a filter, so keep in `attached` only what the kernel confirms.
    present = filters.find_attached(attached & wanted, direction)
    attached &= {interface for interface in wanted if interface.ifindex in present}
    missing = sorted(wanted - attached)
    for interface in missing:
        for_ethernet, for_tunnel = PROGRAMS[direction]
        program = loaded.programs[for_tunnel if interface.is_tunnel else for_ethernet]
        filters.attach(interface, program, FILTER_NAME, direction)
        attached.add(interface)
    return missing


def _service_key(endpoint: Endpoint) -> bytes:
    """Encode a `struct service`: 16 bytes of address, the port, and 2 bytes of padding."""
    return packed_ipv6(endpoint.address) + struct.pack("!HH", endpoint.port, 0)
