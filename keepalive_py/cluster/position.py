"""How far a node has followed etcd. It recognizes an etcd that was restored from an older backup."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from keepalive_py.cluster.etcd import Snapshot
from keepalive_py.system import clocks
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["REPAIR_KEY", "Position"]

FILE: Final = Format("cluster.json", 2)
REPAIR_KEY: Final = "repaired"  # written by a node that has put back what a restored etcd had lost


class Position:
    """The last revision of etcd that this node has seen. It is saved in the state directory.

    `seen_at` is when etcd was last followed, in Unix time.
    """

    def __init__(self, state: StateDirectory, cluster: str) -> None:
        self.revision = 0
        self.seen_at = 0.0
        self._state = state
        self._cluster = cluster  # the name of our cluster of nodes
        self._cluster_id = ""  # etcd's ID of its own cluster
        self._repair: str | None = None  # the last seen value of REPAIR_KEY

    async def load(self) -> None:
        saved = await asyncio.to_thread(self._state.load, FILE, self._parse)
        if saved is not None:
            self.revision, self.seen_at, self._cluster_id, self._repair = saved

    def _parse(self, saved: Json) -> tuple[int, float, str, str | None] | None:
        if typed(saved["cluster"], str) != self._cluster:
            return None
        return (
            typed(saved["revision"], int),
            float(saved["seen_at"]),
            str(saved["cluster_id"]),
            saved["repair"],
        )

    async def save(self) -> None:
        value: dict[str, Any] = {
            "cluster": self._cluster,
            "cluster_id": self._cluster_id,
            "revision": self.revision,
            "seen_at": round(self.seen_at, 3),
            "repair": self._repair,
        }
        await asyncio.to_thread(self._state.save, FILE, value)

    def is_outdated(self, snapshot: Snapshot) -> bool:
        """Return whether etcd knows less than this node: it was restored or set up anew, and no node has
        repaired it since."""
        is_current = snapshot.cluster_id == self._cluster_id and snapshot.revision >= self.revision
        if not self.revision or is_current:
            return False
        # A new value of REPAIR_KEY shows that another node has repaired etcd. The value that this node has
        # seen before comes from the backup itself.
        repair = snapshot.items.get(REPAIR_KEY)
        return repair is None or repair.value == self._repair

    def follow(self, snapshot: Snapshot) -> None:
        """Continue from a full snapshot, after it has been applied."""
        repair = snapshot.items.get(REPAIR_KEY)
        self._cluster_id = snapshot.cluster_id
        self._repair = repair.value if repair is not None else None
        self.advance(snapshot.revision)

    def advance(self, revision: int) -> None:
        self.revision = revision
        self.seen_at = clocks.now()
