"""`vip_bind_dev`: keep a virtual address on an interface while one of its virtual servers has its quorum.

A routing daemon announces the address from there. The address is also removed while it is drained, or while
this node cannot forward it.

As in the forks of keepalived that have the keyword, an address that another program added is removed too:
after a takeover, that program was the replaced keepalived.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import ClassVar, Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.events import Event, Failback, Failover, QuorumGained, QuorumLost
from keepalive_py.health.service_state import ServiceState
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement
from keepalive_py.kernel.codecs.rtnetlink import Mark
from keepalive_py.kernel.links import Listener, Rtnetlink
from keepalive_py.net import KERNEL_DATAPLANES, Address
from keepalive_py.node.addresses import AddressState, Export, ExportState, HeldAddress
from keepalive_py.node.component import Node
from keepalive_py.problem import Problem, Severity
from keepalive_py.system import clocks, disk, log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.tasks import cancel_and_wait, start_loop

__all__ = ["BoundAddresses"]

FILE: Final = "bound_addresses.json"
# The mark that our addresses carry in the kernel, by which they are recognised as ours.
MARK: Final = Mark(0x4E, deprecated=True)
MIN_INTERVAL: Final = 0.2  # s from one reading of the addresses to the next
# Tells `Node` that we do not know whether the routing daemon still announces a removed address.
UNASKED: Final = Export(ExportState.NOT_VERIFIED, "`vip_bind_dev` does not ask the routing daemon")


class Binding(NamedTuple):
    """An address on an interface."""

    address: Address
    interface: str


class BoundAddresses(Component):
    """The daemon's component for `vip_bind_dev`; an AddressHolder.

    `services` returns the daemon's current services, `dataplane` is the name of the dataplane, and
    `directory` is the state directory, or "".

    The daemon calls `configure`, `on_events` and `release`. `Node` uses `is_active`, `addresses` and `wake`.
    A `Condition` shows problems in the status; its `set` replaces them.
    """

    name: ClassVar[str] = "vip_bind_dev"

    def __init__(
        self, services: Callable[[], Sequence[ServiceState]], dataplane: str, directory: str, node: Node
    ) -> None:
        self._services = services
        self._node = node
        self._bound_addresses: set[Address] = set()  # those on an interface after the last `_reconcile`
        self._dataplane = dataplane
        # The saved record of the addresses that we have added (`places`), and whether it has been read.
        self._ownership = Ownership(directory, FILE)
        self._is_ownership_loaded = False
        # The services with `vip_bind_dev`. `_placement` and `_task` exist once there is something to place or
        # to remove.
        self._services_to_bind: list[ServiceState] = []
        self._placement: AddressPlacement[str] | None = None
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._condition = Condition()
        # The bindings that VRRP has, and the problems about those that `vip_bind_dev` names too.
        self._vrrp_bindings: set[Binding] = set()
        self._conflicts = Condition()

    async def configure(self, config: Config) -> None:
        self._services_to_bind = [service for service in self._services() if service.vs.vip_device]
        if self._dataplane not in KERNEL_DATAPLANES:
            what = "`vip_bind_dev` has no effect"
            evidence = f"the dataplane is {self._dataplane}"
            remedy = "add the address with quorum_up, and delete it with quorum_down"
            self._condition.set(
                [Problem("not_implemented", what, evidence=evidence, remedy=remedy)]
                if self._services_to_bind
                else []
            )
            return
        self._leave_to_vrrp(config)
        if self._placement is None:
            await self._load_ownership()
            if not self._services_to_bind and not self._ownership.places:
                return
            self._placement = AddressPlacement(Rtnetlink(), self._ownership, interfaces={}, mark=MARK)
            self._task = start_loop(self._reconcile_loop, self.name)
        await self._reconcile(self._desired_bindings())

    async def _load_ownership(self) -> None:
        """Read the saved record once. If the disk stalls, go on: MARK still identifies our addresses."""
        if not self._is_ownership_loaded:
            with contextlib.suppress(disk.DiskStalled):
                await asyncio.to_thread(self._ownership.load)
                self._is_ownership_loaded = True

    def _leave_to_vrrp(self, config: Config) -> None:
        """Note the bindings that VRRP has, which `vip_bind_dev` then leaves alone.

        Two owners would keep adding and removing the same address.
        """
        self._vrrp_bindings = set()
        for instance in config.vrrp_instances.values():
            for line in instance.all_addresses:
                self._vrrp_bindings.add(Binding(line.address, line.interface or instance.interface))
        what = "`vip_bind_dev` is ignored, because a vrrp_instance has the address on that interface"
        remedy = "remove one of the two; with `track_service`, VRRP follows the quorum"
        problems = []
        for service in self._services_to_bind:
            for address, device in _bindings(service):
                if (address, device) in self._vrrp_bindings:
                    problems.append(Problem("vip_not_bound", what, str(address), remedy=remedy))
        self._conflicts.set(problems)

    def _bindings_without_vrrp(self, services: Iterable[ServiceState]) -> Iterator[Binding]:
        """Yield the bindings of these services, without those that VRRP has."""
        for service in services:
            for binding in _bindings(service):
                if binding not in self._vrrp_bindings:
                    yield binding

    def on_events(self, events: Sequence[Event]) -> None:
        if self._services_to_bind and any(
            isinstance(event, QuorumGained | QuorumLost | Failover | Failback) for event in events
        ):
            self._changed.set()

    @property
    def is_active(self) -> bool:
        return bool(self._services_to_bind) and self._placement is not None

    def addresses(self) -> Iterator[HeldAddress]:
        if not self.is_active:
            return
        now = clocks.now()
        for address in dict.fromkeys(
            address for address, _ in self._bindings_without_vrrp(self._services_to_bind)
        ):
            if address in self._bound_addresses:
                yield HeldAddress(address, AddressState.SERVING)
            else:
                # The name None stands for the whole node.
                is_drained = any(self._node.drains.of(name, now) for name in (None, address))
                state = AddressState.DRAINED if is_drained else AddressState.UNFIT
                yield HeldAddress(address, state, export=UNASKED)

    def wake(self) -> None:
        self._changed.set()

    async def release(self, *, keep_table: bool) -> None:
        """Stop, and remove the addresses. With `keep_table` the kernel goes on forwarding, so they stay."""
        if self._task is not None:
            await cancel_and_wait([self._task])
        if self._placement is not None:
            if not keep_table:
                await self._reconcile({})
            self._placement.kernel.close()
        self._placement = self._task = None

    async def _reconcile_loop(self) -> None:
        """Place the addresses after each change of a quorum, and of the addresses or links of the host."""
        listener = Listener()
        self._changed.set()  # for changes before the listener existed

        def on_notification() -> None:
            listener.drain()
            self._changed.set()

        loop = asyncio.get_running_loop()
        loop.add_reader(listener, on_notification)
        try:
            while True:
                await self._changed.wait()
                self._changed.clear()
                with log.attempt(self.name):
                    await self._reconcile(self._desired_bindings())
                await asyncio.sleep(MIN_INTERVAL)
        finally:
            loop.remove_reader(listener)
            listener.close()

    def _desired_bindings(self) -> dict[Address, str]:
        """Return the interface for each address that has a quorum, is not drained, and can be forwarded."""
        bindings = self._bindings_without_vrrp(service for service in self._services_to_bind if service.is_up)
        return {address: device for address, device in bindings if not self._node.reason_to_yield((address,))}

    async def _reconcile(self, wanted: Mapping[Address, str]) -> None:
        """Put each wanted address on its interface, and remove the other configured ones."""
        placement = self._placement
        assert placement is not None
        configured = frozenset(self._bindings_without_vrrp(self._services_to_bind))
        log_lines: dict[Address, str] = {}  # a line for the log for each moved address

        def apply_in_thread() -> tuple[list[str], set[Address]]:
            """Return the errors, and the addresses that are bound afterwards."""
            placement.adoptable = configured  # these are ours to remove, whichever program has added them
            names = {name for _, name in configured} | self._ownership.interfaces()
            # AddressPlacement maps positions to interfaces. Here the position "eth0" is the interface eth0.
            placement.interfaces = {name: name for name in names}
            before = placement.found()  # the interface of each of our addresses
            outcome = placement.place(wanted)
            after = placement.found()
            for address in outcome.moved:  # includes those that were added or removed
                if after.get(address) != before.get(address):
                    name = after.get(address)
                    change = f"added to {name}" if name else f"removed from {before.get(address)}"
                    log_lines[address] = f"VIP {address} {change}"
            return outcome.errors, set(after)

        try:
            refusals, self._bound_addresses = await placement.kernel.run(apply_in_thread)
        except (KeepaliveError, OSError) as error:
            refusals = [str(error)]
        for address, text in log_lines.items():
            log.info(text, address=str(address))
        if log_lines:
            self._node.on_change()
        self._report_refusals(refusals)

    def _report_refusals(self, refusals: Sequence[str]) -> None:
        what = "cannot change the addresses of `vip_bind_dev`"
        remedy = "correct the name, or create the interface"
        # Only the first refusal becomes a problem. While there is one, `retry` calls `wake` again after a
        # pause.
        self._condition.set(
            [Problem("vip_not_bound", what, "", text, remedy, Severity.CRITICAL) for text in refusals[:1]]
        )
        self._condition.retry(self.wake)


def _bindings(service: ServiceState) -> Iterator[Binding]:
    device = service.vs.vip_device or ""
    return (Binding(address, device) for address in service.virtual_addresses())
