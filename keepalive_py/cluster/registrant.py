"""The other side of `registrations`: keep the key of one real server in etcd."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from typing import Final

from keepalive_py.cluster.etcd import EtcdClient, EtcdError, EtcdFull
from keepalive_py.cluster.registrations import DEREGISTERED, SERVER
from keepalive_py.config.blocks.cluster import Cluster, is_loopback

__all__ = ["Registrant"]

RENEWALS_PER_LEASE: Final = 3
RETRY_INTERVAL: Final = 1.0  # seconds


class Registrant:
    """Several may have the same key: the last one to start has it, and another takes over when it ends."""

    def __init__(self, client: EtcdClient, block: Cluster, name: str, weight: int, seconds: float) -> None:
        self._client = client
        self._block = block
        self._name = name
        self._weight = weight
        self._seconds = seconds
        self._lease = ""

    async def start(self) -> None:
        """Raises EtcdError."""
        await self._create()
        with contextlib.suppress(EtcdError):  # the user may not be allowed to
            await self._find_members()

    async def run(self, stopped: asyncio.Event, warn: Callable[[str], None]) -> None:
        """Keep the key until `stopped` is set, then deregister."""
        pause = interval = self._seconds / RENEWALS_PER_LEASE
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await stopped.wait()
                break
            try:
                await self._client.gateway.renew_certificates()
                await self._renew()
                pause = interval
            except EtcdError as error:  # the nodes keep the last known state
                warn(f"{error}; retrying")
                pause = min(pause * 2, interval) if pause < interval else min(RETRY_INTERVAL, interval)
        try:
            await self._deregister()
        except EtcdError as error:
            warn(f"cannot deregister: {error}; the server may stay in its pool while its checks pass")

    async def remove(self) -> None:
        """Take the server out, also if its key has ended with its lease. Raises EtcdError."""
        self._lease = (await self._client.get(self._name)).lease
        await self._deregister()

    async def _create(self) -> None:
        self._lease = await self._client.grant_lease(self._seconds)
        await self._client.put(self._name, SERVER.encode({"weight": self._weight}), self._lease)

    async def _renew(self) -> None:
        is_alive = await self._client.renew_lease(self._lease)
        item = await self._client.get(self._name)
        if item.value is None or not is_alive:
            await self._create()

    async def _deregister(self) -> None:
        """Say that the end of the key is meant, unless another command has it."""
        item = await self._client.get(self._name)
        if item.value is not None and item.lease != self._lease:
            return
        try:
            lease = await self._client.grant_lease(self._seconds)
            value = SERVER.encode({"weight": self._weight, DEREGISTERED: True})
            await self._client.replace(self._name, item.revision, value, lease)
            await self._client.revoke_lease(lease)
        except EtcdFull:
            await self._client.delete(self._name)  # while its lease is alive, which tells the same

    async def _find_members(self) -> None:
        """Use all members of etcd: the failure of the given ones must not end the lease."""
        members = (await self._client.gateway.call("cluster/member/list", {})).get("members", ())
        urls = (url for member in members for url in member.get("clientURLs", ()))
        self._client.gateway.add_endpoints(usable_endpoints(self._block, urls))


def usable_endpoints(block: Cluster, urls: Iterable[str]) -> list[str]:
    """Return the URLs that are as safe as the given ones, and that mean the same host here as there."""
    is_local = all(map(is_loopback, block.endpoints))
    is_plain = all(url.startswith("http:") for url in block.endpoints)
    return [
        url.rstrip("/")
        for url in urls
        if (is_local or not is_loopback(url))
        and (
            url.startswith("https:")
            or (is_plain and url.startswith("http:") and (not block.user or is_loopback(url)))
        )
    ]
