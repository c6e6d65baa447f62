"""Decides whose entries are evicted when the conntrack table or a range of ports is nearly full. Pure.

`component` passes in a `Scan` of conntrack, which is exact or estimated from a sample. The scan has `Counts`
for each *resource*: the whole table, and each range of ports that a local address of FULLNAT has for one real
server. `Counts` has the resource's `limit`, its used `ratio`, and the entries of each service by idle time.
`choose_evictions` selects the entries to delete, `tighten` shortens timeouts, and `relax` lengthens them.

There are two remedies. The first gives the heaviest users shorter timeouts for their *transient* entries (UDP
flows, and closed or half-open TCP connections), and deletes those that have been idle for longer. The second
ends established TCP connections that have long been idle.

The rules follow from these considerations:

- Without the remedies, the kernel makes room by deleting *replaceable* entries, which never became a
  connection. When it finds no such entry, or no free port, it drops new connections of all services, and
  leaves the established ones alone.
- A remedy is used only if it frees a tenth of the resource. Neither remedy is used against a flood that
  belongs to no service: the flood would take the freed room at once, and the kernel copes with it by itself.
- Only services that use much of the resource that is short are affected.
- The evidence can be wrong, although idle times are lower bounds. A wrongly deleted transient entry only
  delays a client or moves a UDP flow, so high usage is reason enough for the first remedy. An ended
  connection is lost for good, so the second remedy requires that the kernel really drops new connections.

For example, a table for 100,000 entries has 95,000, and 80,000 of them are UDP flows of one service. 4,000 of
these flows have been idle for over 60 s, and 25,000 for over 30 s. That service gets a timeout of 30 s, the
longest of SHORT_TIMEOUTS (60, 30, 15, 5) that frees a tenth of the table.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from keepalive_py.dataplane.capacity.counts import Counts, Scan
from keepalive_py.dataplane.capacity.entries import Entry, Kind, PortRange, Service
from keepalive_py.dataplane.session_rules.timeouts import SHORT_TIMEOUTS

PRESSURE_RATIO: Final = 0.9  # of the table; below it nothing is shortened or deleted
# The same for a range of ports. The kernel tries only some hundred ports for a connection, and so begins to
# drop connections when the range is little more than this full.
PORTS_PRESSURE_RATIO: Final = 0.85
EXHAUSTED_RATIO: Final = 0.95  # of a range of ports, from which the kernel often finds no free one
RELAXED_RATIO: Final = 0.8  # timeouts get longer again if the use is expected to stay below this
MIN_FREED_RATIO: Final = 0.1  # of a resource; a remedy that frees less is not used
NEAR_PRESSURE_MARGIN: Final = 0.1  # a range of ports so far below PORTS_PRESSURE_RATIO is nearly filled
MIN_IDLE_SHARE: Final = 0.1  # of a service's entries; with fewer idle connections, none of them is ended
SMALL_GROWTH_RATIO: Final = 0.1  # of a resource; a longer timeout that adds fewer entries needs no room there
# While this share of the table is replaceable, no established connection is ended to make room in the table.
ENOUGH_REPLACEABLE_RATIO: Final = 0.1
# With so many replaceable entries, the kernel finds one for 99 % of new connections.
FLOOD_RATIO: Final = 0.25
HEAVY_SHARE: Final = 0.5  # of the largest user's entries, from which a service is a heavy user
# Ports are evaluated only from a sample that has at least one entry in so many. Such a sample has some 500
# entries of a range that is under pressure, so its error is about 4 %.
MAX_SCALE_FOR_PORTS: Final = 110
MIN_ESTABLISHED_IDLE_TIME: Final = 900  # s; IPVS ends a connection after this time by default
MIN_SHORTENED_TIME: Final = 10.0  # s for which a shorter timeout stays in force


class Eviction(NamedTuple):
    """The entries to delete: those of some services and of one kind that are idle for over `idle_time` s."""

    services: frozenset[Service]
    kind: Kind
    idle_time: int
    ports: PortRange | None = None  # only the entries in this range
    max_count: int | None = None

    def covers(self, entry: Entry) -> bool:
        return (
            entry.kind is self.kind
            and entry.idle_time > self.idle_time
            and entry.service in self.services
            and self.ports in (None, entry.ports)
        )


class Shortening(NamedTuple):
    """The shorter timeout that a service has."""

    seconds: int
    review_at: float  # the time before which it does not get longer
    for_ports: bool  # otherwise the conntrack table was short


def choose_evictions(
    scan: Scan, *, table_drops: bool, port_drops: bool, established_idle_time: int | None
) -> list[Eviction]:
    """Return the remedies for all resources under pressure.

    `table_drops` and `port_drops` tell whether the kernel drops new connections for lack of an entry or of a
    port. An established connection may end after `established_idle_time` seconds; None means never."""
    evictions = [
        _choose_eviction(
            scan.table, ports=None, is_dropping=table_drops, established_idle_time=established_idle_time
        )
    ]
    ranges = _reliable_ranges(scan)
    highest_ratio = max((counts.ratio for counts in ranges.values()), default=0.0)
    for ports, counts in ranges.items():
        # The kernel does not tell which range had no port, and counts some races as such drops, too. So drops
        # are attributed to a range only if an exact count shows it as the fullest and nearly exhausted.
        # Shorter timeouts do not depend on drops, so an estimate is enough for them.
        is_fullest = scan.is_exact and counts.ratio >= max(highest_ratio, EXHAUSTED_RATIO)
        evictions.append(_choose_eviction(counts, ports, port_drops and is_fullest, established_idle_time))
    chosen = [eviction for eviction in evictions if eviction is not None]
    return chosen + _evictions_in_advance(chosen, ranges)


def _evictions_in_advance(chosen: list[Eviction], ranges: Mapping[PortRange, Counts]) -> list[Eviction]:
    """Extend the remedies for ports to the other ranges that the same services have nearly filled.

    The ranges of a service fill together, and the others could run out while entries of the first are being
    deleted. Those services get the shorter timeout in all their ranges anyway."""
    for_ports = [
        eviction for eviction in chosen if eviction.ports is not None and eviction.kind is Kind.TRANSIENT
    ]
    covered_ranges = {eviction.ports for eviction in chosen}
    further = []
    for ports, counts in ranges.items():
        if ports in covered_ranges or counts.ratio < PORTS_PRESSURE_RATIO - NEAR_PRESSURE_MARGIN:
            continue
        heavy_users = _heavy_users(counts, is_dropping=False)
        # A remedy fits if it already shortens the timeouts of all heavy users of this range.
        fitting = [eviction for eviction in for_ports if heavy_users and heavy_users <= eviction.services]
        if fitting:
            further.append(fitting[0]._replace(services=heavy_users, ports=ports))
    return further


def can_free_ports(sample: Scan) -> bool:
    """Return whether a sample shows a range of ports under pressure that shorter timeouts would free."""
    return any(
        _choose_eviction(counts, ports, is_dropping=False, established_idle_time=None)
        for ports, counts in _reliable_ranges(sample).items()
    )


def _reliable_ranges(scan: Scan) -> Mapping[PortRange, Counts]:
    """Return the ranges, unless the sample is too thin. Each sampled entry stands for `scale` entries."""
    return scan.ports if scan.scale <= MAX_SCALE_FOR_PORTS else {}


def _choose_eviction(
    counts: Counts, ports: PortRange | None, is_dropping: bool, established_idle_time: int | None
) -> Eviction | None:
    """Return the remedy for the range `ports`, or for the whole table if that is None."""
    is_table = ports is None
    if counts.ratio < (PRESSURE_RATIO if is_table else PORTS_PRESSURE_RATIO):
        return None
    # The kernel replaces entries only when the table is full, and never to get a port: hence `is_table`.
    if is_table and _has_foreign_flood(counts):
        return None
    eviction = _shorten_timeouts(counts, is_dropping)
    kernel_can_make_room = is_table and _has_enough_replaceable(counts)
    if eviction is None and is_dropping and established_idle_time is not None and not kernel_can_make_room:
        eviction = _end_idle_connections(counts, established_idle_time)
    return None if eviction is None else eviction._replace(ports=ports)


def _has_foreign_flood(table: Counts) -> bool:
    """Tell whether traffic of no service floods the table. It would take any freed room at once."""
    return table.foreign_replaceable >= FLOOD_RATIO * table.limit


def _has_enough_replaceable(table: Counts) -> bool:
    """Tell whether the kernel has enough entries to replace, which is better than ending connections."""
    return table.replaceable >= ENOUGH_REPLACEABLE_RATIO * table.limit


def _shorten_timeouts(counts: Counts, is_dropping: bool) -> Eviction | None:
    """Return the longest timeout with which the heavy users give up enough."""
    heavy_users = _heavy_users(counts, is_dropping)
    for seconds in SHORT_TIMEOUTS:  # the longest first
        freed = sum(_count_idle(counts.by_service[service].transient, seconds) for service in heavy_users)
        if freed >= MIN_FREED_RATIO * counts.limit:
            return Eviction(heavy_users, Kind.TRANSIENT, seconds)
    return None


def _heavy_users(counts: Counts, is_dropping: bool) -> frozenset[Service]:
    """Return the services whose transient entries reach HEAVY_SHARE of the largest user's entries.

    Once the kernel drops connections, a service with many transient entries suffers anyway. Then only
    transient entries and foreign traffic are compared, so the service is a heavy user even if another service
    has far more established connections.

    For example, service A has 70,000 established entries, B has 20,000 transient ones, and 5,000 are foreign
    (of no service):

        is_dropping   largest user   transient entries needed   heavy users
        False         A: 70,000      35,000                     none
        True          B: 20,000      10,000                     B
    """
    transient = {
        service: service_usage.transient.total() for service, service_usage in counts.by_service.items()
    }
    if is_dropping:
        largest = max([counts.foreign, *transient.values()])
    else:
        _, largest = counts.largest_user()
    return frozenset(service for service, count in transient.items() if count >= HEAVY_SHARE * largest)


def _end_idle_connections(counts: Counts, idle_time: int) -> Eviction | None:
    """Return the idlest connections of the services that cause the shortage, and no more than needed."""
    heavy_users = _users_with_idle_connections(counts, idle_time)
    by_idle_time = Counter[int]()  # the number of connections for each idle time in seconds
    for service in heavy_users:
        by_idle_time.update(counts.by_service[service].established)
    needed = round(MIN_FREED_RATIO * counts.limit)
    freed = 0
    for seconds, count in sorted(by_idle_time.items(), reverse=True):
        if seconds <= idle_time:
            break
        freed += count
        if freed >= needed:
            # An eviction covers entries that are idle for longer than its `idle_time`. Subtract 1 to include
            # those that are idle for exactly `seconds`.
            return Eviction(heavy_users, Kind.ESTABLISHED, idle_time=seconds - 1, max_count=needed)
    return None


def _users_with_idle_connections(counts: Counts, idle_time: int) -> frozenset[Service]:
    """Return the largest services with many idle connections, until they use over half of the resource.

    If all such services together use less, the cause of the shortage is elsewhere, and the result is empty.
    """
    heavy_users = []
    total_entries = 0
    for service, service_usage in sorted(counts.by_service.items(), key=lambda item: -item[1].entries):
        if _count_idle(service_usage.established, idle_time) >= MIN_IDLE_SHARE * service_usage.entries:
            heavy_users.append(service)
            total_entries += service_usage.entries
            if total_entries > counts.limit / 2:
                return frozenset(heavy_users)
    return frozenset()


def _count_idle(by_idle_time: Counter[int], seconds: int) -> int:
    return sum(count for idle_time, count in by_idle_time.items() if idle_time > seconds)


def tighten(
    shortenings: Mapping[Service, Shortening], evictions: Iterable[Eviction], now: float
) -> dict[Service, Shortening]:
    """Return the timeouts that are in force after these remedies."""
    result = dict(shortenings)
    for eviction in evictions:
        if eviction.kind is not Kind.TRANSIENT:
            continue
        for service in eviction.services:
            seconds = eviction.idle_time
            for_ports = eviction.ports is not None
            if service in result:
                seconds = min(seconds, result[service].seconds)
                for_ports = for_ports or result[service].for_ports
            result[service] = Shortening(seconds, now + MIN_SHORTENED_TIME, for_ports)
    return result


def relax(
    shortenings: Mapping[Service, Shortening],
    scan: Scan,
    usual_timeouts: Mapping[Service, int],
    now: float,
) -> dict[Service, Shortening]:
    """Lengthen each shortened timeout as far as there is room, and return the remaining shortenings.

    A service that can have its usual timeout again is left out of the result.
    """
    result = dict(shortenings)
    resources = [scan.table, *scan.ports.values()]
    # The entries of each resource, plus those that the timeouts lengthened so far will add.
    expected_use: list[float] = [counts.used for counts in resources]
    for service, shortening in shortenings.items():
        awaits_exact_scan = shortening.for_ports and not scan.is_exact
        if now < shortening.review_at or awaits_exact_scan:
            continue
        usual = usual_timeouts[service]
        longer = [seconds for seconds in SHORT_TIMEOUTS if shortening.seconds < seconds < usual]
        for seconds in (usual, *longer):  # the longest first
            # The number of transient entries grows in proportion to their timeout.
            growth = _added_entries(resources, service, seconds / shortening.seconds)
            has_room = all(
                expected_use[index] + added <= RELAXED_RATIO * resources[index].limit
                for index, added in growth.items()
            )
            if not has_room:
                continue
            for index, added in growth.items():
                expected_use[index] += added
            if seconds == usual:
                del result[service]
            else:
                # The new timeout shows its effect only after that much time.
                result[service] = shortening._replace(seconds=seconds, review_at=now + seconds)
            break
    return result


def _added_entries(resources: list[Counts], service: Service, factor: float) -> dict[int, float]:
    """Return how many entries a service would gain if its timeout grew by `factor`.

    The keys are indexes into `resources`. A resource in which the gain is small is left out.
    """
    growth = {}
    for index, counts in enumerate(resources):
        if service in counts.by_service:
            added = counts.by_service[service].transient.total() * (factor - 1)
            # A small user must not stay shortened because others keep a resource full.
            if added >= SMALL_GROWTH_RATIO * counts.limit:
                growth[index] = added
    return growth
