"""List the overrides for the API, each with the number of its real servers and of their connections.

An `Override` drains, disables or weights the real servers that its `Key` names. `keepalive-ctl drain --wait`
polls this list until `remaining` is 0. `Remaining` is that count of connections, or None with the reason why
the count is not known yet. Several overrides can have the same key, or *target*: iterating over `Overrides`
yields them all, and `by_key` has the one that prevails.

The `SnapshotContext` has the kernel's counters, and the `Selector` the request's filter. `Targets` knows
which virtual servers the caller may see: a *team* is an API token that is limited to some of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from keepalive_py import shapes
from keepalive_py.cluster.membership import Membership
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.components import Components
from keepalive_py.daemon.overrides.cluster_drains import drain_name
from keepalive_py.daemon.overrides.remaining import Remaining, count_remaining, read_counters
from keepalive_py.daemon.overrides.successors import Successors
from keepalive_py.daemon.overrides.targets import ALL_SERVICES, Targets, matches_server
from keepalive_py.daemon.overrides.udp_flows import UdpFlows
from keepalive_py.daemon.status.snapshot import SnapshotContext, server_counters, slots_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.override import Action, Key, Override, Overrides
from keepalive_py.net import Address
from keepalive_py.plan.selection import Selector
from keepalive_py.system.switch_interval import TimeSlice
from keepalive_py.vrrp.component import InstanceView

__all__ = ["OverrideListing"]

COUNTED: Final = ("active_connections", "inactive_connections")


class OverrideListing:
    """The list as one caller sees it. `membership` is None outside a cluster, and `names` unless the caller
    is a team."""

    def __init__(
        self,
        balancer: LoadBalancer,
        membership: Membership | None,
        names: frozenset[str] | None,
        components: Components,
    ) -> None:
        self._balancer = balancer
        self._membership = membership
        self._store = balancer.overrides
        self._targets = Targets(balancer, names)
        self._successors = components.get(Successors)
        self._udp_flows = components.get(UdpFlows)

    async def describe(self, context: SnapshotContext, selector: Selector) -> list[shapes.ListedOverride]:
        """Return the overrides, each with the number of its servers and of their connections."""
        overrides = self._store.overrides
        counts: dict[Key, Counter[str]] = {key: Counter() for key in overrides.by_key}
        if counts:
            await self._count_servers(context, overrides, counts)
        # DPVS has counters of traffic, but none of open connections.
        has_counts = all(counted.knows_open_connections for counted in context.counters.values())
        selected = self._select_overrides(overrides, selector, counts)
        remaining_of_selected = await self._count_remaining(selected, context)
        has_own_drain = any(each.action is Action.DRAIN and not each.cluster for each in selected)
        elsewhere = await self._successors.mastered_elsewhere() if has_own_drain else []
        return [
            {
                **override.as_json(),
                # An override is covered if another one with the same key prevails.
                "covered": override != overrides.by_key.get(override.key),
                "service_name": self._balancer.name_of(override.service),
                "servers": counts[override.key]["servers"],
                "active_connections": counts[override.key]["active_connections"] if has_counts else None,
                "inactive_connections": counts[override.key]["inactive_connections"] if has_counts else None,
                "remaining": remaining.connections,
                "obstacle": remaining.blocker,
                "flows_cut": self._udp_flows.cut_by(override, self._targets.visible_services),
                "mastered_elsewhere": self._instances_with(override, elsewhere),
            }
            for override, remaining in zip(selected, remaining_of_selected, strict=True)
        ]

    def elsewhere(self, selector: Selector) -> list[shapes.Json]:
        """Return the overrides in which a node differs from its cluster, but for this node's local ones."""
        if self._membership is None:
            return []
        found = [(override, "ended_on", self._membership.node) for override in self._store.hidden]
        drains = []
        for peer in self._membership.peers():
            found += [(override, "only_on", peer.name) for override in peer.local]
            found += [(override, "ended_on", peer.name) for override in peer.hidden]
            drains += [{**row, "only_on": peer.name} for row in peer.drain_rows()]
        is_narrowed = selector.service or self._targets.team_services is not None
        rows: list[shapes.Json] = [
            {**override.as_json(), field: node}
            for override, field, node in found
            if (not selector.server or matches_server(selector.server, override.server))
            and (not is_narrowed or any(selector.has(each.vs) for each, _ in self._targets.under(override)))
        ]
        return rows if is_narrowed or selector.server else [*rows, *drains]

    def _instances_with(self, override: Override, instances: Sequence[InstanceView]) -> list[str]:
        """Return the instances that have an address of the services of a drain that only this node has."""
        if not instances or override.cluster or override.action is not Action.DRAIN:
            return []
        config = self._balancer.running.config
        services = {service.vs.identity: service.vs for service, _ in self._targets.under(override)}
        return [
            view.name
            for view in instances
            if any(_may_have(vs, address, config) for vs in services.values() for address in view.addresses)
        ]

    def _select_overrides(
        self, overrides: Overrides, selector: Selector, counts: Mapping[Key, Counter[str]]
    ) -> list[Override]:
        """Return the counted overrides that match the selector, and that the caller may see."""
        selected_labels = {ALL_SERVICES, selector.service, *self._targets.service_labels(selector)}
        visible_labels = self._targets.service_labels(Selector())  # an empty selector matches all
        selected = []
        for override in overrides:
            if override.key not in counts:  # it was created during the counting
                continue
            is_visible = (
                self._targets.team_services is None  # the caller is not a team, and sees everything
                or counts[override.key]["servers"]  # only the visible servers were counted
                or override.service in visible_labels
            )
            has_server = not selector.server or matches_server(selector.server, override.server)
            has_service = (
                not selector.service
                or override.service in selected_labels
                or any(
                    selector.has(service.vs)
                    and override in overrides.covering(service.vs, server.rs.endpoint)
                    for service, server in self._targets.under(override)
                )
            )
            if is_visible and has_server and has_service:
                selected.append(override)
        return selected

    async def _count_remaining(self, overrides: list[Override], context: SnapshotContext) -> list[Remaining]:
        """Count the connections that `drain --wait` waits for. The context's counters may be older than a
        drain or a server, so a count of 0 or a missing one is read again."""
        if not overrides:
            return []
        results = await count_remaining(
            self._balancer, overrides, context.counters, self._targets.visible_services
        )
        pairs = zip(overrides, results, strict=True)
        if not any(
            override.action is Action.DRAIN and result.needs_fresh_counters for override, result in pairs
        ):
            return results
        try:
            counters = await read_counters(self._balancer, overrides)
        except (KeepaliveError, OSError) as error:
            return [Remaining(None, f"cannot read the counters: {error}")] * len(overrides)
        results = await count_remaining(self._balancer, overrides, counters, self._targets.visible_services)
        return [
            self._confirm_in_cluster(override, result)
            for override, result in zip(overrides, results, strict=True)
        ]

    def _confirm_in_cluster(self, override: Override, local_result: Remaining) -> Remaining:
        """Return the result of this node, unless that is 0 and other nodes have not confirmed the drain."""
        is_shared = override.cluster and override.action is Action.DRAIN
        if local_result.connections != 0 or not is_shared or self._membership is None:
            return local_result
        services = {service for service, _ in self._targets.under(override, of_others=True)}
        blocker = self._membership.drain_blocker(drain_name(override), services)
        return Remaining(None, f"none on this node, {blocker}") if blocker else local_result

    async def _count_servers(
        self, context: SnapshotContext, overrides: Overrides, counts: dict[Key, Counter[str]]
    ) -> None:
        """Add each real server and its connections to the `counts` of the override in force for it."""
        time_slice = TimeSlice()  # there may be many servers
        for service in self._targets.visible_services:
            vs_slots = None  # its services in the kernel; looked up only if a server has an override
            for server in service.servers:
                override = overrides.of(service.vs, server.rs.endpoint)
                if override is None or override.key not in counts:
                    continue
                vs_slots = slots_of(service.vs, context) if vs_slots is None else vs_slots
                counters = server_counters(server.rs, vs_slots, context) or {}
                counts[override.key].update(servers=1, **{name: counters.get(name) or 0 for name in COUNTED})
            await time_slice.checkpoint()


def _may_have(vs: VirtualServer, address: Address, config: Config) -> bool:
    """Tell whether clients of a virtual server may come to this address. A firewall mark can match any."""
    if vs.endpoint is not None:
        return vs.endpoint.address == address
    ranges = [member.addresses for member in config.members_of(vs)]
    return not ranges or any(addresses is None or address in addresses for addresses in ranges)
