"""The use of connection tracking and of local ports, and its trend. Pure."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Any, Final

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.dataplane.fullnat.local_ports import REST_TIME
from keepalive_py.net import Protocol
from keepalive_py.sessions.model import Session, show_end
from keepalive_py.sessions.port_usage import AVAILABLE_PORTS, CLOSED_TIME, AddressUsage

CONNTRACK, PORTS = "conntrack", "local_ports"
TREND_TIME: Final = 5.0  # s


def with_resting_ports(sample: Iterable[Session], scale: float) -> AddressUsage | None:
    """Return the ports that an address needs for the busiest TCP server, if each is to rest after its
    connection. A session of the sample stands for `scale` sessions.

    Closed entries last only CLOSED_TIME, so they tell the rate. Addresses are chosen at random, so their
    mean is more exact than the sample of one."""
    by_server = defaultdict[tuple[bytes, int], list[Session]](list)
    for each in sample:
        if each.protocol == Protocol.TCP:
            by_server[each.server, each.server_port].append(each)
    usages = []
    for server, sessions in by_server.items():
        closed = [each.timeout for each in sessions if each.state == "TIME_WAIT"]
        resting = sum(left <= CLOSED_TIME for left in closed) * REST_TIME / CLOSED_TIME
        local = {each.local for each in sessions}
        needed = round((len(sessions) + max(0, resting - len(closed))) * scale / len(local))
        needed = min(needed, AVAILABLE_PORTS)
        usages.append(AddressUsage(ip_address(min(local)), 0, needed, f"TCP {show_end(*server)}", needed))
    return max(usages, key=lambda each: each.busiest_sessions, default=None)


@dataclass(frozen=True, slots=True)
class Usage:
    """conntrack has `entries` of at most `limit` (0: it is not used, or has no limit). Its `failures` are
    counted since boot. `addresses` has the fullest first, and is an estimate in a large table. `resting`
    is what `with_resting_ports` returns; it delays clients, but never drops them."""

    entries: int = 0
    limit: int = 0
    failures: dict[str, int] = field(default_factory=dict)
    addresses: tuple[AddressUsage, ...] = ()
    resting: AddressUsage | None = None

    def ratio(self, resource: str) -> float:
        if resource == PORTS:
            return self.addresses[0].ports_used_ratio if self.addresses else 0.0
        return self.entries / self.limit if self.limit else 0.0

    def resources(self) -> list[dict[str, Any]]:
        """Return conntrack and the fullest local address for the status, the tighter one first."""
        rows = [(CONNTRACK, "", self.entries, self.limit)] if self.limit else []
        candidates = filter(None, (*self.addresses[:1], self.resting))
        if each := max(candidates, key=lambda each: each.ports_used_ratio, default=None):
            rows.append((PORTS, f"{each.address} to {each.busiest}", each.busiest_sessions, each.ports))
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
