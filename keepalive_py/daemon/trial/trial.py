"""One trial on this node. A trial is a reload that is watched, and rolled back if clients suffer.

```
begin   record the node, its clients and its existing faults
        (the caller applies the change)
watch   repeat: sample the node -> `evaluation` compares it with the record -> start the probes that are due
        meanwhile, background tasks collect connections, counters, VRRP masters, and replies of DNS and etcd
undo    roll the change back, if `watch` has returned a failure
```

- A *sample* is a `NodeView`: the services, addresses and problems of the node at one moment. Its `age` is the
  time since `watch` began.
- A *reading* is one pass over the kernel's connections, which counts the handshakes of real clients.
- A *probe* is a test connection from this node to a real server.
- `Traffic` makes the readings and probes, and holds their results. There is one for the time before the
  change, which `recall` fills, and one for the time after it. Both readings and probes need a dataplane whose
  packets pass this kernel (`is_visible`). `blind_spot` says why connections could not be read, or is "".
- A `Member` is a real server of one service: (the service's key, the server's endpoint).
- A server `was_in_pool` if it could get new connections at some moment since the change.
- The *written* configuration is that of the files, without the servers from DNS.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final

from keepalive_py.config.model import CheckConfig, Config
from keepalive_py.control.reloads import Effect, TrialResult
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.daemon.trial.counts import DescribeLimits, ServiceCounts
from keepalive_py.daemon.trial.elections import Elections, FindOwners
from keepalive_py.daemon.trial.evaluation import Evaluation, evaluate_change
from keepalive_py.daemon.trial.node_reader import Changes, ServiceReader, compare
from keepalive_py.daemon.trial.pending_checks import PendingChecks
from keepalive_py.daemon.trial.repetition import PROBE, is_expected, is_gone, tests_of, unrepeated
from keepalive_py.daemon.trial.services import ConfiguredServices, find_unaffected
from keepalive_py.daemon.trial.sources import ChangedSources, LookUp, OpenGateway
from keepalive_py.daemon.trial.traffic import Traffic
from keepalive_py.daemon.trial.views import Counts, NodeView
from keepalive_py.diagnosis.handshakes import Handshakes
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.net import Address
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem
from keepalive_py.sessions.owners import Member
from keepalive_py.system import disk
from keepalive_py.system.late_imports import ProgramReplaced
from keepalive_py.system.pacing import Budget, Pace
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["NodeTrial", "TrialParts"]

POLL_INTERVAL: Final = 0.2  # s
SAMPLING: Final = Budget(0.25)  # the share of the time that the samples may take
MAX_PAUSE: Final = 2.0  # s between two samples at most, because clients may be failing meanwhile
COUNT_INTERVAL: Final = 1.0  # s
MAX_FIRST_CHECK_TIME: Final = 10.0  # s for which a node that has just started waits for its health checks
MAX_OVERTIME: Final = 60.0  # s that new health checks and probes may take beyond the time of the trial
# Readings of the connections that a trial needs: one for the old connections, one for the new ones, and one
# to see whether those are stuck.
MIN_READINGS: Final = 3
ROUTING_TIME: Final = 2.0  # s until the routers have followed an announcement
MAX_PROBED: Final = 512  # real servers in one trial
MAX_REPORTED: Final = 10  # lines of each sort


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialParts:
    """The parts of the daemon that a trial uses.

    After a rollback, `forget_withdrawals` gets the time at which the trial began. It lets the announcer bring
    back the addresses that were withdrawn since then, without the usual delay.
    """

    reloader: Reloader
    balancer: LoadBalancer
    addresses: Callable[[], Collection[HeldAddress]]
    problems: Callable[[], list[Problem]]
    handshakes: Callable[[], Handshakes]
    describe_limits: DescribeLimits
    forget_withdrawals: Callable[[float], None]
    look_up: LookUp
    open_gateway: OpenGateway
    find_owners: FindOwners


class NodeTrial:
    """The trial of one change. It collects the evidence, and `daemon.trial.evaluation` has the rules.

    It implements `control.reloads.ChangeTrial`.
    """

    def __init__(self, parts: TrialParts) -> None:
        self._parts = parts
        self._reloader = parts.reloader
        self._balancer = parts.balancer
        self._checks = PendingChecks(parts.balancer)  # the health checks whose verdict is awaited
        self._counts = ServiceCounts(parts.balancer, parts.describe_limits)  # of the dataplane and limits
        self._elections = Elections(parts.find_owners)  # the VRRP elections that the change can disturb
        self._sources = ChangedSources(parts.look_up, parts.open_gateway)  # name servers and etcd
        self._began_at = parts.balancer.engine.clock()
        # The node before the change. These are placeholders until `begin` fills them in:
        self._old_written = parts.reloader.running.written
        self._old_services = ConfiguredServices(replace(parts.reloader.running.config, virtual_servers=()))
        self._old_traffic = Traffic(parts.balancer.writer.dataplane.name)
        self._old_checks: dict[CheckerState, CheckConfig] = {}
        self._before = NodeView()
        # The last sample (`_after`), the configuration that ran then, and how that differs from the old one:
        self._services = self._old_services
        self._changes = Changes()
        self._unaffected: set[ServiceKey] = set()
        self._after = NodeView()
        self._latest_counts: dict[ServiceKey, Counts] = {}
        self._required: list[Effect] = []  # the tests of a failed trial that this one must repeat

    async def begin(self, had_quorum: Collection[str] = ()) -> None:
        """Record the node before the change. `had_quorum` is `with_quorum()` of an interrupted attempt."""
        await self._wait_for_first_checks()
        async with self._reloader.lock:
            self._old_written = self._reloader.running.written
            self._old_services = await asyncio.to_thread(ConfiguredServices, self._reloader.running.config)
            self._services = self._old_services
            self._old_checks = self._checks.settings()
            await self._old_traffic.recall(self._old_services, self._parts.handshakes())
            # If the connections could not all be read, use the dataplane's counters where they are higher.
            if self._old_traffic.blind_spot:
                self._old_traffic.connections |= Counter(await self._counts.read_connections())
            await self._elections.recall(self._old_written)
            await self._old_traffic.probe(self._old_services, await self._find_affected_servers())
            reader = ServiceReader(self._old_traffic, self._old_traffic.clients)
            self._before = await self._build_view(reader, self._old_traffic, age=0.0)
        # If an interrupted trial is repeated, the services that worked before its first attempt count as up.
        services = {
            key: replace(service, is_up=True) if str(key) in had_quorum else service
            for key, service in self._before.services.items()
        }
        self._before = replace(self._before, services=services)

    def with_quorum(self) -> list[str]:
        return sorted(str(key) for key, service in self._before.services.items() if service.is_up)

    async def require(self, tests: Collection[Effect], config: Config) -> str:
        """Note the tests that the edit can still fail, and return why one cannot be repeated, or ""."""
        unaffected = set(map(str, await asyncio.to_thread(find_unaffected, self._old_written, config)))
        expected = config.global_defs.expected_problems
        remaining = set(map(str, (await asyncio.to_thread(ConfiguredServices, config)).blocks))
        # A probe goes only to servers whose path the edit may change, so the others cannot fail one.
        probed = await asyncio.to_thread(self._probed_services, config)
        self._required = [
            each
            for each in tests
            if each[0] != PROBE or each[1] in probed
            if each[1] not in unaffected and not is_expected(each, expected) and not is_gone(each, remaining)
        ]
        return unrepeated(self._required, self._before)

    def _probed_services(self, config: Config) -> set[str]:
        old = self._old_services
        return {str(key) for key, _ in ConfiguredServices(old.with_own_members(config)).affected_since(old)}

    async def _wait_for_first_checks(self) -> None:
        """Wait until every check has a verdict, at most MAX_FIRST_CHECK_TIME.

        After a start, servers count as up until they are checked. An old fault would then look like a new
        one.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + MAX_FIRST_CHECK_TIME
        await self._checks.start(self._checks.settings())  # runs the checks that have never run
        while self._checks.waiting_services():
            if loop.time() >= end:
                return
            await asyncio.sleep(POLL_INTERVAL)

    async def _find_affected_servers(self) -> list[Member]:
        """Return the running servers that will be probed after the change.

        They are probed before it too, so that an old fault is not blamed on the change.
        """
        if not self._old_traffic.is_visible:
            return []
        try:
            return await disk.run_reader(self._compare_with_files)
        except (ProgramReplaced, disk.DiskStalled):
            return []  # the reload is refused for the same reason

    def _compare_with_files(self) -> list[Member]:
        config = self._reloader.load_config(self._reloader.options).config
        if config is None:
            return []
        old = self._old_services
        # The files do not list the servers from DNS, so `with_own_members` adds those that run now.
        affected = islice(ConfiguredServices(old.with_own_members(config)).affected_since(old), MAX_PROBED)
        return [(key, endpoint) for key, endpoint in affected if endpoint in old.servers.get(key, ())]

    async def watch(self, seconds: float, accepted: Collection[Effect] = ()) -> TrialResult:
        """Return at the first failure, or when clients have been no worse off for `seconds`.

        `accepted` has the kind and the location of each failure that the operator has allowed.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        # An unanswered UDP flow counts as stuck only in a service that was `answering` before the change.
        traffic = Traffic(self._balancer.writer.dataplane.name, self._old_traffic.answering)
        reader = ServiceReader(traffic, self._old_traffic.clients)
        probes = _Probes(traffic, is_possible=self._old_traffic.is_visible)
        collectors: list[asyncio.Task[None]] = []
        pace = Pace(SAMPLING, share=SAMPLING.share, interval=POLL_INTERVAL, max_pause=MAX_PAUSE)
        try:
            while True:
                sample_began = loop.time()
                probes.forget_finished()
                # Test this before the sample, so that a trial ends only after it has evaluated all evidence.
                lacks_readings = traffic.is_visible and traffic.readings < MIN_READINGS
                is_first = not collectors
                after = await self._sample_node(reader, traffic, sample_began - began, is_first=is_first)
                after = replace(
                    after,
                    expected_problems=(*after.expected_problems, *accepted),
                    is_overdue=after.age >= seconds + MAX_OVERTIME,
                )
                self._after = after
                if is_first:
                    collectors = self._start_collectors(traffic)
                evaluation = await asyncio.to_thread(evaluate_change, self._before, after)
                if evaluation.failures:
                    return _result_of(evaluation)

                probes.start_due(after, self._services, self._changes)
                awaits_traffic = bool(probes.tasks) or lacks_readings
                is_complete = after.age >= seconds and not awaits_traffic and not evaluation.needs_time
                if after.is_overdue or is_complete:
                    if why := unrepeated(self._required, self._before, after):
                        return TrialResult(failure=why)
                    return _result_of(evaluation, *self._skipped_work(after, awaits_traffic=awaits_traffic))
                await asyncio.sleep(pace.after(loop.time() - sample_began))
        finally:
            await cancel_and_wait([*probes.tasks, *collectors])

    def _start_collectors(self, traffic: Traffic) -> list[asyncio.Task[None]]:
        """Start the tasks that collect evidence.

        On a busy node each reading takes a while. They run as tasks, so that they delay neither other
        findings nor changes of pools.
        """
        return [
            start_task(self._keep_reading_connections(traffic), "the connections of a trial"),
            start_task(self._keep_reading_counts(), "the counts of a trial"),
            start_task(self._elections.keep_asking(), "the elections of a trial"),
            start_task(self._sources.keep_asking(), "the name servers and etcd of a trial"),
        ]

    async def _keep_reading_counts(self) -> None:
        while True:
            self._latest_counts = await self._counts.read(self._services, self._changes.lowered_limits)
            await asyncio.sleep(COUNT_INTERVAL)

    async def _keep_reading_connections(self, traffic: Traffic) -> None:
        while True:
            members = await asyncio.to_thread(_servers_to_count, self._after, has_begun=traffic.has_begun)
            await traffic.count(self._services, members)
            await traffic.pause()

    async def _sample_node(
        self, reader: ServiceReader, traffic: Traffic, age: float, *, is_first: bool
    ) -> NodeView:
        """Return the node as it is now. `is_first` marks the first sample, which also prepares the
        trial.
        """
        async with self._reloader.lock:
            if is_first:
                await self._choose_what_to_watch()
            await self._update_changes()
            if is_first:
                # The view is discarded, but `reader` notes `was_in_pool` before new checks can fail a server.
                await self._build_view(reader, traffic, age)
                await self._checks.start(self._old_checks)  # runs the new and the changed checks
            return await self._build_view(reader, traffic, age)

    async def _choose_what_to_watch(self) -> None:
        written = self._reloader.running.written
        self._unaffected = await asyncio.to_thread(find_unaffected, self._old_written, written)
        self._elections.choose(self._old_written, written)
        self._sources.choose(self._old_written, written)

    async def _update_changes(self) -> None:
        """Compare the configurations again if the reload, or a later change of a pool, has replaced the
        running one."""
        config = self._reloader.running.config
        if config is self._services.config:
            return
        services = await asyncio.to_thread(ConfiguredServices, config)
        self._changes = await asyncio.to_thread(
            compare, self._old_services, services, self._old_traffic.clients, self._unaffected
        )
        self._services = services

    async def _build_view(self, reader: ServiceReader, traffic: Traffic, age: float) -> NodeView:
        unchecked = self._checks.waiting_services()
        services = await reader.read(
            self._services, self._balancer.services, self._changes, unchecked, self._latest_counts
        )
        return NodeView(
            services=services,
            unaffected=self._unaffected,
            addresses=_best_state_by_address(self._parts.addresses()),
            elections=self._elections.views(),
            unanswered=dict(self._sources.unanswered),
            problems=self._parts.problems(),
            expected_problems=self._services.config.global_defs.expected_problems,
            blind_spot=traffic.blind_spot,
            age=age,
        )

    def _skipped_work(self, after: NodeView, *, awaits_traffic: bool) -> list[str]:
        """Return what the trial has left out for lack of time."""
        lines = []
        if awaits_traffic:
            lines.append(f"the probes or the reading of connections have not ended after {after.age:.0f} s")
        if self._old_traffic.is_visible and len(self._changes.affected) > MAX_PROBED:
            lines.append(f"only {MAX_PROBED} of {len(self._changes.affected)} real servers were probed")
        return lines

    async def undo(self, go_back: Callable[[], Awaitable[None]]) -> None:
        """Roll back by calling `go_back`, and let withdrawn addresses and failed servers return at once."""
        settings = self._checks.settings()
        await go_back()
        self._parts.forget_withdrawals(self._began_at)
        await self._checks.start(settings)  # runs the checks whose settings the rollback has changed


class _Probes:
    """Decides when each affected server is probed after the change. The results go to `traffic`."""

    def __init__(self, traffic: Traffic, *, is_possible: bool) -> None:
        self.tasks: list[asyncio.Task[None]] = []
        self._traffic = traffic
        self._is_possible = is_possible
        self._probed: set[Member] = set()
        # For each address that this node did not serve: the trial's age when that was last seen.
        self._unserved_at: dict[Address, float] = {}

    def forget_finished(self) -> None:
        self.tasks = [task for task in self.tasks if not task.done()]

    def start_due(self, after: NodeView, services: ConfiguredServices, changes: Changes) -> None:
        """Start one task for the servers that are due, if there are any."""
        self._probed -= self._find_newly_routed(after)
        due = self._servers_to_probe(after, changes)
        if due:
            self._probed.update(due)
            self.tasks.append(start_task(self._traffic.probe(services, due), "the probes of a trial"))

    def _find_newly_routed(self, after: NodeView) -> set[Member]:
        """Return the servers to probe again, because this node has served their address for ROUTING_TIME.

        Until then the answers to its local addresses may rightly go to another node, so an earlier probe may
        have failed without a fault. If the address was last seen unserved at the age of 3 s, its servers are
        returned once, by the first sample from 5 s on.
        """
        for address, vip in after.addresses.items():
            if vip.state is not AddressState.SERVING:
                self._unserved_at[address] = after.age
        routed = {address for address, age in self._unserved_at.items() if after.age >= age + ROUTING_TIME}
        for address in routed:
            del self._unserved_at[address]
        return {
            (key, server) for key, server in self._probed if key.endpoint and key.endpoint.address in routed
        }

    def _servers_to_probe(self, after: NodeView, changes: Changes) -> list[Member]:
        """Return the servers that are due for their probe.

        Each is probed once, as soon as it may get clients. A server that still waits for its check need not
        be ready.
        """
        if not self._is_possible:
            return []
        return [
            (key, endpoint)
            for key, endpoint in islice(changes.affected, MAX_PROBED)
            if (key, endpoint) not in self._probed and after.services[key].servers[endpoint].was_in_pool
        ]


def _servers_to_count(view: NodeView, *, has_begun: bool) -> set[Member]:
    """Return the servers whose handshakes the next reading counts.

    The first reading covers all affected servers. Later ones cover only those that may get clients and have
    completed no handshake: one proves a server, so a busy service soon needs no more reading.
    """
    members = set()
    for key, service in view.services.items():
        if key in view.unaffected:
            continue
        for endpoint, server in service.servers.items():
            is_unproven = server.was_in_pool and not server.is_idle_backup and not server.completed
            if is_unproven or not has_begun:
                members.add((key, endpoint))
    return members


def _best_state_by_address(addresses: Collection[HeldAddress]) -> dict[Address, HeldAddress]:
    """Return each address once. If both BGP and VRRP manage it, keep the state with most traffic."""
    # `AddressState` lists the states from most traffic to least, and the last entry wins in the dict.
    order = list(AddressState)
    worst_first = sorted(addresses, key=lambda vip: order.index(vip.state), reverse=True)
    return {vip.address: vip for vip in worst_first}


def _result_of(evaluation: Evaluation, *skipped_work: str) -> TrialResult:
    if evaluation.failures:
        causes = [f"{problem}: {problem.remedy}" for problem in evaluation.failures]
        lines = dict.fromkeys(map(_expected_problem_line, evaluation.failures[:MAX_REPORTED]))
        consent = f"If this is meant, repeat with `--accept`, or add {' and '.join(lines)} to global_defs"
        shown = evaluation.failures[:MAX_REPORTED]
        effects = tuple(
            (problem.kind, location) for problem in shown for location in sorted(problem.all_places)
        )
        failure = ". ".join((*_first_lines(causes), consent))
        return TrialResult(failure=failure, effects=effects, tests=tests_of(shown))
    return TrialResult(unverified=(*_first_lines(list(map(str, evaluation.unverified))), *skipped_work))


def _expected_problem_line(problem: Problem) -> str:
    """Return the `expected_problem` line that would make a trial accept this failure.

    The line names all locations of the problem, or none if there are more than MAX_REPORTED.
    """
    locations = sorted(problem.all_places - {""})
    named = [f'"{location}"' for location in locations] if len(locations) <= MAX_REPORTED else []
    return f"`{' '.join(('expected_problem', problem.kind, *named))}`"


def _first_lines(lines: list[str]) -> list[str]:
    if len(lines) <= MAX_REPORTED:
        return lines
    return [*lines[:MAX_REPORTED], f"and {len(lines) - MAX_REPORTED} more"]
