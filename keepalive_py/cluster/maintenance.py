"""Take one node out of service at a time: a key that names the node."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping
from typing import Final

from keepalive_py.cluster.etcd import NO_LEASE, EtcdClient, EtcdError, Item
from keepalive_py.cluster.keys import Keys, parse_record
from keepalive_py.control.http.errors import NODE_OUT, ApiError, unavailable
from keepalive_py.dataclasses import asdict, dataclass
from keepalive_py.system import log
from keepalive_py.system.stored import Format
from keepalive_py.system.tasks import cancel_and_wait

__all__ = ["DRAINED", "MAINTENANCE", "MaintenanceLock", "Outage"]

MAINTENANCE: Final = "maintenance"  # the key
VALUE: Final = Format(MAINTENANCE, 1)
LEASE_SLACK: Final = 5.0  # seconds from the end of an outage until etcd deletes its key
DRAINED: Final = "drained"  # an action that a restart does not end
MAX_ATTEMPTS: Final = 5
RETRY_INTERVAL: Final = 1.0  # seconds


@dataclass(frozen=True, slots=True)
class Outage:
    """A node that is out of service, or will be. `action` is a participle, such as `drained`. Times are Unix
    times; `expires_at` 0: until it is back."""

    node: str
    action: str
    by: str
    reason: str = ""
    created_at: float = 0.0
    expires_at: float = 0.0

    def __str__(self) -> str:
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(self.created_at))
        return f"{self.node} is {self.action} by {self.by} since {since}" + (
            f": {self.reason}" if self.reason else ""
        )


class MaintenanceLock:
    """`outage` is the node that is out of service now, as far as this node knows."""

    def __init__(self, node: str) -> None:
        self.outage: Outage | None = None
        self.keys = Keys(VALUE, lambda _, value: parse_record(Outage, value))
        self._node = node
        self._release: asyncio.Task[None] | None = None  # while it waits for etcd

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        item = items.get("")
        if item is not None or is_complete:
            self.outage = self.read(item)

    def read(self, item: Item | None) -> Outage | None:
        """Return None if there is no outage, it has expired, or the value is unreadable."""
        outage = self.keys.read("", None if item is None else item.value)
        return outage if outage and (not outage.expires_at or time.time() < outage.expires_at) else None

    async def repair(self, client: EtcdClient, items: Mapping[str, Item], seen_at: float) -> None:
        """Write what the nodes knew when etcd was restored."""
        item = items.get("", Item(None, 0))
        if self.read(item) != self.outage and not self.keys.unreadable:
            await client.replace(
                MAINTENANCE, item.revision, None if self.outage is None else encode(self.outage)
            )

    def check_free(self, outage: Outage | None) -> None:
        """Raise ApiError if `outage` is one of another node, or may be."""
        if error := self.keys.unreadable.get(""):
            raise unavailable(
                f"the maintenance lock is {error}", "force it if no other node is out of service"
            )
        if outage is not None and outage.node != self._node:
            raise ApiError(409, NODE_OUT, f"{outage}; one node is taken out at a time", "wait, or force it")

    async def acquire(self, client: EtcdClient, outage: Outage, *, force: bool) -> None:
        """Raises ApiError if another node is out of service, or that cannot be known."""
        try:
            for _ in range(MAX_ATTEMPTS):
                item = (await client.read(MAINTENANCE)).items.get(MAINTENANCE, Item(None, 0))
                await self.cancel_release()
                if not force:
                    self.check_free(self.read(item))
                lease = NO_LEASE
                if outage.expires_at:
                    lease = await client.grant_lease(outage.expires_at - time.time() + LEASE_SLACK)
                if await client.replace(MAINTENANCE, item.revision, encode(outage), lease):
                    return
            raise unavailable("the maintenance lock of the cluster changes all the time: try again")
        except EtcdError as error:
            if not force:
                raise unavailable(
                    f"cannot ask etcd whether another node is out of service: {error}", "force it if none is"
                ) from None
            await self.cancel_release()

    async def release(self, client: EtcdClient) -> None:
        """End the outage of this node, now or when etcd answers again."""
        await self.cancel_release()
        try:
            await self._delete(client)
        except EtcdError as error:
            log.warning(f"Cluster: cannot tell the other nodes that this one is back: {error}; retrying")
            self._release = asyncio.create_task(self._delete_later(client), name="maintenance lock")

    async def cancel_release(self) -> None:
        if self._release is not None:
            await cancel_and_wait([self._release])

    async def _delete_later(self, client: EtcdClient) -> None:
        while True:
            await asyncio.sleep(RETRY_INTERVAL)
            with contextlib.suppress(EtcdError):
                return await self._delete(client)

    async def _delete(self, client: EtcdClient) -> None:
        item = (await client.read(MAINTENANCE)).items.get(MAINTENANCE)
        present = self.read(item)
        if item is not None and present is not None and present.node == self._node:
            await client.replace(MAINTENANCE, item.revision, None)


def encode(outage: Outage) -> str:
    return VALUE.encode(asdict(outage))
