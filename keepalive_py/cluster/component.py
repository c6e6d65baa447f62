"""The cluster as a part of the daemon. It is idle while the configuration has no `cluster` block."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, cast

from keepalive_py.cluster.decisions.traffic import Routes
from keepalive_py.cluster.gateway import Gateway
from keepalive_py.cluster.membership import Membership, NodeParts
from keepalive_py.component import Component
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, OnStop
from keepalive_py.config.blocks.cluster import Cluster, cluster_of
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.health.events import Event
from keepalive_py.problem import Problem

__all__ = ["ClusterComponent"]


class ClusterComponent(Component):
    """The daemon's component that joins and leaves the cluster.

    `membership` does this node's work in the cluster, and is None without a `cluster` block. It reaches etcd
    through a `Gateway`, and the rest of the daemon through `NodeParts`.
    """

    name: ClassVar[str] = "cluster"

    def __init__(self, parts: NodeParts, open_gateway: Callable[[Cluster], Gateway] = Gateway) -> None:
        self._open_gateway = open_gateway
        self.membership: Membership | None = None
        self._parts = parts
        self._has_started = False
        self._on_stop = OnStop.KEEP

    async def prepare(self, config: Config) -> None:
        """At the start, wait for etcd before the IPVS table is written: overrides may have changed."""
        block = cluster_of(config.extensions)
        if self.membership is not None and self.membership.block != block:
            await self._leave(is_stop=False)
        if block is not None and self.membership is None:
            self.membership = Membership(block, self._parts, self._open_gateway(block))
            # Only the daemon's start waits for etcd. A reload that changes the block does not.
            await self.membership.start(0.0 if self._has_started else block.start_timeout)
        elif self.membership is not None:
            await self.membership.renew_certificates()
        self._has_started = True

    async def configure(self, config: Config) -> None:
        announcers = cast("tuple[BgpAnnouncer, ...]", config.extensions.get("bgp_announcer", ()))
        self._on_stop = announcers[0].on_stop if announcers else OnStop.KEEP
        if self.membership is not None:
            self.membership.on_configured()  # the first call starts the loops for rollouts and registrations

    async def reread_files(self) -> None:
        if self.membership is not None:
            await self.membership.renew_certificates()

    async def follow_pools(self, change: PoolChange) -> None:
        """Publish this node's state again, because it includes the number of real servers."""
        self.on_events(())

    def on_events(self, events: Sequence[Event]) -> None:
        if self.membership is not None:
            self.membership.on_change()  # has this node's state published again

    async def refresh(self) -> None:
        if self.membership is not None:
            await self.membership.refresh()

    def status(self) -> Mapping[str, Any]:
        return {} if self.membership is None else self.membership.status()

    def problems(self) -> Iterable[Problem]:
        if self.membership is None:
            return ()
        return (*self.membership.problems(), *self.membership.unreadable_keys())

    async def find_unpublished(self) -> set[str]:
        """Return the paths of the shared files whose texts are not published."""
        return set() if self.membership is None else await self.membership.find_unpublished()

    async def wait_turn(self, check: Callable[[], Awaitable[str]]) -> str:
        """Wait until this node may be upgraded, and return why the upgrade is refused, or "".

        The callback `check` returns that reason. It is called after the wait, because anything can change
        meanwhile. If it refuses, the maintenance lock that the wait has taken is released.
        """
        if self.membership is None:
            return ""
        membership = self.membership
        await membership.wait_turn()
        why = await check()
        if why:
            await membership.give_up_turn()
        return why

    async def release(self, *, keep_table: bool) -> None:
        if self.membership is not None:
            self.membership.begin_stop()

    async def close(self, *, keep_table: bool) -> None:
        routes = Routes.LOWERED if keep_table and self._on_stop is OnStop.AS_TABLE else Routes.WITHDRAWN
        await self._leave(
            is_stop=not keep_table, routes=Routes.KEPT if self._on_stop is OnStop.KEEP else routes
        )

    async def _leave(self, *, is_stop: bool, routes: Routes = Routes.KEPT) -> None:
        """Leave the cluster. `is_stop` means that the node stops forwarding, unlike one whose table stays.

        The node then tries to take the maintenance lock, so that no other node is drained while it is away.
        """
        if self.membership is not None:
            await self.membership.close(is_stop=is_stop, routes=routes)
            self.membership = None
