"""Show this node to the others: a key with a lease, which expires when the node is gone."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from keepalive_py.cluster.etcd import EtcdClient, EtcdError
from keepalive_py.system.stored import Format

__all__ = ["NODE", "NODES", "Presence"]

NODES: Final = "nodes/"  # prefix of the keys
NODE: Final = Format(NODES, 1)
LEASE_TIME: Final = 10.0  # seconds without a sign of life after which a node is gone
RENEW_INTERVAL: Final = 3.0  # seconds
MIN_INTERVAL: Final = 0.5  # seconds between two versions of the key


class Presence:
    """`describe` returns the state of this node, which is published whenever it changes."""

    def __init__(
        self, client: EtcdClient, node: str, describe: Callable[[], Awaitable[Mapping[str, Any]]]
    ) -> None:
        self.node = node
        self._client = client
        self._describe = describe
        self._changed = asyncio.Event()
        self._lease = ""

    def on_change(self) -> None:
        self._changed.set()

    async def run(self) -> None:
        """Publish and renew. Raises EtcdError when etcd cannot be reached, or another member answers: the
        one before may have been cut off, and a watch on it would stay silent."""
        loop, endpoint = asyncio.get_running_loop(), self._client.gateway.endpoint
        published, renewed_at = "", 0.0
        while self._client.gateway.endpoint == endpoint:
            self._changed.clear()
            if loop.time() - renewed_at >= RENEW_INTERVAL:
                if not self._lease or not await self._client.renew_lease(self._lease):
                    self._lease, published = await self._client.grant_lease(LEASE_TIME), ""
                renewed_at = loop.time()
            text = NODE.encode(await self._describe())
            if text != published:
                await self._client.put(NODES + self.node, text, self._lease)
                published = text
            await asyncio.sleep(MIN_INTERVAL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, renewed_at + RENEW_INTERVAL - loop.time())):
                    await self._changed.wait()
        raise EtcdError(f"{endpoint} does not answer")

    async def withdraw(self) -> None:
        """Remove this node at once. Raises EtcdError."""
        if self._lease:
            await self._client.revoke_lease(self._lease)
            self._lease = ""
