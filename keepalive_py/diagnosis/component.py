"""The daemon's own diagnosis: cheap, periodic examinations of whether this node can serve.

It reports problems, and tells the node which addresses to give up because it cannot forward them. Five
monitors repeat, each at its own pace:

- "forwarding": the kernel's forwarding, default routes and refused changes (`blockers`);
- "DPVS": whether DPVS runs (`dpvs_watch`);
- "connections": a sample of connections, for stuck handshakes and refusing servers;
- "FTP": whether a helper translates the data connections of FTP services (`ftp`);
- "network": addresses, routes and the firewall (`node_checks`), for one batch of services at a time.

A *blocker* is a cause that certainly keeps the node from forwarding a service. "forwarding" reads the
`HostFaults`, and derives the node's `Fitness`: the addresses to give up. A `Condition` shows problems in the
status, and can repeat a function periodically.

A `Session` is one connection in the kernel's table, and `Owners` finds the service that it belongs to.
`_writer.mirror` is the daemon's copy of the table of services: `entries` has all, and `owned` names our own.
A *suspicion* is a warning about an address or a route, which clients refute by getting through.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from ipaddress import ip_address
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar, cast

from keepalive_py.component import Component
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.dataplane.fullnat.sysctl import forwarding_command, is_forwarding_off
from keepalive_py.dataplane.fwmark import estimate_counters
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.diagnosis import blockers
from keepalive_py.diagnosis.blockers import HostFaults
from keepalive_py.diagnosis.config_checks import repaired_settings
from keepalive_py.diagnosis.default_routes import (
    DefaultRoutes,
    Routes,
    is_required,
    should_learn,
    unlearned_route_problems,
)
from keepalive_py.diagnosis.differences import DefeatedRules
from keepalive_py.diagnosis.dpvs_watch import DpvsWatch
from keepalive_py.diagnosis.expired_syns import ExpiredSyns
from keepalive_py.diagnosis.ftp import ftp_problems, on_ftp_port
from keepalive_py.diagnosis.half_open import (
    MIN_STUCK,
    UNPROVEN,
    HalfOpenTracker,
    read_sample,
    traffic_fingerprint,
)
from keepalive_py.diagnosis.handshake_counts import (
    Handshake,
    HandshakeCounter,
    Result,
    ServerResults,
    with_owners,
)
from keepalive_py.diagnosis.handshakes import Handshakes, RecentClients
from keepalive_py.diagnosis.host import default_routes, local_programs, unforwarded_packets
from keepalive_py.diagnosis.node_checks import NodeChecks, methods_needing_forwarding
from keepalive_py.diagnosis.refusals import Refusals
from keepalive_py.diagnosis.report import problems_of
from keepalive_py.diagnosis.served import Served, is_suspicion
from keepalive_py.diagnosis.services import ManagedAddresses, Service, services_of
from keepalive_py.health.messages.names import endpoint_name
from keepalive_py.kernel.host_network import Host
from keepalive_py.kernel.listeners import own_inodes
from keepalive_py.kernel.timed_thread import timed_in_thread
from keepalive_py.net import DPVS, IPVS, KERNEL_DATAPLANES, Endpoint, Family, Protocol
from keepalive_py.node.addresses import AddressState, Fitness
from keepalive_py.node.component import Node
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkAllocation
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity, merged
from keepalive_py.sessions.model import Session, show_end
from keepalive_py.sessions.owners import Member, Owners
from keepalive_py.system import registry
from keepalive_py.system.conditions import Condition
from keepalive_py.system.pacing import ROUTINE, Pace

if TYPE_CHECKING:
    from keepalive_py.dataplane.dpvs import DpvsDataplane

__all__ = ["Diagnosis", "DiagnosisSource"]

T = TypeVar("T")

INTERVAL: Final = 1.0  # s between two runs of the monitors "forwarding", "DPVS" and "connections"
INSPECTION_INTERVAL: Final = 2.0  # s between two runs of the monitor "network"
# The same on a node that has had no client, no change and no such problem for IDLE_TIME.
IDLE_INSPECTION_INTERVAL: Final = 10.0
IDLE_TIME: Final = 30.0  # s
# The share of one processor that each monitor may use. `Pace` lengthens the pause after a costly run.
CPU_SHARE: Final = 0.01
MAX_SAMPLE_PAUSE: Final = 20.0  # s; the alert rules take counters of handshakes that stand for 30 s as idle
# The lower share of the network monitor on a node with several batches, where that monitor always has work to
# do.
BATCHED_CPU_SHARE: Final = 0.004
# One inspection covers so many virtual servers, and of each so many addresses and real servers.
BATCH_SIZE = 64
MAX_ADDRESSES = 16
MAX_SERVERS = 32
# The key in `_Batches.problems` of the problems that were found before the last reload.
BEFORE_RELOAD: Final = -1
MAX_NAMED: Final = 3  # servers in the text of a problem
NO_FAULT: Final = HostFaults()


class _ForwardingFaults(NamedTuple):
    drop_counts: dict[Family, int]  # the kernel's dropped packets, for each family whose forwarding is off
    routes: Routes  # empty without `require_default_route` and `learn_default_route`


class _CutOffService(NamedTuple):
    """A service with servers whose answers are lost because IP forwarding is off."""

    service: Service
    clients_fail: bool  # False if the service may work without answers, as UDP with NAT in IPVS can


@dataclass(frozen=True, slots=True)
class DiagnosisSource:
    """The parts of the daemon. The callables return what belongs to the running configuration."""

    writer: TableWriter
    fwmarks: Callable[[], FwmarkAllocation]
    diagnostics: Callable[[], tuple[Diagnostic, ...]]
    closed: Callable[[], Collection[ServiceKey]] = frozenset


class Diagnosis(Component):
    """The component that runs the monitors. It is idle without virtual servers, and with an explicit
    `--dataplane memory`."""

    name = "diagnosis"

    def __init__(self, source: DiagnosisSource, node: Node) -> None:
        self._source = source
        self._writer = source.writer
        self._dataplane = source.writer.dataplane
        self._node = node

        # Written by `configure` and `follow_pools`.
        self._config = Config()
        self._config_problems: list[Problem] = []  # the problems that the configuration itself shows
        self._translated_families: set[Family] = set()  # those with NAT or FULLNAT, which need forwarding

        # One entry for each monitor, by its name. Written by `_repeat` and `_set_problems`.
        self._monitors: defaultdict[str, Condition] = defaultdict(Condition)  # its repeating task
        self._problems: defaultdict[str, Condition] = defaultdict(Condition)  # what it has found
        self._paces: dict[str, Pace] = {}  # its rate limit

        # Written by "forwarding".
        self._faults: HostFaults | None = None  # at the last evaluation; "connections" reads them too
        self._evaluated_config: Config | None = None  # at the last evaluation; `configure` clears it
        # The kernel's counts of unforwarded packets at the time when forwarding was first found off.
        self._initial_drops: dict[Family, int] = {}
        self._default_routes = DefaultRoutes()

        # Created by `_start_monitors`, and updated by "DPVS". "forwarding" reads its outage.
        self._dpvs: DpvsWatch | None = None

        # Written by "network", and restarted by `configure`.
        self._batches = _Batches()
        self._inspected_at = -math.inf
        # When the node last had a change, a problem, or further batches. "connections" adds its traffic.
        self._active_at = -math.inf

        # Written by "connections".
        self._half_open = HalfOpenTracker()
        self._clients = RecentClients()
        self._expired_syns = ExpiredSyns()  # unanswered SYNs that the kernel no longer lists
        self._handshake_counter = HandshakeCounter()
        self._handshake_results: dict[ServiceKey, Counter[Result]] = {}
        self._server_results = ServerResults(sees_answers=self._dataplane.name != IPVS)
        self._refusing_servers = Refusals(self._dataplane.name)  # those that reset their clients' SYNs
        # The services that this node has used as a client while forwarding was off. "forwarding" reads them.
        self._used_locally = frozenset[ServiceKey]()
        self._has_unsearched_sample = False  # a sample was taken after the last search for such servers
        # The two steps of `_watch_resets` read the counters of all servers. That is costly, so they have
        # their own rate limits, which a reload does not reset.
        self._suspects_pace = Pace(ROUTINE, share=CPU_SHARE, interval=0)
        self._counters_pace = Pace(ROUTINE, share=CPU_SHARE, interval=0)

        # Written by two monitors. At its first suspicion, "network" creates `_served` and clears the
        # fingerprint. "connections" updates both with each sample.
        self._served: Served | None = None  # where clients get through
        # The `traffic_fingerprint` at the last sample. While it is unchanged, there is no new traffic.
        self._sampled_fingerprint = ""

    async def prepare(self, config: Config) -> None:
        """Pause the monitors: in the middle of a reload they would compare the old file with the new
        table."""
        await self.close(keep_table=True)

    async def configure(self, config: Config) -> None:
        """Start the monitors.

        The first run of "forwarding" is awaited, so that the blockers are known before the announcer and
        VRRP take addresses.
        """
        await self.close(keep_table=True)
        # If only the servers of pools have changed, the batches still have the same services.
        if PoolChange.between(self._config, config) is None:
            self._batches.restart()
        self._config = config
        self._active_at = time.monotonic()
        self._config_problems = merged(
            problem for _, problem in repaired_settings(self._source.diagnostics())
        )
        is_kernel = self._dataplane.name in KERNEL_DATAPLANES
        should_forward = is_kernel or self._dataplane.name == DPVS or self._fallback_reason
        if not config.virtual_servers or not should_forward:
            self._batches.problems = {}
            for condition in (*self._monitors.values(), *self._problems.values()):
                condition.forget()
            self._node.set_fitness(Fitness())
            return
        self._translated_families = blockers.translated_families(config) if is_kernel else set()
        self._evaluated_config = None  # forces "forwarding" to evaluate
        await self._start_monitors(config, is_kernel=is_kernel)

    async def _start_monitors(self, config: Config, *, is_kernel: bool) -> None:
        await self._repeat("forwarding", self._watch_forwarding, INTERVAL, awaits_first_run=True)
        if self._dataplane.name == DPVS:
            is_first = self._dpvs is None  # its process must be known before an address depends on it
            self._dpvs = self._dpvs or DpvsWatch(cast("DpvsDataplane", self._dataplane), self._writer)
            await self._repeat("DPVS", self._watch_dpvs, INTERVAL, awaits_first_run=is_first)
        await self._start_ftp_monitor(config)
        if is_kernel:
            await self._repeat("connections", self._watch_connections, INTERVAL, max_pause=MAX_SAMPLE_PAUSE)
            await self._repeat(
                "network",
                self._watch_network,
                INSPECTION_INTERVAL,
                # A reload may have cured the known problems, so look again at once.
                awaits_first_run=any(self._batches.problems.values()),
            )
            has_batches = len(config.virtual_servers) > BATCH_SIZE
            self._paces["network"].share = BATCHED_CPU_SHARE if has_batches else CPU_SHARE

    async def _start_ftp_monitor(self, config: Config) -> None:
        if not self._fallback_reason and any(on_ftp_port(config)):
            await self._repeat("FTP", self._watch_ftp, INSPECTION_INTERVAL, awaits_first_run=True)
        elif "FTP" in self._monitors:
            self._monitors["FTP"].forget()
            self._problems["FTP"].forget()

    async def _watch_ftp(self) -> float:
        problems, cost = await self._in_thread(partial(ftp_problems, self._config, self._dataplane.name))
        self._set_problems("FTP", problems)
        return cost

    async def follow_pools(self, change: PoolChange) -> None:
        """Continue the monitors where they are. They reach the new servers in their normal order."""
        self._config = change.config
        self._active_at = time.monotonic()
        self._config_problems = merged(
            problem for _, problem in repaired_settings(self._source.diagnostics())
        )
        if self._dataplane.name in KERNEL_DATAPLANES and change.alters(blockers.translated_families):
            self._translated_families = blockers.translated_families(change.config)
            await self._repeat("forwarding", self._watch_forwarding, INTERVAL, awaits_first_run=True)

    async def release(self, *, keep_table: bool) -> None:
        await self.close(keep_table=keep_table)

    async def close(self, *, keep_table: bool) -> None:
        """Pause the monitors. Their problems stay, and `configure` can start them again."""
        for monitor in self._monitors.values():
            await monitor.pause()

    def problems(self) -> list[Problem]:
        return self._config_problems

    def status(self) -> dict[str, Any]:
        """Return how the sampled handshakes of each service have ended."""
        return {
            str(key): {result.value: counts[result] for result in Result}
            for key, counts in self._handshake_results.items()
        }

    def handshakes_by_server(self) -> Iterator[tuple[str, str, dict[str, int]]]:
        """Yield the service, name and sampled results of each real server that has had a handshake."""
        for (key, server), counts in list(self._server_results.totals.items()):
            yield str(key), endpoint_name(server, "tcp"), {result.value: counts[result] for result in Result}

    def services_without_handshakes(self) -> list[ServiceKey]:
        """Return the services whose handshakes are sampled, and that are not in the status yet."""
        if self._dataplane.name not in KERNEL_DATAPLANES:
            return []
        waiting = self._writer.mirror.owned - self._handshake_results.keys()
        return [key for key in waiting if key.endpoint is None or key.protocol is Protocol.TCP]

    def handshakes(self) -> Handshakes:
        """Return the recent handshakes: completed, stuck, and half open although a later one completed."""
        completed = self._clients.sessions(time.monotonic())
        return Handshakes(completed, self._half_open.stuck, self._half_open.overtaken)

    @property
    def _dpvs_outage(self) -> str:
        return self._dpvs.outage if self._dpvs else ""

    @property
    def _fallback_reason(self) -> str:
        """Why the services are only kept in memory, although the operator did not ask for that."""
        return str(getattr(self._dataplane, "stands_in_because", ""))

    # ------------------------------------------------------------ the monitors

    async def _repeat(
        self,
        subject: str,
        monitor: Callable[[], Awaitable[float]],
        interval: float,
        *,
        awaits_first_run: bool = False,
        max_pause: float = math.inf,
    ) -> None:
        """Run `monitor` periodically. It returns the processor time that it took, which can lengthen the
        pause up to `max_pause`.

        While a monitor fails, the problems of its last successful run stay. With `awaits_first_run`, the
        first run is now and is awaited. Otherwise it is after `interval` seconds.
        """
        pace = self._paces.setdefault(
            subject, Pace(ROUTINE, share=CPU_SHARE, interval=interval, max_pause=max_pause)
        )
        pace.pause = interval

        async def attempt() -> None:
            pace.after(await monitor())

        failure = Problem("diagnosis_failed", f"cannot examine the {subject} of this node")
        if awaits_first_run:
            await self._monitors[subject].keep(attempt, failure, every=lambda: pace.pause)
        else:
            self._monitors[subject].start(attempt, failure, every=lambda: pace.pause, is_due=False)

    async def _in_thread(self, work: Callable[[], T]) -> tuple[T, float]:
        """Run `work` in the dataplane's network namespace, and return its result and its processor time."""
        return await timed_in_thread(self._config.global_defs.net_namespace_ipvs, work)

    def _set_problems(self, subject: str, problems: list[Problem]) -> None:
        self._problems[subject].set(problems)

    # ------------------------------------------------------------ "forwarding" and "DPVS"

    async def _watch_forwarding(self) -> float:
        """Update the blockers. The cost is given as 0, so that the pause never grows: the other nodes depend
        on this node giving up its addresses quickly."""
        faults = await self._read_faults()
        before = self._faults
        config = self._config
        if faults == before and config is self._evaluated_config:
            return 0.0
        problems = list[Problem]()
        fitness = Fitness()
        if faults != NO_FAULT:
            marks = self._source.fwmarks()
            (problems, fitness), _ = await self._in_thread(
                lambda: _find_blockers(config, marks, faults, self._dataplane.name)
            )
        for family in faults.lacking_default_route:
            problems.append(self._default_routes.missing_problem(config, family))
        if self._fallback_reason:
            problems.append(_no_dataplane_problem(self._fallback_reason))
        is_forwarding_back = before is not None and before.forwarding_off - faults.forwarding_off
        if is_forwarding_back and faults.refusals:
            self._writer.schedule_read()  # retries the refused local addresses
        self._faults = faults
        self._evaluated_config = config
        self._set_problems("forwarding", problems)
        self._node.set_fitness(fitness)
        return 0.0

    async def _read_faults(self) -> HostFaults:
        drop_counts: dict[Family, int] = {}
        routes: Routes = {}
        if self._translated_families:
            (drop_counts, routes), _ = await self._in_thread(self._read_forwarding)
        self._set_problems("default routes", list(unlearned_route_problems(self._config, routes)))
        required_routes = {
            family: route for family, route in routes.items() if is_required(self._config, family)
        }
        lacking_default_route = self._default_routes.update(self._config, required_routes, time.monotonic())
        forwarding_off = frozenset(drop_counts)
        self._initial_drops = {
            family: self._initial_drops.get(family, drop_counts[family]) for family in forwarding_off
        }
        refused_changes = self._writer.step_error_log.logged.values()
        no_dataplane_reason = self._dpvs_outage or ("there is no dataplane" if self._fallback_reason else "")
        faults = HostFaults(
            no_dataplane_reason=no_dataplane_reason,
            forwarding_off=forwarding_off,
            lacking_default_route=lacking_default_route,
            families_without_drops=frozenset(
                family for family in forwarding_off if drop_counts[family] == self._initial_drops[family]
            ),
            used_locally=self._used_locally if forwarding_off else frozenset(),
            refusals=blockers.refusals_by_service(refused_changes, self._writer.mirror.entries),
            closed=frozenset(self._source.closed()),
        )
        if faults != NO_FAULT:
            listeners, _ = await self._in_thread(local_programs)
            faults = replace(faults, listeners=listeners)
        return faults

    def _read_forwarding(self) -> _ForwardingFaults:
        families = self._translated_families
        drop_counts = {
            family: unforwarded_packets(family) for family in families if is_forwarding_off(family)
        }
        config = self._config
        if not config.global_defs.require_default_route:
            families = {family for family in families if should_learn(config, family)}
        return _ForwardingFaults(drop_counts, default_routes(families) if families else {})

    async def _watch_dpvs(self) -> float:
        assert self._dpvs is not None
        self._set_problems("DPVS", await self._dpvs.poll())
        return 0.0

    # ------------------------------------------------------------ "network"

    async def _watch_network(self) -> float:
        """Examine the next batch of virtual servers, unless the daemon is busy with more urgent work."""
        if registry.current().busy_period.is_on or self._can_skip_inspection():
            return 0.0
        self._inspected_at = time.monotonic()
        config = self._config
        start = self._batches.next_start
        served = self._served.locations(time.monotonic()) if self._served else ()
        table = dict(self._writer.mirror.entries)
        marks = self._source.fwmarks()
        self._batches.problems[start], cost = await self._in_thread(
            lambda: _inspect(config, start, self._dataplane.name, served, table, marks)
        )
        if self._served is None and any(map(is_suspicion, self._batches.problems[start])):
            # Start to record where clients get through. Clearing the fingerprint forces a first sample.
            self._served = Served()
            self._sampled_fingerprint = ""
        self._batches.advance(start, len(config.virtual_servers))
        problems = self._batches.all_problems()
        if problems and {address.state for address in self._node.addresses()} == {AddressState.STANDBY}:
            # Only clients can show that the address is routed, and a backup has none.
            problems = [problem for problem in problems if problem.kind != "address_hidden"]
        self._set_problems("network", merged(problems))
        if problems or self._batches.next_start:
            self._active_at = time.monotonic()
        return cost

    def _can_skip_inspection(self) -> bool:
        now = time.monotonic()
        return now - self._active_at > IDLE_TIME and now - self._inspected_at < IDLE_INSPECTION_INTERVAL

    # ------------------------------------------------------------ "connections"

    async def _watch_connections(self) -> float:
        if registry.current().busy_period.is_on:
            return 0.0
        table = dict(self._writer.mirror.entries)
        owned = frozenset(self._writer.mirror.owned)

        def sample() -> tuple[Owners, list[Handshake]]:
            owners = Owners.of_table({key: entry for key, entry in table.items() if key in owned})
            self._expired_syns.keep_only(lambda session: _gets_clients(table, owners.members(session)))
            return owners, with_owners(self._sample_connections(table), owners)

        (owners, results), cost = await self._in_thread(sample)
        self._count_handshakes(results, owned)
        self._server_results.add(results, table, time.monotonic())
        await self._watch_resets(table, owned)
        problems = _half_open_problems(self._half_open.stuck, owners)
        self._set_problems("connections", merged((*problems, *self._refusing_servers.problems())))
        return cost

    async def _watch_resets(self, table: Table, owned: frozenset[ServiceKey]) -> None:
        """Find the servers that may be refusing their clients, and then follow their counters."""
        if self._suspects_pace.is_due and (self._has_unsearched_sample or self._refusing_servers.watched):
            self._has_unsearched_sample = False
            _, cost = await self._in_thread(
                lambda: self._refusing_servers.find_suspects(table, self._half_open, owned.__contains__)
            )
            self._half_open.reset.clear()  # so that the same resets do not make a server suspect again
            self._suspects_pace.after(cost)
        if (
            self._refusing_servers.watched
            and self._counters_pace.is_due
            and not registry.current().busy_period.is_on
        ):
            began = time.process_time()
            self._refusing_servers.compare(await estimate_counters(self._dataplane), time.monotonic())
            self._counters_pace.after(time.process_time() - began)

    def _count_handshakes(self, handshakes: Iterable[Handshake], owned: frozenset[ServiceKey]) -> None:
        totals = {key: counts for key, counts in self._handshake_results.items() if key in owned}
        for handshake in handshakes:
            totals.setdefault(handshake.service, Counter())[handshake.result] += 1
        self._handshake_results = totals

    def _sample_connections(self, table: Table) -> list[tuple[Session, Result]]:
        """Return the handshakes that have ended since the last sample."""
        results: list[tuple[Session, Result]] = []
        fingerprint = traffic_fingerprint(self._dataplane.name, table)
        may_have_new_traffic = not fingerprint or fingerprint != self._sampled_fingerprint
        if may_have_new_traffic or self._half_open.has_half_open:
            sample = self._expired_syns.add_to(read_sample(self._dataplane.name), time.monotonic())
            self._half_open.update(sample)
            self._has_unsearched_sample = True
            self._active_at = time.monotonic()
            self._clients.update(sample, time.monotonic())
            results = self._handshake_counter.update(sample, time.monotonic())
            if self._served is not None:
                self._served.update(sample, time.monotonic())
            if sample and self._faults is not None and self._faults.forwarding_off:
                self._used_locally |= _services_with_local_clients(sample)
        self._sampled_fingerprint = fingerprint
        return results


class _Batches:
    """The progress of the monitor "network". A batch is named by the index of its first virtual server."""

    def __init__(self) -> None:
        self.problems: dict[int, list[Problem]] = {}  # of each batch, at its last examination
        self.next_start = 0

    def restart(self) -> None:
        """Start again at the first batch. The old problems stay until all batches have been examined."""
        self.next_start = 0
        self.problems = {BEFORE_RELOAD: self.all_problems()}

    def advance(self, start: int, virtual_server_count: int) -> None:
        """Go to the batch after the one at `start`, or from the last batch to the first."""
        if start + BATCH_SIZE < virtual_server_count:
            self.next_start = start + BATCH_SIZE
        else:
            self.next_start = 0
            self.problems.pop(BEFORE_RELOAD, None)

    def all_problems(self) -> list[Problem]:
        problems = []
        for batch in self.problems.values():
            problems += batch
        return problems


def _find_blockers(
    config: Config, marks: FwmarkAllocation, faults: HostFaults, dataplane: str
) -> tuple[list[Problem], Fitness]:
    """Return the problems that follow from `faults`, and the addresses to give up. Blocks."""
    if faults.forwarding_off:
        faults = replace(
            faults, routed_methods=methods_needing_forwarding(dataplane), has_ipvs=dataplane == IPVS
        )
    reasons, cut_off_services = _examine_services(config, marks, faults)
    faults = _without_own_listeners(faults)
    managed = ManagedAddresses(config)
    fitness = blockers.fitness(reasons, managed, faults)
    if faults.lacking_default_route and not config.global_defs.require_default_route:
        others = replace(faults, lacking_default_route=frozenset())
        certain = blockers.fitness(_examine_services(config, marks, others)[0], managed, others).blockers
        fitness = replace(fitness, doubtful=frozenset(fitness.blockers.keys() - certain.keys()))
    problems = list(blockers.kept_address_problems(reasons, managed, faults))
    problems += _forwarding_problems(cut_off_services, managed, faults)
    return merged(problems), fitness


def _examine_services(
    config: Config, marks: FwmarkAllocation, faults: HostFaults
) -> tuple[list[tuple[ServiceKey, str]], list[_CutOffService]]:
    """Return each service's key with its blocker ("" for none), and the services with cut-off servers."""
    reasons = []
    cut_off_services = []
    managed = ManagedAddresses(config)
    with contextlib.closing(Host()) as host:
        own_addresses = host.own_addresses if faults.forwarding_off else set()
    for service in services_of(config, config.virtual_servers, marks):
        cut_off = blockers.cut_off_servers(
            service, faults, lambda address: address in own_addresses or address.is_loopback
        )
        if cut_off:
            clients_fail = blockers.clients_certainly_fail(service, faults, cut_off)
            cut_off_services.append(_CutOffService(service, clients_fail))
        # `learn_default_route` alone requires the route only for what BGP announces.
        is_announced = service.address is None or managed.is_announced_by_bgp(service.address)
        needs_route = is_announced or config.global_defs.require_default_route
        own_faults = faults if needs_route else replace(faults, lacking_default_route=frozenset())
        reasons.append((service.key, blockers.blocker(service, own_faults, cut_off)))
    return reasons, cut_off_services


def _without_own_listeners(faults: HostFaults) -> HostFaults:
    """Leave out the daemon's sockets: the node keeps an address only for another program that listens."""
    daemon_inodes = own_inodes() if faults.listeners else set()
    listeners = frozenset(program for program in faults.listeners if program.inode not in daemon_inodes)
    return replace(faults, listeners=listeners)


def _forwarding_problems(
    cut_off_services: Iterable[_CutOffService], managed: ManagedAddresses, faults: HostFaults
) -> Iterator[Problem]:
    """Yield "forwarding is off" for each service that certainly suffers, or whose family loses packets."""
    command_for = cache(forwarding_command)
    for service, clients_fail in cut_off_services:
        listener = (
            None if service.address is None else blockers.local_program_at(service.address, managed, faults)
        )
        # Only clients on other hosts need forwarding, and the service may have none. This node may be its
        # only client, or the other hosts may use the address only to reach the program that listens on it.
        may_be_unused = service.key in faults.used_locally or listener is not None
        is_certain = clients_fail and not may_be_unused
        has_dropped_packets = service.key.family not in faults.families_without_drops
        if is_certain or has_dropped_packets:
            problem = blockers.forwarding_problem(service, is_certain=is_certain)
            yield replace(problem, remedy=command_for(service.key.family))


def _inspect(
    config: Config,
    start: int,
    dataplane: str,
    served: Collection[str] = (),
    table: Table | None = None,
    marks: FwmarkAllocation = NO_MARKS,
) -> list[Problem]:
    """Return the problems of the batch of virtual servers that begins at index `start`. Blocks.

    `served` names the services and servers at which clients get through. Mere suspicions about these are
    dropped.
    """
    with contextlib.closing(NodeChecks(config, dataplane)) as checks:
        defeated_rules = DefeatedRules(checks, Policies(config))
        problems = []
        for vs in config.virtual_servers[start : start + BATCH_SIZE]:
            for service in islice(services_of(config, [vs], marks), MAX_ADDRESSES):
                shortened = replace(service, servers=service.servers[:MAX_SERVERS])
                problems += problems_of(checks.examine(shortened, table))
                problems += defeated_rules.problems(service, table)
        return merged(
            problem for problem in problems if not (is_suspicion(problem) and problem.where in served)
        )


def _gets_clients(table: Table, members: Iterable[Member]) -> bool:
    """Return whether any of these servers has a weight above 0 in its service."""
    return any(table[key].is_serving(server) for key, server in members)


def _tcp_key(address: bytes, port: int) -> ServiceKey:
    endpoint = Endpoint(ip_address(address), port)
    return ServiceKey(endpoint.family, Protocol.TCP, endpoint)


def _services_with_local_clients(sample: Iterable[Session]) -> set[ServiceKey]:
    """Return the services with which this node itself has completed a handshake as the client."""
    with contextlib.closing(Host()) as host:
        return {
            _tcp_key(session.virtual, session.virtual_port)
            for session in sample
            if session.state not in UNPROVEN and ip_address(session.client) in host.own_addresses
        }


def _no_dataplane_problem(reason: str) -> Problem:
    if os.strerror(errno.EPERM) in reason:
        remedy = "give the daemon CAP_NET_ADMIN, and restart it"
    else:
        remedy = "load the module ip_vs or nf_tables, and restart the daemon"
    return Problem("no_dataplane", "no traffic is balanced", "", reason, remedy, Severity.CRITICAL)


def _half_open_problems(stuck: Iterable[Session], owners: Owners) -> Iterator[Problem]:
    by_service: dict[tuple[bytes, int], list[Session]] = {}
    for session in stuck:
        by_service.setdefault((session.virtual, session.virtual_port), []).append(session)
    for (address, port), sessions in by_service.items():
        if len(sessions) >= MIN_STUCK and owners.find(sessions[0]):
            yield _half_open_problem(_tcp_key(address, port), sessions)


def _half_open_problem(key: ServiceKey, stuck: list[Session]) -> Problem:
    servers = sorted({show_end(session.server, session.server_port) for session in stuck})
    names = ", ".join(servers[:MAX_NAMED]) + (" and others" if len(servers) > MAX_NAMED else "")
    evidence = (
        f"{len(stuck)} connections to {names} wait for their handshake, and no newer one was seen to complete"
    )
    remedy = (
        "the cause is unknown; keepalive-ctl doctor --wait 30 looks for false addresses, a server that is "
        "down, and a lacking route back, to the clients or to FULLNAT's local addresses"
    )
    return Problem("half_open", "connections stay half open", str(key), evidence, remedy)
