"""The one owner of the question whether this node takes traffic."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, cast

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.net import Address
from keepalive_py.node.addresses import AddressHolder, AddressState, HeldAddress
from keepalive_py.node.drains import Drains
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory

if TYPE_CHECKING:
    from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer

__all__ = ["Node"]


class Node(Component):
    """The `holders` follow `drains` and `obstacles`, and call `on_change` when an address changes its state.

    `obstacles` are the addresses of which no service can be forwarded, each with the reason."""

    name = "node"

    def __init__(self, state: StateDirectory) -> None:
        self.drains = Drains(state, self._wake_holders)
        self.obstacles: Mapping[Address, str] = {}
        self.holders: list[AddressHolder] = []
        self.on_change: Callable[[], None] = lambda: None

    async def prepare(self, config: Config) -> None:
        blocks = cast("tuple[BgpAnnouncer, ...]", config.extensions.get("bgp_announcer", ()))
        await self.drains.load(blocks[0].state_directory if blocks else "")

    async def close(self, *, keep_table: bool) -> None:
        await self.drains.close()

    def problems(self) -> Iterator[Problem]:
        if self.drains.has_failed:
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
        return [held for holder in self.holders for held in holder.addresses()]

    def states(self) -> dict[Address, AddressState]:
        """Return the state of each address: of several, the one with most traffic."""
        order, states = list(AddressState), dict[Address, AddressState]()
        for held in self.addresses():
            states[held.address] = min(held.state, states.get(held.address, held.state), key=order.index)
        return states

    def set_obstacles(self, obstacles: Mapping[Address, str]) -> None:
        if obstacles != self.obstacles:
            self.obstacles = obstacles
            self._wake_holders()

    def reason_to_yield(self, addresses: Collection[Address]) -> str:
        """Return why addresses that move together should be on another node, or ""."""
        now = time.time()
        for name in (None, *addresses):
            if (drain := self.drains.of(name, now)) is not None:
                return str(drain)
        for address in addresses:
            if address in self.obstacles:
                return f"cannot forward {address}: {self.obstacles[address]}"
        return ""

    def _wake_holders(self) -> None:
        for holder in self.holders:
            with log.guard("the virtual addresses"):
                holder.wake()
