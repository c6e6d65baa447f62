"""The use of connection tracking and of local ports, and its trend. Pure."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.sessions.port_usage import AddressUsage

CONNTRACK, PORTS = "conntrack", "local_ports"
TREND_TIME: Final = 5.0  # s


@dataclass(frozen=True, slots=True)
class Usage:
    """conntrack has `entries` of at most `limit` (0: it is not used, or has no limit). Its `failures` are
    counted since boot. `addresses` has the fullest first, and is an estimate in a large table."""

    entries: int = 0
    limit: int = 0
    failures: dict[str, int] = field(default_factory=dict)
    addresses: tuple[AddressUsage, ...] = ()

    def ratio(self, resource: str) -> float:
        if resource == PORTS:
            return self.addresses[0].ports_used_ratio if self.addresses else 0.0
        return self.entries / self.limit if self.limit else 0.0

    def resources(self) -> list[dict[str, Any]]:
        """Return conntrack and the fullest local address for the status, the tighter one first."""
        rows = [(CONNTRACK, "", self.entries, self.limit)] if self.limit else []
        rows += [
            (PORTS, f"{each.address} to {each.busiest}", each.busiest_sessions, each.ports)
            for each in self.addresses[:1]
        ]
        return [
            {
                "resource": name,
                "where": where,
                "used": used,
                "limit": limit,
                "used_ratio": round(used / limit, 4),
            }
            for name, where, used, limit in sorted(rows, key=lambda row: -row[2] / row[3])
        ]


class Trend:
    """The readings of the last TREND_TIME seconds, and the one before them."""

    def __init__(self) -> None:
        self._readings = deque[tuple[float, Usage]]()

    @property
    def latest(self) -> Usage:
        return self._readings[-1][1] if self._readings else Usage()

    def add(self, now: float, usage: Usage) -> None:
        self._readings.append((now, usage))
        while len(self._readings) > 2 and now - self._readings[1][0] >= TREND_TIME:
            self._readings.popleft()

    def ratio_after(self, resource: str, seconds: float) -> float:
        """Return how full a resource will be if it goes on filling as it has. A fall is not continued."""
        (then, before), (now, latest) = self._readings[0], self._readings[-1]
        if resource == CONNTRACK and latest.limit:  # the limit may have changed
            growth = (latest.entries - before.entries) / latest.limit
        else:
            growth = latest.ratio(resource) - before.ratio(resource)
        return latest.ratio(resource) + (max(0.0, growth) * seconds / (now - then) if now > then else 0.0)

    def increase(self, failure: str) -> int:
        """Return by how much a counter of failures has risen since the reading before."""
        before = self._readings[-2 if len(self._readings) > 1 else -1][1]
        count = self.latest.failures.get(failure, 0)
        return max(0, count - before.failures.get(failure, count))
