"""Watches the conntrack table and the local ports once a second, and carries out what `eviction` decides.

The kernel drops new connections if conntrack is full, or if a local address of FULLNAT has no free source
port towards a server. A `Condition` calls `_check` each second, and shows its problems in the daemon's
status. `_check` takes these steps:

1. Read the kernel's counters (a `Usage`), and enlarge the table if needed. `Trend` keeps the recent readings.
2. Scan conntrack if that is due. A `Classifier` finds the service and the idle time of each entry, and the
   `Scan` has the sums. A *sample* reads a part of the entries. An *exact* scan reads all, which can take
   seconds. A sample of a small table has all entries, and so is exact too.
3. If a resource is short, *evict*: delete idle entries of the services that use most of it. Such a service
   may also get a shorter timeout for a while, a `Shortening`.

A `Service` is a tuple of keys, usually one: conntrack cannot tell apart the services by firewall mark that
share a real server.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar

from keepalive_py.component import Component
from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.model import Config, LvsTimeouts
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.dataplane.capacity import eviction, kernel, problems
from keepalive_py.dataplane.capacity.counts import Counts, Scan, describe_service
from keepalive_py.dataplane.capacity.entries import (
    Classifier,
    Kind,
    PortRange,
    PossibleTimeouts,
    Service,
    with_short_timeouts,
)
from keepalive_py.dataplane.capacity.eviction import PRESSURE_RATIO, Eviction, Shortening
from keepalive_py.dataplane.capacity.problems import CROWDED_RATIO, Shortage
from keepalive_py.dataplane.capacity.scan_schedule import ScanSchedule, has_crowded_ports, most_used_ports
from keepalive_py.dataplane.capacity.usage import CONNTRACK, PORTS, Trend, Usage
from keepalive_py.dataplane.fullnat.patched_kernel import NAME as PATCHED
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.session_rules.wanted import udp_timeout
from keepalive_py.kernel.timed_thread import timed_in_thread
from keepalive_py.net import IPVS, KERNEL_DATAPLANES, NFTABLES, Protocol
from keepalive_py.plan.desired import local_addresses, marked_servers
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem
from keepalive_py.sessions.owners import Owners
from keepalive_py.sessions.port_usage import CLOSED_TIME, PORTS_WARNING_RATIO
from keepalive_py.system import log, registry
from keepalive_py.system.conditions import Condition

T = TypeVar("T")

INTERVAL: Final = 1.0  # s
# Seconds after the end of a shortening during which entries may still have its timeout.
SHORT_TIMEOUT_MEMORY: Final = 300.0
UNKNOWN: Final = Problem(
    "diagnosis_failed",
    "the use of conntrack and local ports is unknown",
    remedy="see keepalive-ctl local-addresses",
)


class _FailedInserts:
    """The kernel's `insert_failed` events that are still *unexplained*.

    A lack of ports causes such events, but so do harmless races. A scan has to show which it was.
    """

    def __init__(self) -> None:
        self._unexplained = 0

    def add(self, earlier: Usage, latest: Usage) -> None:
        """Add the events between two readings."""
        earlier_failures = earlier.failures.get("insert_failed")
        if earlier_failures is not None:
            self._unexplained += max(0, latest.failures.get("insert_failed", 0) - earlier_failures)

    def are_unexplained(self) -> bool:
        return self._unexplained > 0

    def take_port_drops(self, trend: Trend, new_scan: Scan | None) -> int:
        """Return how many of the unexplained failed inserts were due to a lack of ports.

        They count if the ports are crowded, and are discarded if an exact scan shows that they are not.
        Otherwise they stay unexplained.
        """
        # The previous reading counts too, because an eviction may have freed ports since the drops happened.
        if max(trend.previous.ratio(PORTS), trend.latest.ratio(PORTS)) >= CROWDED_RATIO:
            count = self._unexplained
        elif new_scan is not None and new_scan.is_exact:
            count = 0
        else:
            return 0  # the next exact scan will tell
        self._unexplained = 0
        return count


class Capacity(Component):
    """Enlarges the conntrack table, reports shortages, and evicts entries of the heaviest users.

    - `forwarder` is the name of the dataplane, or PATCHED for a kernel with the FULLNAT patches.
    - `marks` returns the firewall marks of groups.
    - `shorten_timeouts` gives the listed services a shorter timeout in seconds, and all other services their
      usual timeouts.
    """

    name = "capacity"

    def __init__(
        self,
        dataplane: Dataplane,
        forwarder: str,
        marks: Callable[[], FwmarkAllocation],
        shorten_timeouts: Callable[[Mapping[ServiceKey, int]], None],
    ) -> None:
        self._dataplane = dataplane
        self._forwarder = forwarder
        self._marks = marks
        self._shorten_timeouts = shorten_timeouts
        self._registry = registry.current()
        self._condition = Condition()
        self._ended_connections = Condition()

        # These follow from the configuration.
        self._config = Config()
        self._local_addresses: frozenset[bytes] = frozenset()
        self._owners: Owners | None = None  # finds the service of an entry; built on demand
        self._ipvs_timeouts: LvsTimeouts | None = None
        # All timeouts that an entry may have got, former ones included. Conntrack shows only the remaining
        # time, from which the classifier infers the idle time with these.
        self._possible_timeouts: PossibleTimeouts = {}

        # These are observations.
        self._trend = Trend()
        self._schedule = ScanSchedule()
        self._scan: Scan | None = None
        # The ports from the last exact scan. They replace the estimates of samples until the next exact scan.
        self._counted_ports: dict[PortRange, Counts] | None = None
        self._table_shortage = Shortage(CONNTRACK)
        self._port_shortage = Shortage(PORTS)
        self._failed_inserts = _FailedInserts()
        self._table_remedy = ""  # the advice for the operator if the conntrack table is short

        self._shortenings: dict[Service, Shortening] = {}
        self._short_timeouts_used_at: dict[int, float] = {}  # by their seconds

    async def configure(self, config: Config) -> None:
        change = PoolChange.between(self._config, config)  # None if more than real servers differ
        if change is not None:
            await self.follow_pools(change)
        else:
            await self._restart(config)

    async def follow_pools(self, change: PoolChange) -> None:
        self._config = change.config
        # `alters` compares a function's results before and after the change, for the changed services only.
        if change.alters(partial(marked_servers, marks=self._marks())):
            self._owners = None
        if change.alters(_local_addresses_of) and _local_addresses_of(change.config) != self._local_addresses:
            await self._restart(change.config)

    async def _restart(self, config: Config) -> None:
        await self._condition.pause()
        self._config = config
        self._local_addresses = _local_addresses_of(config)
        self._owners = None
        self._counted_ports = None
        self._schedule.forget()  # makes the scans due
        # nftables and replication need conntrack for every service. Otherwise only FULLNAT needs it.
        tracks_all = self._forwarder == NFTABLES or session_replication_of(config.extensions) is not None
        uses_resources = bool(config.virtual_servers) and (tracks_all or bool(self._local_addresses))
        if self._forwarder == PATCHED and uses_resources:
            self._condition.start(self._check_patched_kernel, UNKNOWN, every=INTERVAL)
        elif self._forwarder in KERNEL_DATAPLANES and uses_resources:
            self._condition.start(self._check, UNKNOWN, every=INTERVAL)
        else:
            await self.close(keep_table=True)

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()
        self._ended_connections.forget()
        self._set_shortenings({})
        self._registry.overload = registry.Overload()
        self._trend = Trend()
        self._scan = None

    def status(self) -> dict[str, Any]:
        """Return {} while nothing is watched."""
        resources = self._trend.latest.resources()
        if not resources:
            return {}
        shortages = (self._table_shortage, self._port_shortage)
        return {
            "resources": resources,
            "evicted_sessions": {shortage.resource: shortage.evicted for shortage in shortages},
            "dropped_connections": {shortage.resource: shortage.dropped for shortage in shortages},
            "shortened_timeouts": [
                {"service": describe_service(service), "seconds": shortening.seconds}
                for service, shortening in self._shortenings.items()
            ],
        }

    def port_usage(self) -> dict[str, Any]:
        """Return its part of the status of the local addresses."""
        usage = self._trend.latest
        return {
            "full": [
                {
                    "address": str(address.address),
                    "sessions": address.sessions,
                    "busiest": address.busiest,
                    "busiest_sessions": address.busiest_sessions,
                    "ports": address.ports,
                    "ports_used_ratio": round(address.ports_used_ratio, 4),
                }
                for address in usage.addresses
                if address.ports_used_ratio >= PORTS_WARNING_RATIO
            ],
            "conntrack": {"entries": usage.entries, "limit": usage.limit, **usage.failures},
        }

    async def _in_thread(self, work: Callable[[], T]) -> tuple[T, float]:
        """Return the result of `work`, and the processor time that it took."""
        return await timed_in_thread(self._config.global_defs.net_namespace_ipvs, work)

    async def _check_patched_kernel(self) -> list[Problem]:
        """Only watch the ports: a kernel with the FULLNAT patches does not use conntrack."""
        addresses = self._trend.latest.addresses if self._local_addresses else ()
        if self._local_addresses and self._schedule.is_sample_due(
            time.monotonic(), entries=0, is_urgent=False
        ):
            addresses, cost = await self._in_thread(kernel.read_addresses_of_patched_kernel)
            self._schedule.note_sample(time.monotonic(), cost, entries=0)
        now = time.monotonic()
        self._trend.add(now, Usage(addresses=addresses))
        self._port_shortage.update(now, self._trend, dropped=0)
        return list(problems.port_problems(self._port_shortage, now, self._trend, scan=None))

    async def _check(self) -> list[Problem]:
        scan = await self._observe()
        self._publish_overload()
        if scan is not None:
            await self._evict(scan)
        now = time.monotonic()
        return [
            *problems.table_problems(self._table_shortage, now, self._trend, self._scan, self._table_remedy),
            *problems.port_problems(self._port_shortage, now, self._trend, self._scan),
            *problems.shortening_problems(self._shortenings, self._table_remedy),
        ]

    # ------------------------------------------------------------ observing

    async def _observe(self) -> Scan | None:
        """Take the readings that are due, and let the table grow. Return the scan if it is new."""
        memory_percent = self._config.global_defs.conntrack_memory
        (usage, self._table_remedy), _ = await self._in_thread(partial(kernel.read_and_grow, memory_percent))
        if self._local_addresses:
            self._failed_inserts.add(self._trend.latest, usage)

        scan = await self._take_scan(usage)
        if scan is not None:
            self._scan = scan
            addresses = scan.addresses()
        else:
            addresses = self._trend.latest.addresses if self._local_addresses else ()

        now = time.monotonic()
        self._trend.add(now, replace(usage, addresses=addresses))
        self._table_shortage.update(now, self._trend, problems.count_table_drops(self._trend))
        self._port_shortage.update(now, self._trend, self._failed_inserts.take_port_drops(self._trend, scan))
        return scan

    async def _take_scan(self, usage: Usage) -> Scan | None:
        """Return a new scan if one is due. It comes from a sample, unless the ports need an exact count."""
        if not self._is_scan_due(usage):
            return None
        may_lack_ports = self._schedule.may_run_out_of_ports(usage.entries)
        classifier = await self._make_classifier()
        # A fine sample has a larger minimum size.
        sample, cost = await self._in_thread(partial(kernel.scan_sample, classifier, is_fine=may_lack_ports))
        self._schedule.note_sample(time.monotonic(), cost, usage.entries, most_used_ports(sample))
        if self._is_sample_enough(sample, may_lack_ports=may_lack_ports):
            if has_crowded_ports(sample) and not sample.is_exact:
                self._schedule.postpone_exact_scan()
            self._counted_ports = None
            return sample
        return await self._count_ports(sample, classifier)

    def _is_sample_enough(self, sample: Scan, *, may_lack_ports: bool) -> bool:
        """Return whether to do without an exact count of the ports, which takes seconds."""
        if eviction.can_free_ports(sample):
            return True  # evict at once, before the ports run out
        if sample.is_exact:
            return True
        if self._failed_inserts.are_unexplained():
            return False
        if may_lack_ports:
            return True  # the ports could run out during the count
        is_shortened_for_ports = any(shortening.for_ports for shortening in self._shortenings.values())
        return not has_crowded_ports(sample) and not is_shortened_for_ports

    async def _count_ports(self, sample: Scan, classifier: Classifier) -> Scan:
        """Return an exact scan if one is due, and otherwise the sample with the last exact count of ports."""
        if self._is_exact_scan_due():
            scan, cost = await self._in_thread(partial(kernel.scan_all, classifier))
            self._schedule.note_exact_scan(time.monotonic(), cost)
            self._counted_ports = scan.ports
            return scan
        self._schedule.postpone_exact_scan()
        # Until the ports can be counted again, their last count is better than an estimate.
        return sample if self._counted_ports is None else replace(sample, ports=self._counted_ports)

    def _is_scan_due(self, usage: Usage) -> bool:
        table_ratio = usage.ratio(CONNTRACK)
        if not (self._local_addresses or self._shortenings or table_ratio >= problems.TREND_RATIO):
            return False  # there are no ports to watch, and nobody needs to know who uses the table
        if self._failed_inserts.are_unexplained() and self._is_exact_scan_due():
            return True
        may_lack_ports = self._schedule.may_run_out_of_ports(usage.entries)
        is_under_pressure = table_ratio >= PRESSURE_RATIO or may_lack_ports
        # In a busy period, clients wait for urgent work of the daemon, such as a large repair of the table.
        if self._registry.busy_period.is_on and not is_under_pressure:
            return False
        has_room = table_ratio < problems.TREND_RATIO and not self._shortenings
        return self._schedule.is_sample_due(
            time.monotonic(), usage.entries, is_urgent=is_under_pressure, has_room=has_room
        )

    def _is_exact_scan_due(self) -> bool:
        lacks_ports = (
            self._failed_inserts.are_unexplained() and self._trend.latest.ratio(PORTS) >= CROWDED_RATIO
        )
        return self._schedule.is_exact_scan_due(time.monotonic(), is_urgent=lacks_ports)

    async def _service_index(self, config: Config) -> Owners:
        owners = self._owners
        if owners is None:
            owners, _ = await self._in_thread(partial(Owners.of_config, config, self._marks()))
            # Cache the result only if no change of pools has replaced the configuration during the await.
            self._owners = owners if config is self._config else None
            if self._shortenings:
                self._end_shortenings_of_removed_services(owners)
        return owners

    def _end_shortenings_of_removed_services(self, owners: Owners) -> None:
        configured_keys = set(owners.servers)
        remaining = {
            service: shortening
            for service, shortening in self._shortenings.items()
            if configured_keys.issuperset(service)
        }
        self._set_shortenings(remaining)

    async def _make_classifier(self) -> Classifier:
        config = self._config
        owners = await self._service_index(config)
        if self._forwarder == IPVS:
            self._ipvs_timeouts = await self._dataplane.timeouts()
        self._possible_timeouts, _ = await self._in_thread(
            partial(kernel.read_possible_timeouts, config, self._ipvs_timeouts, self._possible_timeouts)
        )
        since = time.monotonic() - SHORT_TIMEOUT_MEMORY
        recent = [seconds for seconds, used_at in self._short_timeouts_used_at.items() if used_at > since]
        return Classifier(owners, with_short_timeouts(self._possible_timeouts, recent), self._local_addresses)

    def _publish_overload(self) -> None:
        """Tell the observer of clients where this node drops SYNs, so that no server is blamed for them."""
        now = time.monotonic()
        servers: frozenset[tuple[bytes, int]] = frozenset()
        if self._scan is not None and self._port_shortage.is_dropping(now):
            servers = frozenset(
                (ports.server, ports.server_port)
                for ports, counts in self._scan.ports.items()
                if ports.protocol == Protocol.TCP and counts.ratio >= CROWDED_RATIO
            )
        self._registry.overload = registry.Overload(self._table_shortage.is_dropping(now), servers)

    # ------------------------------------------------------------ acting

    async def _evict(self, scan: Scan) -> None:
        now = time.monotonic()
        # `is_still_dropping` counts only the recent drops that came after our last deletion.
        evictions = eviction.choose_evictions(
            scan,
            table_drops=self._table_shortage.is_still_dropping(now),
            port_drops=self._port_shortage.is_still_dropping(now),
            established_idle_time=self._established_idle_time(),
        )
        # Make the classifier before the timeouts are shortened. No entry has the new timeouts yet, and
        # assuming them would make the entries seem less idle than they are.
        classifier = await self._make_classifier() if evictions else None
        shortenings = eviction.tighten(self._shortenings, evictions, now)
        usual_timeouts = {service: self._usual_timeout(service) for service in shortenings}
        self._set_shortenings(eviction.relax(shortenings, scan, usual_timeouts, now))
        if classifier is not None:
            await self._delete_entries(evictions, classifier)

    async def _delete_entries(self, evictions: list[Eviction], classifier: Classifier) -> None:
        deleted, cost = await self._in_thread(partial(kernel.delete_entries, evictions, classifier))
        self._counted_ports = None
        self._schedule.forget()
        self._schedule.note_exact_scan(time.monotonic(), cost)  # the deletion has read all entries, too
        for applied, by_service in deleted.items():
            for service, count in by_service.items():
                self._report_deletion(applied, service, count)

    def _report_deletion(self, applied: Eviction, service: Service, count: int) -> None:
        shortage = self._table_shortage if applied.ports is None else self._port_shortage
        shortage.note_evicted(time.monotonic(), count)
        if applied.kind is Kind.ESTABLISHED:
            remedy = self._table_remedy if applied.ports is None else problems.MORE_ADDRESSES
            log.event(f"Ended {count} idle connections of {describe_service(service)} to make room")
            problem = problems.ended_problem(service, count, applied.idle_time, remedy)
            self._ended_connections.report(problem, lasts=problems.ENDED_TIME)

    def _set_shortenings(self, shortenings: dict[Service, Shortening]) -> None:
        for shortening in (*self._shortenings.values(), *shortenings.values()):
            self._short_timeouts_used_at[shortening.seconds] = time.monotonic()
        self._shortenings = shortenings
        self._shorten_timeouts(
            {key: shortening.seconds for service, shortening in shortenings.items() for key in service}
        )

    def _established_idle_time(self) -> int | None:
        """Return the seconds after which an idle connection may be ended, or None if that is switched off."""
        settings = self._config.global_defs
        if settings.keep_idle_connections:
            return None
        timeouts = self._ipvs_timeouts or settings.lvs_timeouts or LvsTimeouts()
        return max(eviction.MIN_ESTABLISHED_IDLE_TIME, timeouts.tcp)

    def _usual_timeout(self, service: Service) -> int:
        """Return the seconds for which most transient entries of a service last while there is room."""
        if all(key.protocol is Protocol.TCP for key in service):
            return CLOSED_TIME
        return udp_timeout(self._config, self._ipvs_timeouts)


def _local_addresses_of(config: Config) -> frozenset[bytes]:
    by_group = {vs.local_address_group: vs for vs in config.virtual_servers if vs.has_fullnat}
    return frozenset(address.packed for vs in by_group.values() for address in local_addresses(vs, config))
