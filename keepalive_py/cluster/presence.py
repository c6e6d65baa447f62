"""Publish this node's state in an etcd key with a lease, so that the key expires when the node is gone."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from keepalive_py.cluster.decisions.pacing import MAX_CREDIT, is_urgent, next_credit
from keepalive_py.cluster.etcd import NO_LEASE, EtcdClient, EtcdError, EtcdFull
from keepalive_py.system import log
from keepalive_py.system.stored import Format

__all__ = ["NODE", "NODES", "Presence"]

NODES: Final = "nodes/"  # prefix of the keys
NODE: Final = Format(NODES, 1)  # the value of a key: JSON, in version 1 of its format
LEASE_TIME: Final = 10.0  # seconds without a sign of life after which a node is gone
RENEW_INTERVAL: Final = 3.0  # seconds
TIMER_SLACK: Final = 0.01  # seconds that a timer may be early
MIN_INTERVAL: Final = 0.5  # seconds between two versions of the key
SIGN_TIMEOUT: Final = 2 * RENEW_INTERVAL  # seconds
SIGN_POLL_INTERVAL: Final = 0.2  # seconds


class Presence:
    """The task that writes this node's key and renews its lease.

    `describe` returns the state of this node, and `seen` returns the content of its key as etcd last
    reported it to the *follower*, the task that watches the cluster's keys.
    """

    def __init__(
        self,
        client: EtcdClient,
        node: str,
        describe: Callable[[], Awaitable[Mapping[str, Any]]],
        seen: Callable[[], Mapping[str, Any] | None] | None = None,
    ) -> None:
        self.node = node
        self._client = client
        self._describe = describe
        self._seen = seen
        self._written_at = 0.0
        self._changed = asyncio.Event()
        self._lease = ""
        self._credit = MAX_CREDIT  # a token bucket for writes that are not urgent; each renewal adds to it
        self.is_full = False  # etcd has refused the last write for lack of space

    def on_change(self) -> None:
        self._changed.set()

    async def run(self) -> None:
        """Publish changes and renew the lease.

        Raises EtcdError when etcd cannot be reached, which makes the follower reconnect. It also raises once
        the client has switched to another etcd server: the previous server may have been cut off, and the
        watch on it would stay silent.
        """
        loop = asyncio.get_running_loop()
        endpoint = self._client.gateway.endpoint
        # The state that etcd is believed to have. Resetting it to {} forces the next write.
        published: Mapping[str, Any] = {}
        renewed_at = loop.time() - RENEW_INTERVAL
        while self._client.gateway.endpoint == endpoint:
            self._changed.clear()
            is_renewal_due = loop.time() >= renewed_at + RENEW_INTERVAL - TIMER_SLACK
            if is_renewal_due:
                has_expired = await self._renew_lease()
                if has_expired:
                    published = {}
                # Write again if etcd shows another state: a request that timed out can arrive late.
                is_write_old = loop.time() - self._written_at > RENEW_INTERVAL
                if self._seen and is_write_old and self._seen() != published:
                    published = {}
                self._credit = next_credit(self._credit, loop.time() - renewed_at)
                renewed_at = loop.time()
            # While etcd is full, retry only at each renewal, not at each change.
            if is_renewal_due or not self.is_full:
                published = await self._publish(published)
            await asyncio.sleep(MIN_INTERVAL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, renewed_at + RENEW_INTERVAL - loop.time())):
                    await self._changed.wait()
        raise EtcdError(f"{endpoint} does not answer")

    async def _renew_lease(self) -> bool:
        """Renew the lease, and return whether it had expired, in which case etcd has deleted the key."""
        if not self._lease:
            # A full etcd grants no lease. Read a key instead, to learn whether the etcd server still answers.
            await self._client.get(NODES + self.node)
            return False
        if await self._client.renew_lease(self._lease):
            return False
        self._lease = ""
        return True

    async def _publish(self, published: Mapping[str, Any]) -> Mapping[str, Any]:
        """Write the state if it has changed, and return the state that etcd has afterwards.

        An urgent change, the first write and a retry after a full etcd are written at once. Any other change
        costs one credit, and waits if there is none. A change is urgent if other nodes base decisions on the
        field, and do not only display it.
        """
        state = await self._describe()
        must_write_now = is_urgent(published, state) or not published or self.is_full
        if not must_write_now:
            if state == published or self._credit < 1:
                return published
            self._credit -= 1
        try:
            self._lease = self._lease or await self._client.grant_lease(LEASE_TIME)
            await self._client.put(NODES + self.node, NODE.encode(state), self._lease)
        except EtcdFull as error:
            if not self.is_full:
                log.condition(
                    "etcd_full", f"Cluster: cannot publish the state of this node: {error}; retrying"
                )
            self.is_full = True
            return published
        self.is_full = False
        self._written_at = asyncio.get_running_loop().time()
        return state

    async def silent_nodes(self) -> list[str]:
        """Wait until each other node has renewed its lease, and return those that have not in time.

        A key outlasts its node by up to LEASE_TIME, after a crash or a stop that has not reached etcd. Only a
        renewal shows that the node has run since this call. Raises EtcdError.
        """
        items = (await self._client.read(NODES)).items
        leases = {
            key.removeprefix(NODES): item.lease
            for key, item in items.items()
            if key != NODES + self.node and item.lease != NO_LEASE
        }
        time_left = {name: await self._client.time_left(lease) for name, lease in leases.items()}
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SIGN_TIMEOUT
        while time_left and loop.time() < deadline:
            await asyncio.sleep(SIGN_POLL_INTERVAL)
            now_left = {name: await self._client.time_left(leases[name]) for name in time_left}
            time_left = {name: left for name, left in now_left.items() if left <= time_left[name]}
        return sorted(time_left)

    async def withdraw(self) -> None:
        """Remove this node at once. Raises EtcdError."""
        if self._lease:
            await self._client.revoke_lease(self._lease)
            self._lease = ""
