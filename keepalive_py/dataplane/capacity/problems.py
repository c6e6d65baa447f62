"""The problem of a resource that runs short. Pure."""

from __future__ import annotations

import math
from typing import Final

from keepalive_py.dataplane.capacity.usage import CONNTRACK, PORTS, Trend
from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.port_usage import CONNTRACK_WARNING_RATIO, PORTS_WARNING_RATIO, AddressUsage

WARNING_RATIO: Final = {CONNTRACK: CONNTRACK_WARNING_RATIO, PORTS: PORTS_WARNING_RATIO}
TREND_RATIO: Final = 0.5  # from which the trend warns
WARNING_TIME: Final = 60.0  # s before the resource is used up
BLAME_RATIO: Final = 0.7  # below it, a dropped connection has another cause, such as a race of two datagrams
FULL_RATIO: Final = 0.99
HOLD_TIME: Final = 5.0  # s for which a problem outlasts its last sign
MORE_ADDRESSES: Final = "add addresses to its local_address_group"


def count_dropped(trend: Trend, resource: str) -> int:
    """Return the connections that have failed for lack of a resource since the reading before. One without a
    port counts as `insert_failed` and as `drop`."""
    if trend.latest.ratio(resource) < BLAME_RATIO:
        return 0
    if resource == PORTS:
        return trend.increase("insert_failed")
    return max(0, trend.increase("drop") - trend.increase("insert_failed")) + trend.increase("early_drop")


def _early_return(resting: AddressUsage | None) -> Problem | None:
    if resting is None or resting.ports_used_ratio < PORTS_WARNING_RATIO:
        return None
    what = "its ports may return while a server remembers them, which delays clients by a second"
    evidence = (
        f"at this rate {resting.ports_used_ratio:.0%} of its ports to {resting.busiest} "
        "are in use, or were in the last minute"
    )
    return Problem("local_address_full", what, f"local address {resting.address}", evidence, MORE_ADDRESSES)


class Shortage:
    """Follows one resource."""

    def __init__(self, resource: str) -> None:
        self.resource = resource
        self.dropped = self.evicted = 0  # since the start
        self._dropped_at = self._evicted_at = self._short_at = -math.inf

    def note_evicted(self, now: float, count: int) -> None:
        self.evicted += count
        self._evicted_at = now if count else self._evicted_at

    def update(self, now: float, trend: Trend) -> None:
        ratio, dropped = trend.latest.ratio(self.resource), count_dropped(trend, self.resource)
        self.dropped += dropped
        if dropped or (ratio >= FULL_RATIO and not trend.latest.failures):  # a kernel may lack the counters
            self._dropped_at = now
        is_filling = ratio >= TREND_RATIO and trend.ratio_after(self.resource, WARNING_TIME) >= 1
        if is_filling or ratio >= WARNING_RATIO[self.resource]:
            self._short_at = now

    def problem(self, now: float, trend: Trend, obstacle: str) -> Problem | None:
        """`obstacle` is the remedy for what keeps conntrack from growing."""
        usage, evicts = trend.latest, now - self._evicted_at < WARNING_TIME
        is_critical = now - self._dropped_at < HOLD_TIME
        if not is_critical and not evicts and now - self._short_at >= HOLD_TIME:
            return _early_return(usage.resting) if self.resource == PORTS else None
        if self.resource == CONNTRACK:
            kind, where, remedy = "conntrack_full", "", obstacle
            what = "the conntrack table is full" if is_critical else "the conntrack table is nearly full"
            evidence = f"{usage.entries} of at most {usage.limit} entries"
        elif usage.addresses:
            fullest = usage.addresses[0]
            kind, where = "local_address_full", f"local address {fullest.address}"
            what = "its ports are used up" if is_critical else "nearly used up"
            evidence = f"it uses {fullest.ports_used_ratio:.0%} of its ports to {fullest.busiest}"
            remedy = MORE_ADDRESSES
        else:
            return None
        if is_critical:
            return Problem(
                kind, f"{what}: new connections are dropped", where, evidence, remedy, Severity.CRITICAL
            )
        if evicts:
            evidence += f"; {self.evicted} idle sessions were ended to make room"
        elif trend.ratio_after(self.resource, WARNING_TIME) >= 1:
            evidence += "; at this rate there is no room in a minute"
        return Problem(kind, what, where, evidence, remedy)
