"""The nodes that belong to the cluster, whether they are present or not."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Mapping
from typing import Final

from keepalive_py.cluster.etcd import EtcdClient, EtcdFull, Item
from keepalive_py.control.http.errors import ApiError, not_found

__all__ = ["KNOWN_NODES", "KnownNodes"]

KNOWN_NODES: Final = "roster/"  # prefix of the keys; only their names count


class KnownNodes:
    """The list of all nodes that were ever present, so that a dead node is shown as missing.

    Each node has a key without a lease. Each node adds the keys of all that are present.
    """

    def __init__(self, client: EtcdClient, present: Callable[[], Collection[str]]) -> None:
        self.changed = asyncio.Event()
        self._client = client
        self._present = present
        self._names: set[str] = set()

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        if is_complete:
            self._names.clear()
        for name, item in items.items():
            if item.value is None:
                self._names.discard(name)
            else:
                self._names.add(name)
        self.changed.set()

    def missing(self) -> list[str]:
        return sorted(self._names.difference(self._present()))

    async def run(self) -> None:
        """Add a key for each new node. Raises EtcdError."""
        while True:
            self.changed.clear()
            for name in sorted(set(self._present()) - self._names):
                with contextlib.suppress(EtcdFull):  # a full etcd is reported elsewhere
                    # Revision 0 creates the key only if it does not exist.
                    await self._client.replace(KNOWN_NODES + name, 0, "{}")
            await self.changed.wait()

    async def forget(self, name: str) -> None:
        """Remove a node that has left for good. Raises ApiError, EtcdError."""
        if name in self._present():
            raise ApiError(
                409, "node-present", f"{name} is present", "stop it, or remove its `cluster` block"
            )
        if name not in self._names:
            raise not_found("node", name, self.missing())
        await self._client.delete(KNOWN_NODES + name)
        self._names.discard(name)
