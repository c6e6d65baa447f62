"""Follow the keys of the cluster, and keep the last known state while etcd cannot be reached."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping
from typing import Final, Protocol

from keepalive_py.cluster.etcd import EtcdClient, EtcdError, Item, Snapshot
from keepalive_py.cluster.position import REPAIR_KEY, Position
from keepalive_py.cluster.presence import Presence
from keepalive_py.system import log
from keepalive_py.system.gc_control import gc_frozen_after
from keepalive_py.system.switch_interval import TimeSlice

__all__ = ["Follower", "Part"]

MIN_BACKOFF, MAX_BACKOFF = 0.2, 3.0  # seconds between two attempts
SAVE_INTERVAL: Final = 5.0  # seconds


class Part(Protocol):
    """Applies the keys of one kind, such as `overrides/`, whose names are given without it."""

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        """Apply changes. `is_complete`: these are all keys, and others do not exist any more."""

    async def repair(self, client: EtcdClient, items: Mapping[str, Item], seen_at: float) -> None:
        """Put back what etcd has lost since `seen_at`. Raises EtcdError."""


class Follower:
    """`parts` by the prefix of their keys. `synced` is set after etcd was read for the first time."""

    def __init__(
        self, client: EtcdClient, parts: Mapping[str, Part], presence: Presence, position: Position
    ) -> None:
        self.synced = asyncio.Event()
        self.error = "not connected yet"  # "": connected
        self._is_loss_logged = False
        self.position = position
        self._client = client
        self._parts = parts
        self._presence = presence
        self._advanced = asyncio.Condition()

    async def run(self) -> None:
        pause = MIN_BACKOFF
        while True:
            reason = ""
            try:
                await self._follow()
            except* EtcdError as errors:
                reason = str(errors.exceptions[0])
            except* Exception as errors:  # the boundary: a bug must not end the connection for good
                log.internal_error("the cluster", errors.exceptions[0])
                reason = "internal error"
            pause = min(pause * 2, MAX_BACKOFF) if self.error else MIN_BACKOFF
            self._on_lost(reason)
            await asyncio.sleep(pause)

    async def wait_for(self, revision: int, timeout: float) -> bool:
        """Wait until this node has applied all changes up to a revision. Returns False after the timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout), self._advanced:
                await self._advanced.wait_for(lambda: self.position.revision >= revision)
                return True
        return False

    async def _follow(self) -> None:
        """Read all keys, then apply changes until the connection fails. Raises an ExceptionGroup."""
        async with asyncio.TaskGroup() as group:
            revision = await self._load()
            self._on_connected()
            await self.position.save()  # last: a busy disk takes seconds
            group.create_task(self._presence.run())
            group.create_task(self._save_position())
            group.create_task(self._watch(revision + 1))

    async def _load(self) -> int:
        """Read and apply all keys, and return their revision."""
        await self._client.read(REPAIR_KEY)  # fails while etcd is lost, and nothing must be frozen then
        # The collector would visit the items of 100,000 servers again and again, for 40 ms each time.
        with gc_frozen_after():
            snapshot = await self._read()
            groups = await group_by_prefix(snapshot.items)
            await self._apply(groups, is_complete=True)
            self.position.follow(snapshot)
            for items in (snapshot.items, *groups.values()):
                await clear(items)
            return snapshot.revision

    async def _read(self) -> Snapshot:
        snapshot = await self._client.read()
        if self.position.is_outdated(snapshot):
            log.warning(
                f"Cluster: etcd is older than the state of this node (revision {snapshot.revision}, "
                f"not {self.position.revision}), restoring what it has lost"
            )
            groups = await group_by_prefix(snapshot.items)
            for prefix, part in self._parts.items():
                await part.repair(self._client, groups.get(prefix, {}), self.position.seen_at)
            await self._client.put(REPAIR_KEY, f"{self._presence.node} {time.time():.3f}")
            snapshot = await self._client.read()
        return snapshot

    async def _watch(self, revision: int) -> None:
        async for reached, changes in self._client.watch(revision):
            await self._apply(await group_by_prefix(changes), is_complete=False)
            if changes:
                self.position.advance(reached)
            async with self._advanced:
                self._advanced.notify_all()

    async def _apply(self, groups: Mapping[str, Mapping[str, Item]], *, is_complete: bool) -> None:
        for prefix, part in self._parts.items():
            changes = groups.get(prefix, {})
            if changes or is_complete:
                with log.guard(f"the cluster's {prefix}"):
                    await part.update(changes, is_complete=is_complete)

    async def _save_position(self) -> None:
        saved = self.position.revision
        while True:
            await asyncio.sleep(SAVE_INTERVAL)
            if self.position.revision != saved:
                saved = self.position.revision
                await self.position.save()

    def _on_connected(self) -> None:
        self.error, self._is_loss_logged = "", False
        self.synced.set()
        log.info(f"Cluster: following etcd at {self._client.gateway.endpoint}")

    def _on_lost(self, reason: str) -> None:
        self.error = reason
        if not self._is_loss_logged:
            self._is_loss_logged = True
            log.warning(f"Cluster: cannot follow etcd: {reason}; keeping the last known state, retrying")


async def group_by_prefix(items: Mapping[str, Item]) -> dict[str, dict[str, Item]]:
    """Return the items by the part of their key up to the first slash, under the rest of it."""
    groups: dict[str, dict[str, Item]] = {}
    time_slice = TimeSlice()  # there may be many servers
    for key, item in items.items():
        head, slash, name = key.partition("/")
        groups.setdefault(head + slash, {})[name] = item
        await time_slice.checkpoint()
    return groups


async def clear(items: dict[str, Item]) -> None:
    """Remove all items in steps. To free 100,000 at once takes 30 ms."""
    time_slice = TimeSlice()
    while items:
        items.popitem()
        await time_slice.checkpoint()
