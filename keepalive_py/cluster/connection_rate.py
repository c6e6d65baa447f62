"""Measure this node's new connections per second, for the state that it publishes in etcd."""

from __future__ import annotations

import asyncio
import math
from typing import Final

from keepalive_py.cluster.decisions.pacing import is_rate_worth_a_write
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.errors import KeepaliveError

__all__ = ["ConnectionRate"]

MIN_INTERVAL: Final = 2.5  # seconds between two readings of the counters
PAUSE_FACTOR: Final = 100  # a pause is at least so many times as long as the reading before it
MAX_INTERVAL: Final = 30.0
# Seconds for one reading. The task that waits for it also has to renew the node's lease in time.
TIMEOUT: Final = 1.0


class ConnectionRate:
    """The connection rate that this node publishes.

    etcd stores every version of a key, so the published rate follows the measured one only when
    `is_rate_worth_a_write` says so.
    """

    def __init__(self, dataplane: Dataplane) -> None:
        self._dataplane = dataplane
        self._published: int | None = None
        self._published_at = -math.inf
        self._next_reading = -math.inf

    async def read(self) -> int | None:
        """Return the rate to publish, after a new measurement if one is due. None if that has failed."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        if began >= self._next_reading:
            rate = await self._measure()
            pause = max(MIN_INTERVAL, PAUSE_FACTOR * (loop.time() - began))
            self._next_reading = loop.time() + min(pause, MAX_INTERVAL)
            if is_rate_worth_a_write(self._published, rate, began - self._published_at):
                self._published = rate
                self._published_at = began
        return self._published

    async def _measure(self) -> int | None:
        try:
            async with asyncio.timeout(TIMEOUT):
                counters = await self._dataplane.counters(servers=False)
        except (KeepaliveError, OSError):
            return None
        return sum(service.service.connection_rate for service in counters.values())
