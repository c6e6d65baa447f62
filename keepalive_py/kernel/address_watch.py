"""Follows the addresses of this host.

With `ha_suspend`, the health checks of a service run only while this host has its virtual address.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from keepalive_py.kernel.links import Listener, Rtnetlink
from keepalive_py.net import Address
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition

SETTLE_TIME: Final = 0.1  # s in which further changes are collected before the addresses are read
FAILURE: Final = Problem(
    "addresses_unknown", "cannot read the addresses of this host", "ha_suspend", remedy="fix the cause"
)

OnChange = Callable[[frozenset[Address]], None]


class AddressWatch:
    """Calls `on_change` with all addresses of this host when they have changed."""

    def __init__(self, on_change: OnChange, kernel: Rtnetlink) -> None:
        self.on_change = on_change
        self.known: frozenset[Address] = frozenset()
        self._kernel = kernel
        self._listener: Listener | None = None
        self._condition = Condition()

    async def start(self) -> None:
        """Read the addresses and follow their changes. Raises KeepaliveError, OSError."""
        loop = asyncio.get_running_loop()
        self._listener = self._kernel.listener()
        loop.add_reader(self._listener, self._on_notification, self._listener)
        self.known = await self._read()
        # The first call of `_follow` reads again, because the addresses may have changed during this reading.
        self._condition.start(self._follow, FAILURE)

    async def _read(self) -> frozenset[Address]:
        return frozenset(entry.address for entry in await self._kernel.run(self._kernel.addresses))

    def _on_notification(self, listener: Listener) -> None:
        listener.drain()
        self._condition.wake()

    async def _follow(self) -> None:
        """Read all addresses again. `_condition` calls this after each notification.

        The content of the notifications is not used, so a lost one does no harm.
        """
        await asyncio.sleep(SETTLE_TIME)
        present = await self._read()
        if present != self.known:
            self.known = present
            self.on_change(present)

    def close(self) -> None:
        self._condition.cancel()
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
        self._kernel.close()
