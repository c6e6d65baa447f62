"""Notice when the drain of a virtual address is complete."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.layer import counters_of
from keepalive_py.net import Address
from keepalive_py.plan.table import ServiceKey

COUNTER_INTERVAL: Final = 2.0  # seconds between updates of IPVS' counters (net/netfilter/ipvs/ip_vs_est.c)


class _Count(NamedTuple):
    """The connections that an address has had so far, and when that number last changed."""

    connections: int
    changed_at: float


class ConnectionMonitor:
    """Notices when draining addresses receive no new connections."""

    def __init__(self, dataplane: Dataplane, clock: Callable[[], float]) -> None:
        self._dataplane = dataplane
        self._clock = clock
        self._last_change: dict[Address, _Count] = {}

    async def update(self, services: Mapping[Address, Collection[ServiceKey]]) -> None:
        """Read the counters of the services of each draining address. Raise KeepaliveError, OSError."""
        self._last_change = {
            address: change for address, change in self._last_change.items() if address in services
        }
        if not services:
            return
        counters = await counters_of(self._dataplane, [key for keys in services.values() for key in keys])
        for address, keys in services.items():
            total = sum(counters[key].service.connections for key in keys if key in counters)
            if address not in self._last_change or total != self._last_change[address].connections:
                self._last_change[address] = _Count(total, self._clock())

    def is_quiet(self, address: Address, seconds: float) -> bool:
        """Return whether the address has had no new connection for `seconds`.

        The counters can be COUNTER_INTERVAL old, so that time is added.
        """
        change = self._last_change.get(address)
        return change is not None and self._clock() >= change.changed_at + seconds + COUNTER_INTERVAL
