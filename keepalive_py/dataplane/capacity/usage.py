"""The use of connection tracking and of local ports, and its trend. Pure."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from keepalive_py.sessions.port_usage import AddressUsage

CONNTRACK: Final = "conntrack"
PORTS: Final = "local_ports"
TREND_TIME: Final = 5.0  # s


class _ResourceRow(NamedTuple):
    name: str
    where: str
    used: int
    limit: int


@dataclass(frozen=True, slots=True)
class Usage:
    """One reading of the conntrack table and of the local addresses."""

    entries: int = 0
    limit: int = 0  # 0 if conntrack is not used, or has no limit
    failures: dict[str, int] = field(default_factory=dict)  # the kernel's counters since boot
    addresses: tuple[AddressUsage, ...] = ()  # the fullest first

    def ratio(self, resource: str) -> float:
        if resource == PORTS:
            return self.addresses[0].ports_used_ratio if self.addresses else 0.0
        return self.entries / self.limit if self.limit else 0.0

    def resources(self) -> list[dict[str, Any]]:
        """Return conntrack and the fullest local address for the status, the tighter one first."""
        rows = [_ResourceRow(CONNTRACK, "", self.entries, self.limit)] if self.limit else []
        if self.addresses:
            # A local address has its ports once for each real server, so the `busiest` server counts.
            fullest = self.addresses[0]
            where = f"{fullest.address} to {fullest.busiest}"
            rows.append(_ResourceRow(PORTS, where, fullest.busiest_sessions, fullest.ports))
        return [
            {
                "resource": name,
                "where": where,
                "used": used,
                "limit": limit,
                "used_ratio": round(used / limit, 4),
            }
            for name, where, used, limit in sorted(rows, key=lambda row: -row.used / row.limit)
        ]


class _Reading(NamedTuple):
    at: float
    usage: Usage


class Trend:
    """The readings of the last TREND_TIME seconds, and the one before them."""

    def __init__(self) -> None:
        self._readings = deque[_Reading]()

    @property
    def latest(self) -> Usage:
        return self._readings[-1].usage if self._readings else Usage()

    @property
    def previous(self) -> Usage:
        """The reading before the latest one, or the only one."""
        return self._readings[-2].usage if len(self._readings) > 1 else self.latest

    def add(self, now: float, usage: Usage) -> None:
        self._readings.append(_Reading(now, usage))
        while len(self._readings) > 2 and now - self._readings[1].at >= TREND_TIME:
            self._readings.popleft()

    def ratio_after(self, resource: str, seconds: float) -> float:
        """Return how full a resource will be after `seconds`, if it keeps filling at its recent rate.

        If the use is falling, the present ratio is returned.
        """
        then, before = self._readings[0]
        now, latest = self._readings[-1]
        # Compare entries and not ratios, because the limit may have been raised between the two readings.
        if resource == CONNTRACK and latest.limit:
            growth = (latest.entries - before.entries) / latest.limit
        else:
            growth = latest.ratio(resource) - before.ratio(resource)
        if now <= then:
            return latest.ratio(resource)
        return latest.ratio(resource) + max(0.0, growth) * seconds / (now - then)

    def increase(self, failure: str) -> int:
        """Return by how much a counter of failures has risen since the reading before."""
        count = self.latest.failures.get(failure, 0)
        return max(0, count - self.previous.failures.get(failure, count))
