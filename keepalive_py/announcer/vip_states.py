"""Decide which virtual addresses are announced, and whether the local routes go with them.

The announcer's task calls `evaluate` after each change. For each address, `health.eligibility` says whether
it can be served, and its state machine (`policy`) applies delays, drains and damping. The result is
`announcement`, which `vip_addresses` puts into the kernel.

The *local routes* attract the real servers' answers to FULLNAT's local addresses; see the module
`announcement`. An address is *visible* while its route is exported. As the *last resort*, it is exported with
a lower preference. A *damped* address is held back because it was withdrawn too often.

Besides its services, an address needs the *uplinks* and the kernel *modules* that the configuration names,
and must have no *blocker*: a reason why this node cannot forward its traffic.

Two faults only lower a route, because all nodes may share them: a missing learned default route, and a
service that is *stranded* by a drain and a failure. A withdrawal would then take the address from the clients
that can still be served, and end the connections of the drained servers. If the routing daemon cannot lower
routes, the first fault withdraws the address, and the second changes nothing. The first also withdraws an
address whose services would lower it anyway.

    evaluate
      work queue              picks the addresses whose inputs have changed, or that have a timer
      _evaluate_address       services, uplinks, modules -> eligibility -> VipPolicy -> state
      _update_announcement    states, network probe -> announcement; only if `_Staleness` asks for it
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from keepalive_py.announcer.announcement import Announcement, LocalRoutes, decide, local_routes_of
from keepalive_py.announcer.drains import ConnectionMonitor
from keepalive_py.announcer.network_probe import ProbeTargets
from keepalive_py.announcer.new_services import NewServices
from keepalive_py.announcer.policy import VISIBLE, Timing, VipObservation, VipPolicy, VipState
from keepalive_py.announcer.reporter import Reporter
from keepalive_py.announcer.routes_for_checks import RoutesForChecks
from keepalive_py.announcer.routing.client import Exports
from keepalive_py.announcer.service_status import ServiceSource, ServiceStatusReader, modules
from keepalive_py.announcer.vip_problems import damping_text, problems_of
from keepalive_py.announcer.vips import Vip, vips_of
from keepalive_py.announcer.work_queue import WorkQueue
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.health.eligibility import (
    Eligibility,
    EligibilityReason,
    ServiceStatus,
    Tristate,
    VipStatus,
    eligibility,
    without_stranding,
)
from keepalive_py.net import Address
from keepalive_py.node.component import Node
from keepalive_py.node.drains import Drain
from keepalive_py.plan.desired import local_addresses
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem
from keepalive_py.system import clocks, log

# The reasons for ineligibility that mean a lack of working real servers. TABLE is among them because
# overrides can remove all servers from the table while the quorum is still met.
SERVER_REASONS: Final = (EligibilityReason.QUORUM, EligibilityReason.DRAINED, EligibilityReason.TABLE)


class _Staleness:
    """Decides when the two cached results of `VipStates` are rebuilt: the announcement, and the status."""

    def __init__(self) -> None:
        self.needs_announcement = True
        self.stale_rows: set[Address] = set()  # of the status
        self._exports_in_rows: Exports | None = None  # None: no status was built for this configuration
        self._outcomes: dict[Address, tuple[VipState, Tristate, bool]] = {}

    def needs_all_rows(self, exports: Exports) -> bool:
        return exports != self._exports_in_rows

    def on_configured(self) -> None:
        self._outcomes = {}
        self._exports_in_rows = None

    def on_evaluating(self, addresses: Iterable[Address], *, are_all: bool) -> None:
        self.stale_rows.update(addresses)
        if are_all:  # the configuration or a shared input may have changed
            self.needs_announcement = True

    def on_evaluated(self, address: Address, state: VipState, eligible: Tristate, *, is_damped: bool) -> None:
        outcome = (state, eligible, is_damped)
        if outcome != self._outcomes.get(address):
            self._outcomes[address] = outcome
            self.needs_announcement = True

    def on_local_route_inputs_changed(self) -> None:
        self.needs_announcement = True

    def on_announcement_built(self) -> None:
        self.needs_announcement = False

    def on_rows_built(self, exports: Exports) -> None:
        self._exports_in_rows = dict(exports)
        self.stale_rows.clear()


class VipStates:
    """The state of every virtual address, and the reasons for it."""

    def __init__(
        self, source: ServiceSource, node: Node, connections: ConnectionMonitor, reporter: Reporter
    ) -> None:
        # The results.
        self.policies: dict[Address, VipPolicy] = {}
        self.announcement = Announcement()
        self.new_services = NewServices({})  # those that do not count until they have worked once
        # The local routes, and the part that keeps them announced while only health checks need them.
        self._local_routes = LocalRoutes()
        self._routes_for_checks = RoutesForChecks()
        # The sources of the inputs, and the log.
        self._source = source
        self._node = node
        self._connections = connections
        self._reporter = reporter
        # The configuration. `_config` is None from `freeze_services` until the next `configure`.
        self._block = BgpAnnouncer()
        self._config: Config | None = None
        self._vips: dict[Address, Vip] = {}
        self._services = self._new_service_reader()
        # The state of the evaluation. `_starting_since` has the new addresses that wait for their first
        # checks.
        self._eligibilities: dict[Address, Eligibility] = {}
        # Whether each address could be served but for the faults that only lower its route.
        self._fitness: dict[Address, Tristate] = {}
        self._blockers: Collection[Address] = ()  # the addresses whose blocker withdraws them
        self._starting_since: dict[Address, float] = {}
        self._removal_drains: dict[Address, Drain] = {}  # addresses that a stop or reload is withdrawing
        # The status of the services, frozen by `freeze_services`.
        self._frozen_services: dict[Address, list[ServiceStatus]] = {}
        # Its `pending` addresses are evaluated in every round, because they can change without an event.
        self._work_queue = WorkQueue({})
        self._staleness = _Staleness()
        self._status_rows: dict[str, Any] = {}  # by address

    def _new_service_reader(self) -> ServiceStatusReader:
        return ServiceStatusReader(
            self._source,
            sorry_counts=self._block.sorry_counts,
            initial_check_timeout=self._block.initial_check_timeout,
        )

    def configure(
        self, config: Config, block: BgpAnnouncer, announced_by_host: Iterable[Address] = ()
    ) -> None:
        """Take the addresses of a configuration.

        A new address that is announced already keeps that state until it is evaluated. It may have been
        announced by an earlier daemon, or be among `announced_by_host`, which the host itself has put on the
        announcer's interface.
        """
        change = self.pool_change_to(config)
        # A shortcut if only real servers differ, and the reader still has the daemon's list of services.
        if change is not None and self._services.is_current:
            self._services.restart_waiting(change.indexes)  # their `initial_check_timeout` begins again
            self.follow_pools(change)
            return
        self._config = config
        announced = {**dict.fromkeys(announced_by_host, VipState.ANNOUNCED), **self.announcement.vips}
        self._block = block
        previous = self._services
        self._services = self._new_service_reader()
        self._services.inherit_waiting_times(previous)
        vips = vips_of(config, block, self._source.fwmarks())
        self.new_services.configure(self._vips, vips)
        self._starting_since = self._start_times(vips)
        self._vips = vips
        self._work_queue = WorkQueue(self._vips)
        self._staleness.on_configured()
        self._local_routes = local_routes_of(config, self._vips)
        self._removal_drains.clear()
        self._frozen_services.clear()
        self._rebuild_policies(announced)

    def _start_times(self, vips: Iterable[Address]) -> dict[Address, float]:
        """Return since when each of these addresses waits for its first checks, if it does."""
        times = {}
        for address in vips:
            if address in self._starting_since:
                times[address] = self._starting_since[address]
            elif address not in self._vips:
                times[address] = self._source.clock()
        return times

    def _rebuild_policies(self, initial_states: Mapping[Address, VipState]) -> None:
        """Give each configured address a state machine, and forget the others."""
        block = self._block
        timing = Timing(
            block.announce_after, block.withdraw_after, block.hold_down, block.half_life, block.drain_time
        )
        known = self.policies
        self.policies = {}
        for address in self._vips:
            policy = known.get(address) or self._new_policy(address, timing, initial_states.get(address))
            policy.timing = timing
            self.policies[address] = policy
        for address in self._eligibilities.keys() - self._vips.keys():
            del self._eligibilities[address], self._fitness[address]

    @property
    def configured(self) -> Mapping[Address, Vip]:
        return self._vips

    def pool_change_to(self, config: Config) -> PoolChange | None:
        """Return the change if `config` alters only real servers, or else None.

        After such a change, only the addresses of the changed services have to be evaluated.
        """
        return None if self._config is None else PoolChange.between(self._config, config)

    def follow_pools(self, change: PoolChange) -> None:
        """Take a change of real servers. It can change the local routes, because a service uses its local
        addresses only while it has a server with FULLNAT."""
        if self._config is not None:  # it stays None while the services are frozen
            self._config = change.config
        if change.alters(lambda config: [local_addresses(vs, config) for vs in config.virtual_servers]):
            self._local_routes = local_routes_of(change.config, self._vips)
            self._staleness.on_local_route_inputs_changed()
        # While only health checks need the local routes, a probe of the network decides whether they stay.
        may_need_probe = self.probe_targets or not self.announcement.has_local_routes
        if self._local_routes.ranges and may_need_probe:
            self._staleness.on_local_route_inputs_changed()  # the probe needs the new servers

    def freeze_services(self) -> None:
        """Freeze the status of the services until the next `configure`, while a reload replaces them.

        Changes of uplinks and drains still take effect.
        """
        self._frozen_services = {address: self._services.services(vip) for address, vip in self._vips.items()}
        self._services.snapshot_configuration()  # for `inherit_waiting_times` in the next `configure`
        self._config = None

    def _new_policy(self, address: Address, timing: Timing, state: VipState | None) -> VipPolicy:
        if state is None or state not in VISIBLE:
            return VipPolicy(timing, self._source.clock())
        text = f"VIP {address} is already {state.value}, keeping it"
        self._reporter.log_event("vip_adopted", text, vip=address)
        return VipPolicy(timing, self._source.clock(), state)

    def withdraw(self, addresses: Iterable[Address]) -> None:
        """Drain these addresses, and keep them withdrawn until the next configuration."""
        drain = Drain(by="keepalive-py", reason="stop or reload", created_at=clocks.now())
        self._removal_drains.update(dict.fromkeys(addresses, drain))

    def stop(self, *, keep_table: bool) -> None:
        """Decide on the local routes for the time after the daemon has stopped.

        Without the daemon, the node cannot fetch the replicated connections of other nodes. So the routes
        stay only for those of their `users` (the addresses with FULLNAT) that stay in service.
        """
        self._routes_for_checks.is_stopping = True
        idle = {address for address, policy in self.policies.items() if policy.state not in VISIBLE}
        self._local_routes = replace(
            self._local_routes, users=self._local_routes.users - idle if keep_table else frozenset()
        )
        self._update_announcement()

    def any_visible(self, addresses: Iterable[Address]) -> bool:
        return any(self.policies[address].state in VISIBLE for address in addresses)

    def states(self) -> dict[Address, VipState]:
        return {address: policy.state for address, policy in self.policies.items()}

    def blocker_of(self, address: Address) -> str:
        """Return why an address may not be announced, or ""."""
        result = self._eligibilities.get(address)
        return str(result) if result is not None and result.answer is Tristate.NO else ""

    def is_undecided(self, address: Address) -> bool:
        result = self._eligibilities.get(address)
        return result is not None and result.answer is Tristate.UNKNOWN

    def draining_services(self) -> dict[Address, Collection[ServiceKey]]:
        """Return the keys in IPVS of the services of draining addresses."""
        return {
            address: {target.table_key for target in self._vips[address].targets}
            for address in self._work_queue.pending
            if self.policies[address].state is VipState.DRAINING
        }

    def next_deadline(self) -> float:
        """Return when to call `evaluate` again if nothing else changes, or infinity."""
        now = self._source.clock()
        deadlines = (self.policies[address].next_deadline(now) for address in self._work_queue.pending)
        return min([*deadlines, self._services.next_deadline()])

    def evaluate(self, uplinks: Mapping[str, Tristate], *, has_last_resort: bool = False) -> bool:
        """Change the states that are due, and return whether the announcement has changed. `uplinks`: whether
        each is up. `has_last_resort`: whether the routing daemon can lower the preference of a route."""
        self._routes_for_checks.has_uplink = not uplinks or any(
            is_up is not Tristate.NO for is_up in uplinks.values()
        )
        doubtful = self._node.fitness.doubtful if has_last_resort else ()
        self._blockers = self._routes_for_checks.blockers = self._node.blockers.keys() - doubtful
        module_states = modules(self._block.modules, self._source.module_status)
        drains = self._node.drains.active(clocks.now())
        # The inputs that all addresses share. If any of them has changed, all addresses are evaluated.
        shared = (
            dict(uplinks),
            module_states,
            has_last_resort,
            self._node.fitness,
            drains,
            dict(self._removal_drains),
        )
        chosen = self._work_queue.choose(self._source.take_changed(), shared)
        self._staleness.on_evaluating(chosen, are_all=len(chosen) == len(self.policies))
        # Each chosen address stays pending until `_evaluate_address` finds that nothing is due for it. So
        # after an exception, the remaining addresses are evaluated in the next round.
        self._work_queue.pending.update(chosen)
        for address in chosen:
            self._evaluate_address(address, uplinks, module_states, has_last_resort=has_last_resort)
        if not self._staleness.needs_announcement:
            return False
        return self._update_announcement()

    def _update_announcement(self) -> bool:
        """Derive the announcement from the states of the addresses, and return whether it has changed."""
        before = self.announcement
        now = self._source.clock()
        fitness = dict(self._fitness)
        for address, policy in self.policies.items():
            if policy.is_damped(now):
                fitness[address] = Tristate.NO
        self.announcement = decide(
            self.states(),
            fitness,
            self._blockers,
            self._local_routes,
            had_local_routes=before.has_local_routes,
        )
        self.announcement = self._routes_for_checks.apply(
            self.announcement, self._local_routes, self._config, had_local_routes=before.has_local_routes
        )
        if self._local_routes.ranges and self.announcement.has_local_routes != before.has_local_routes:
            log.info(f"Local routes are {self._local_state.replace('_', ' ')}")
        self._staleness.on_announcement_built()
        return self.announcement != before

    @property
    def probe_targets(self) -> ProbeTargets | None:
        return self._routes_for_checks.probe_targets

    def take_probe_result(self, result: Tristate) -> None:
        if result is not self._routes_for_checks.probe_result:
            self._routes_for_checks.probe_result = result
            self._staleness.on_local_route_inputs_changed()

    @property
    def _local_state(self) -> str:
        return "announced" if self.announcement.has_local_routes else "not_announced"

    def _evaluate_address(
        self,
        address: Address,
        uplinks: Mapping[str, Tristate],
        module_states: Mapping[str, Tristate],
        *,
        has_last_resort: bool,
    ) -> None:
        """Compute the eligibility of one address, and advance its state machine."""
        vip = self._vips[address]
        policy = self.policies[address]
        blocker = self._node.blockers.get(address, "")
        services = self._frozen_services[address] if self._frozen_services else self._services.services(vip)
        awaited = self._services_awaiting_checks(vip)
        status = VipStatus(
            self._without_unproven_services(vip, services),
            vip.at_least,
            uplinks,
            module_states,
            blocker,
            awaited,
        )
        # The status without the faults that only lower the route.
        lenient = without_stranding(status)
        if blocker and address not in self._blockers:
            lenient = replace(lenient, blocker="")
        result = lenient_result = eligibility(lenient)
        if has_last_resort and lenient is not status:
            result = eligibility(status)
        self._eligibilities[address] = result
        self._fitness[address] = lenient_result.answer

        # An eligible address may also be the last resort. With `rule auto` (`at_least` is None), one working
        # service is enough for that. None means that the routing daemon cannot lower the preference.
        may_be_last_resort = lenient_result.answer if has_last_resort else None
        if has_last_resort and blocker:
            # Failed services lower the other nodes' routes too, and this node must not share their clients.
            may_be_last_resort = eligibility(replace(status, blocker=lenient.blocker)).answer
        elif may_be_last_resort is Tristate.NO and vip.at_least is None:
            may_be_last_resort = eligibility(replace(lenient, at_least=1)).answer
        drain = self._drain_of(address)
        is_quiet = self._connections.is_quiet(address, self._block.drain_quiet)
        before = policy.state
        observation = VipObservation(
            eligible=result.answer,
            drained=drain is not None,
            quiet=is_quiet,
            usable=may_be_last_resort,
            lacks_servers=result.why in SERVER_REASONS,
        )
        now = self._source.clock()
        has_new_state = policy.evaluate(observation, now)

        fitness = lenient_result.answer
        self._staleness.on_evaluated(address, policy.state, fitness, is_damped=policy.is_damped(now))
        if has_new_state:
            self._log_change(address, before, result, drain)
        elif not awaited and not self.new_services.of(address) and _is_at_rest(policy, services, now):
            self._work_queue.pending.discard(address)

    def _services_awaiting_checks(self, vip: Vip) -> list[str]:
        """Return the services whose first checks a new address waits for. Once empty, it stays so."""
        since = self._starting_since.get(vip.address)
        if since is None:
            return []
        awaited = self._services.awaited(vip, self._source.clock() - since)
        if not awaited:
            del self._starting_since[vip.address]
        return awaited

    def _without_unproven_services(self, vip: Vip, services: list[ServiceStatus]) -> list[ServiceStatus]:
        """Return the `services` of an address without the new ones that have not worked yet."""
        new = self.new_services.of(vip.address)
        if not new:
            return services
        if not self._frozen_services:
            for target in vip.targets:
                if target.name in new and self._services.works(target):
                    self.new_services.note_working(vip.address, target.name)
        left_out = self.new_services.left_out(vip)
        named = zip(vip.service_names, services, strict=True)
        return [service for name, service in named if name not in left_out]

    def _drain_of(self, address: Address) -> Drain | None:
        return self._removal_drains.get(address) or self._node.drains.of(address, clocks.now())

    def _log_change(
        self, address: Address, before: VipState, result: Eligibility, drain: Drain | None
    ) -> None:
        policy = self.policies[address]
        text = f"VIP {address} {before.value} -> {policy.state.value} ({result})"
        if drain is not None:
            text += f", drained by {drain.by or 'unknown'}" + (f": {drain.reason}" if drain.reason else "")
        if damping_text(policy, self._source.clock()):
            text += ", damped"
        self._reporter.log_event(f"vip_{policy.state.value}", text, vip=address, reason=result.why.value)

    def problems(self) -> Iterator[Problem]:
        for address, policy in self.policies.items():
            result = self._eligibilities.get(address)
            if result is not None:
                yield from problems_of(address, policy, result, self._source.clock)

    def status(self, exports: Exports) -> dict[str, Any]:
        """Return the addresses as JSON. `exports` are the exported addresses by session."""

        def rows_of(addresses: Iterable[Address]) -> dict[str, Any]:
            return {str(address): self._vip_status(address, exports) for address in addresses}

        if self._staleness.needs_all_rows(exports) or not self.policies:
            self._status_rows = rows_of(self.policies)
        else:
            self._status_rows = self._status_rows | rows_of(self._staleness.stale_rows)
        self._staleness.on_rows_built(exports)
        return self._status_rows

    def local_status(self, exports: Exports) -> list[dict[str, Any]]:
        return [
            {
                "prefix": str(prefix),
                "state": self._local_state,
                "exported_to": sorted(
                    name for name in exports if self._local_routes.covering(prefix, exports[name])
                ),
            }
            for prefix in self._local_routes.all
        ]

    def _vip_status(self, address: Address, exports: Exports) -> dict[str, Any]:
        policy = self.policies[address]
        drain = self._drain_of(address)
        reasons = [damping_text(policy, self._source.clock()), str(self._eligibilities.get(address, ""))]
        left_out = self.new_services.left_out(self._vips[address])
        if left_out:
            reasons.append(f"not counted until it has worked once: {', '.join(sorted(left_out))}")
        return {
            "state": policy.state.value,
            "why": "; ".join(filter(None, reasons)),
            "damped": policy.is_damped(self._source.clock()),
            "drained_by": "" if drain is None else drain.by,
            "drain_reason": "" if drain is None else drain.reason,
            "exported_to": sorted(name for name, exported in exports.items() if address in exported),
        }


def _is_at_rest(policy: VipPolicy, services: Iterable[ServiceStatus], now: float) -> bool:
    """Return whether an address needs no evaluation until one of its inputs changes.

    Its services must be checked and in the table, because neither the first result of a check nor the end of
    the table's pending changes always sends an event.
    """
    is_known = all(service.all_checked and service.in_table is not None for service in services)
    return is_known and policy.next_deadline(now) == math.inf and not policy.is_damped(now)
