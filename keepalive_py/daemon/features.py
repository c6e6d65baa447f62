"""The features of the daemon that need virtual servers or a block of their own. To add one, write a package
with a `Component` and add it to `add_features`.

A node that only runs VRRP does not import this module until a reload or a reader of the status needs it.
"""

from __future__ import annotations

import time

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
from keepalive_py.config.blocks.reconcile import DriftPolicy
from keepalive_py.control.backend import Configurations
from keepalive_py.daemon.balancer.bound_addresses import BoundAddresses
from keepalive_py.daemon.balancer.ha_suspend import HaSuspend
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.balancer.new_checks import run_new_checks
from keepalive_py.daemon.components import Components
from keepalive_py.daemon.overrides.cluster_drains import ClusterDrains
from keepalive_py.daemon.reload.ignored_settings import IgnoredSettings
from keepalive_py.dataplane.drift import VIP_MOVED
from keepalive_py.dataplane.former import FormerDataplane
from keepalive_py.dataplane.fullnat.local_addresses import LocalAddresses
from keepalive_py.dataplane.fullnat.patched_kernel import PatchedKernel, forwarder_of
from keepalive_py.dataplane.nftables.component import NftablesOptions
from keepalive_py.dataplane.session_rules.component import SessionRules
from keepalive_py.dataplane.table_sizes import TableSizes
from keepalive_py.diagnosis.component import Diagnosis, DiagnosisSource
from keepalive_py.node.component import Node
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.vrrp.component import VrrpComponent

__all__ = ["add_features"]


def add_features(
    components: Components, balancer: LoadBalancer, state: StateDirectory, configurations: Configurations
) -> None:
    """Put the features between those of `create_components`, in the order in which they start."""
    node, vrrp = components.get(Node), components.get(VrrpComponent)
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
    diagnosis = Diagnosis(
        DiagnosisSource(writer, source.fwmarks, lambda: balancer.running.loaded.diagnostics), node
    )
    announcer = Announcer(source, dataplane, drift, balancer.event_log, balancer.statistics.events, node)
    balancer.on_change = announcer.wake
    node.holders.insert(0, announcer)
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
    components.insert(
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
        before=vrrp,
    )
    # After the announcer, which withdraws services while their local addresses are still there.
    components.insert(LocalAddresses(dataplane.name, state.path), before=balancer.event_checks)
    # After the overrides, which the cluster changes.
    components.insert(cluster_drains, bound, cluster, before=components.get(IgnoredSettings))
