"""Tells the other nodes about this node's overrides: those that only it has, and the drains of the cluster
that are complete on it, for `drain --wait`.

The result of `describe` is a part of the description that this node publishes in the cluster. `on_change`
has the cluster component publish that description again.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Final

from keepalive_py.cluster.peers import LOCAL_OVERRIDES
from keepalive_py.component import Component
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.drain_requests import drain_as_json
from keepalive_py.daemon.overrides.remaining import count_remaining, read_counters
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.override import Action, Override
from keepalive_py.node.drains import Drains
from keepalive_py.system import clocks, log
from keepalive_py.system.pacing import FOLLOW_UP, Pace
from keepalive_py.system.tasks import cancel_and_wait, start_loop

__all__ = ["ClusterDrains", "drain_name"]

MIN_INTERVAL: Final = 1.0  # seconds from one count to the next
MAX_DUTY_CYCLE: Final = 0.05  # of the time that counting may take
MAX_LIST_SIZE: Final = 200_000  # bytes, for about 1,500 overrides; etcd takes 1.5 MB in a key


def drain_name(override: Override) -> str:
    """Return a name that no earlier drain of the server had."""
    return f"{override.target_text()} at {override.created_at:.3f}"


def _first_rows(rows: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return as many rows as fit into MAX_LIST_SIZE, without the fields that have their default."""
    listed, size = [], 0
    for row in rows:
        short = {name: value for name, value in row.items() if value}
        size += len(json.dumps(short))
        if size > MAX_LIST_SIZE:
            break
        listed.append(short)
    return listed


class ClusterDrains(Component):
    """The component that counts the remaining connections of cluster-wide drains, until each has none."""

    name: ClassVar[str] = "cluster drains"

    def __init__(self, balancer: LoadBalancer, on_change: Callable[[], None]) -> None:
        self._balancer = balancer
        self._overrides: list[Override] = []  # for which `_complete` is valid
        self._complete: set[Override] = set()
        self._task: asyncio.Task[None] | None = None
        self._is_released = False  # a node that stops still describes itself, which must start no task
        self.on_change = on_change

    def describe(self, drains: Drains) -> dict[str, Any]:
        """`drains` are those of this node's addresses."""
        store = self._balancer.overrides
        rows = (
            drain_as_json(name, each) for name in drains.current for each in drains.all_of(name, clocks.now())
        )
        described = {
            LOCAL_OVERRIDES: _first_rows(override.as_json() for override in store.local),
            "hidden_overrides": _first_rows(override.as_json() for override in store.hidden),
        }
        unlisted = len(store.local) + len(list(store.hidden)) - sum(map(len, described.values()))
        return {
            **described,
            "unlisted_overrides": unlisted,
            "address_drains": _first_rows(rows),
            "drained": self.completed(),
        }

    def completed(self) -> list[str]:
        """Return the names of the drains that are known to be complete.

        As a side effect, start the task that counts the connections of the other drains.
        """
        overrides = list(self._balancer.overrides.overrides)
        # After any change of the overrides a server may have got new connections, so count all drains again.
        if overrides != self._overrides:
            self._overrides = overrides
            self._complete = set()
        if not self._is_released and self._pending() and (self._task is None or self._task.done()):
            self._task = start_loop(self._count, self.name)
        return sorted(map(drain_name, self._complete))

    def _pending(self) -> list[Override]:
        drains = (
            override for override in self._overrides if override.cluster and override.action is Action.DRAIN
        )
        return [drain for drain in drains if drain not in self._complete]

    async def _count(self) -> None:
        pace = Pace(FOLLOW_UP, share=MAX_DUTY_CYCLE, interval=MIN_INTERVAL)
        while pending := self._pending():
            began = time.monotonic()
            with log.guard(self.name):  # logs an exception, and goes on
                await self._count_once(pending)
            await asyncio.sleep(pace.after(time.monotonic() - began))

    async def _count_once(self, pending: list[Override]) -> None:
        overrides = self._overrides
        writer = self._balancer.writer
        await writer.wait_synced()  # until the kernel has the drain, the server can get new connections
        try:
            counters = await read_counters(self._balancer, pending)
            results = await count_remaining(self._balancer, pending, counters)
        except (KeepaliveError, OSError):
            return  # the drains stay incomplete
        done = {drain for drain, result in zip(pending, results, strict=True) if result.connections == 0}
        # If `completed` has replaced the list during the awaits, these counts may be stale and are discarded.
        if done and overrides is self._overrides:
            self._complete |= done
            self.on_change()

    async def release(self, *, keep_table: bool) -> None:
        self._is_released = True
        if self._task is not None:
            await cancel_and_wait([self._task])
