"""The features of the daemon as an ordered list. To add one, write a package with a `Component` and add it to
`create_components`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from keepalive_py.announcer.component import Announcer
from keepalive_py.announcer.service_status import ServiceSource
from keepalive_py.announcer.vip_addresses import DriftHandler
from keepalive_py.client_address.component import ModuleKeeper
from keepalive_py.client_address.ebpf.inserter import OptionInserter
from keepalive_py.cluster.component import ClusterComponent
from keepalive_py.cluster.membership import NodeParts
from keepalive_py.cluster.nodes import NodeDescription
from keepalive_py.cluster.server_health import health_of
from keepalive_py.cluster.switch import FileSwitch
from keepalive_py.component import Component
from keepalive_py.config.blocks.reconcile import DriftPolicy
from keepalive_py.config.model import Config
from keepalive_py.control.backend import Configurations
from keepalive_py.daemon.auto_priority import AutoPriority
from keepalive_py.daemon.balancer.bound_addresses import BoundAddresses
from keepalive_py.daemon.balancer.ha_suspend import HaSuspend
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.balancer.new_checks import run_new_checks
from keepalive_py.daemon.overrides.cluster_drains import ClusterDrains
from keepalive_py.daemon.reload.ignored_settings import IgnoredSettings
from keepalive_py.daemon.reload.reload_time import ReloadTimeFile
from keepalive_py.dataplane.drift import VIP_MOVED
from keepalive_py.dataplane.former import FormerDataplane
from keepalive_py.dataplane.fullnat.local_addresses import LocalAddresses
from keepalive_py.dataplane.fullnat.patched_kernel import PatchedKernel, forwarder_of
from keepalive_py.dataplane.kernel_settings import KernelSettings
from keepalive_py.dataplane.nftables.component import NftablesOptions
from keepalive_py.dataplane.session_rules.component import SessionRules
from keepalive_py.dataplane.table_sizes import TableSizes
from keepalive_py.diagnosis.component import Diagnosis, DiagnosisSource
from keepalive_py.health.events import Event
from keepalive_py.node.component import Node
from keepalive_py.notify.notifier import Notifier
from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.vrrp.component import VrrpComponent, VrrpOptions

__all__ = ["Components", "create_components"]

C = TypeVar("C", bound=Component)


class Components:
    """Calls each component in turn. An exception of one is logged and does not reach the others."""

    def __init__(self) -> None:
        self._components: list[Component] = []

    def add(self, *components: Component) -> None:
        self._components += components

    def __iter__(self) -> Iterator[Component]:
        return iter(self._components)

    def get(self, kind: type[C]) -> C:
        """Return the component of this class. Raises StopIteration."""
        return next(component for component in self if isinstance(component, kind))

    async def prepare(self, config: Config) -> None:
        for component in self:
            with log.guard(component.name):
                await component.prepare(config)

    async def configure(self, config: Config) -> None:
        for component in self:
            with log.guard(component.name):
                await component.configure(config)

    def on_events(self, events: Sequence[Event]) -> None:
        """Pass the events one by one: an exception must not lose the notifications for the others.

        Without events the table alone has changed."""
        listeners = [each for each in self if type(each).on_events is not Component.on_events]
        batches: list[tuple[Event, ...]] = [(event,) for event in events]
        for batch in batches or [()]:
            for component in listeners:
                with log.guard(component.name):
                    component.on_events(batch)

    def status(self) -> dict[str, Mapping[str, Any]]:
        """Return the status of each component by its name; {} if it failed."""
        status: dict[str, Mapping[str, Any]] = {}
        for component in self:
            status[component.name] = {}
            with log.guard(component.name):
                status[component.name] = component.status()
        return status

    def problems(self) -> list[Problem]:
        """Return the problems of all components, the critical ones first."""
        problems: list[Problem] = []
        for component in self:
            own = [Problem("internal_error", "its state is unknown", component.name, remedy="see the log")]
            with log.guard(component.name):
                own = list(component.problems())
            problems += own
        return sorted(problems, key=lambda problem: problem.severity is not Severity.CRITICAL)

    async def release(self, *, keep_table: bool) -> None:
        """Release in reverse order: the control API goes first, so that no request arrives during the
        stop."""
        for component in reversed(self._components):
            with log.guard(component.name):
                await component.release(keep_table=keep_table)

    async def close(self, *, keep_table: bool) -> None:
        """Close in order: notifications and webhooks go last, because the others still cause some."""
        for component in self:
            with log.guard(component.name):
                await component.close(keep_table=keep_table)


def create_components(
    balancer: LoadBalancer,
    notifier: Notifier,
    state: StateDirectory,
    request_reload: Callable[[], None],
    vrrp_options: VrrpOptions,
    configurations: Configurations,
) -> list[Component]:
    """Return the features in the order in which they start."""
    dataplane, writer = balancer.writer.dataplane, balancer.writer
    modules = ModuleKeeper(state, lambda: balancer.on_change())
    source = ServiceSource(
        clock=balancer.engine.clock,
        services=lambda: balancer.services,
        table=lambda: writer.mirror.present,
        is_table_synced=lambda: writer.is_synced,
        fwmarks=lambda: balancer.desired.fwmarks,
        module_status=modules.standing,
    )
    drift = DriftHandler(
        lambda: writer.policy.drift is DriftPolicy.REPAIR, lambda text: writer.drift.count(VIP_MOVED, text)
    )
    node = Node(state)
    diagnosis = Diagnosis(
        DiagnosisSource(writer, source.fwmarks, lambda: balancer.running.loaded.diagnostics), node
    )
    announcer = Announcer(source, dataplane, drift, balancer.event_log, balancer.statistics.events, node)
    balancer.on_change = announcer.wake
    settings = KernelSettings(dataplane)
    vrrp = VrrpComponent(
        balancer.event_log, notifier, balancer.engine.launcher, balancer.event_checks.bfd,
        lambda: balancer.services, settings.on_vrrp_role, vrrp_options, node,
    )  # fmt: skip
    node.holders += [announcer, vrrp]
    replicator = SessionReplicator(forwarder_of(dataplane), state)
    description = NodeDescription(
        lambda: balancer.services,
        node.addresses,
        lambda: replicator.published_address,
        configurations,
    )
    switch = FileSwitch(lambda: balancer.services, configurations, lambda: run_new_checks(balancer))
    cluster = ClusterComponent(
        NodeParts(
            balancer.overrides,
            description,
            switch,
            state,
            configurations,
            replicator.on_nodes,
            lambda endpoints: health_of(balancer.services, endpoints),
            lambda: node.drains.of(None, time.time()),
        )  # fmt: skip
    )
    node.on_change = lambda: cluster.on_events(())
    cluster_drains = ClusterDrains(balancer)
    description.completed_drains, cluster_drains.on_change = cluster_drains.completed, node.on_change
    bound = BoundAddresses(lambda: balancer.services, dataplane.name, state.path, node)
    node.holders.append(bound)
    return [
        node,
        settings,
        FormerDataplane(dataplane, state),
        NftablesOptions(dataplane.name),
        SessionRules(dataplane, lambda: balancer.desired.fwmarks),
        TableSizes(dataplane.name),
        # Before the announcer, which may wait for a drain: the addresses decide which services are checked.
        HaSuspend(balancer),
        modules,  # before the announcer, which asks for their state
        OptionInserter(forwarder_of(dataplane), state),
        PatchedKernel(dataplane),
        # Before the announcer, too: a node needs its copies before it gets traffic.
        replicator,
        diagnosis,  # before the announcer and VRRP, which take no address that cannot be forwarded
        announcer,
        vrrp,
        # After the announcer, which withdraws services while their local addresses are still there.
        LocalAddresses(dataplane.name, state.path),
        balancer.event_checks,
        balancer.overrides,
        balancer.flow_expiry,
        cluster_drains,
        bound,
        IgnoredSettings(balancer.running, dataplane.service_options),
        cluster,  # after the overrides, which it changes
        ReloadTimeFile(request_reload),
        AutoPriority(),
        # After all that cause events: its scripts and mails are the last to end.
        notifier,
    ]
