"""The store of what operators have ordered: it ends each order in time, and saves the others."""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Final, Generic, TypeVar

from keepalive_py.health.actors import Order, end_of
from keepalive_py.system import clocks
from keepalive_py.system.saver import Saver

__all__ = ["OrderStore"]

# Seconds between two looks at the clock while an order has a deadline. A deadline is a wall-clock time, and
# that clock can jump, so a single long timer could fire at the wrong moment.
CLOCK_INTERVAL: Final = 0.25
TIMER_SLACK: Final = 0.01  # seconds that a timer may be early

T = TypeVar("T", bound=Order)


class OrderStore(ABC, Generic[T]):
    """An order applies first, and is saved afterwards: a full disk only sets `saver.has_failed`.

    Orders for addresses and for real servers have a file each, because a node that runs only VRRP has just
    the first kind.
    """

    def __init__(self, name: str) -> None:
        self.saver = Saver(name, self._prepare_write)
        self._next_end = math.inf
        self._timer: asyncio.TimerHandle | None = None

    @abstractmethod
    def _orders(self) -> Iterable[T]: ...

    @abstractmethod
    def _end_expired(self, now: float) -> None: ...

    @abstractmethod
    def _prepare_write(self) -> Callable[[], bool]: ...

    def _changed(self, added: Iterable[T]) -> None:
        self.saver.save_soon()
        self._watch(added)

    def _watch(self, orders: Iterable[T]) -> None:
        end = min(map(end_of, orders), default=math.inf)
        if end < self._next_end:
            self._next_end = end
            self._set_timer()

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        seconds = min(max(self._next_end - clocks.now(), 0.0) + TIMER_SLACK, CLOCK_INTERVAL)
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        if clocks.now() < self._next_end:
            self._set_timer()
            return
        self._next_end = math.inf
        self._end_expired(clocks.now())
        self._watch(self._orders())

    async def _close(self) -> None:
        await self.saver.close()
        if self._timer is not None:
            self._timer.cancel()
