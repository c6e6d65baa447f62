"""The component that knows whether this node should take traffic, for all features that attract it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, cast

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.net import Address
from keepalive_py.node.addresses import AddressHolder, AddressState, Fitness, HeldAddress
from keepalive_py.node.drains import Drains
from keepalive_py.problem import Problem
from keepalive_py.system import clocks, log
from keepalive_py.system.state_directory import StateDirectory

if TYPE_CHECKING:
    from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer

__all__ = ["Node"]


class Node(Component):
    """The drains of this node, and the addresses that it cannot forward (`fitness`).

    The `holders` are the features that attract clients to this node: the announcer, VRRP and `vip_bind_dev`.
    They are woken when the drains or the fitness change. They call the callback `on_change` when an address
    changes state.
    """

    name = "node"

    def __init__(self, state: StateDirectory) -> None:
        self.drains = Drains(state, self._wake_holders)
        self.fitness = Fitness()
        self.holders: list[AddressHolder] = []
        self.on_change: Callable[[], None] = lambda: None
        self._leaving: list[set[Address]] = []  # the addresses of each `leaving` block

    async def prepare(self, config: Config) -> None:
        # Drains are also read from the announcer's own state directory, and saved there if the daemon has
        # none.
        blocks = cast("tuple[BgpAnnouncer, ...]", config.extensions.get("bgp_announcer", ()))
        await self.drains.load(blocks[0].state_directory if blocks else "")

    async def close(self, *, keep_table: bool) -> None:
        await self.drains.close()

    def problems(self) -> Iterator[Problem]:
        if self.drains.saver.has_failed:
            yield Problem(
                "drains_not_saved",
                "a restart would undo the last change of the drains",
                self.drains.directory.path,
                "the file cannot be written, see the log",
                "make room, and let only the daemon's user write to the directory",
            )

    @property
    def has_holders(self) -> bool:
        return any(holder.is_active for holder in self.holders)

    def addresses(self) -> list[HeldAddress]:
        """Return the virtual addresses, once for each holder."""
        return [vip for holder in self.holders for vip in holder.addresses()]

    def staying_addresses(self) -> list[HeldAddress]:
        """Return those on which other nodes can count: they are neither drained nor about to be."""
        now = clocks.now()
        leaving = {address for addresses in self._leaving for address in addresses}
        return [
            vip
            for vip in self.addresses()
            if vip.address not in leaving and self.drains.of(vip.address, now) is None
        ]

    @contextlib.contextmanager
    def leaving(self, vips: Iterable[HeldAddress]) -> Iterator[None]:
        """Mark these addresses as about to be drained. The node still serves them."""
        addresses = {vip.address for vip in vips}
        self._leaving.append(addresses)
        self.on_change()
        try:
            yield
        finally:
            self._leaving.remove(addresses)
            self.on_change()

    def drained_until(self) -> float | None:
        """Return the `expires_at` of the drain of the whole node, if no client can arrive any more."""
        drain = self.drains.of(None, clocks.now())
        vips = self.addresses() if drain else []
        return drain.expires_at if drain and vips and all(vip.is_given_up for vip in vips) else None

    def states(self) -> dict[Address, AddressState]:
        """Return the state of each address. If holders differ, the state with most traffic counts."""
        order = list(AddressState)  # from most traffic to least
        states: dict[Address, AddressState] = {}
        for vip in self.addresses():
            states[vip.address] = min(vip.state, states.get(vip.address, vip.state), key=order.index)
        return states

    @property
    def blockers(self) -> Mapping[Address, str]:
        return self.fitness.blockers

    def set_fitness(self, fitness: Fitness) -> None:
        if fitness != self.fitness:
            self.fitness = fitness
            self._wake_holders()

    def reason_to_yield(self, addresses: Collection[Address]) -> str:
        """Return why this node should give up these addresses, which move together, or "".

        The reason is a drain, or that the node cannot forward one of them.
        """
        return self.drain_of(addresses) or self.blocker_of(addresses)

    def drain_of(self, addresses: Collection[Address]) -> str:
        """Describe the drain of the whole node or of one of these addresses; "" if there is none."""
        now = clocks.now()
        drains = (self.drains.of(name, now) for name in (None, *addresses))  # None: the whole node
        return next((str(drain) for drain in drains if drain is not None), "")

    def blocker_of(self, addresses: Collection[Address]) -> str:
        blocked = (address for address in addresses if address in self.blockers)
        return next((f"cannot forward {address}: {self.blockers[address]}" for address in blocked), "")

    def _wake_holders(self) -> None:
        for holder in self.holders:
            with log.attempt("the virtual addresses", holder):
                holder.wake()
