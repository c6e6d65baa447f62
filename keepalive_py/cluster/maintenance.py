"""The maintenance lock, which lets only one node at a time go out of service.

The lock is an etcd key whose value, an `Outage`, names the node that is drained, stopped or upgraded.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Final

from keepalive_py.cluster.decisions.lock import may_acquire, must_release, must_take
from keepalive_py.cluster.etcd import EtcdError, Item
from keepalive_py.cluster.keys import SINGLE_KEY, Keys, parse_record
from keepalive_py.cluster.mutation_log import Change, MutationLog
from keepalive_py.cluster.write_failures import WriteFailures
from keepalive_py.control.http.errors import NODE_OUT, ApiError, unavailable
from keepalive_py.node.drains import Drain
from keepalive_py.printable import printable
from keepalive_py.system import clocks, log
from keepalive_py.system.stored import Format, Json

__all__ = ["DRAINED", "MAINTENANCE", "MaintenanceLock", "Outage", "lock_unknown"]

MAINTENANCE: Final = "maintenance"  # the key
VALUE: Final = Format(MAINTENANCE, 1)
DRAINED: Final = "drained"  # an action that a restart does not end


@dataclass(frozen=True, slots=True)
class Outage:
    """A node that is out of service, or will be.

    `action` is a participle, such as `drained`. Times are Unix times. If `expires_at` is 0, the outage lasts
    until the node is back.
    """

    node: str
    action: str
    by: str
    reason: str = ""
    created_at: float = 0.0
    expires_at: float = 0.0

    def is_active(self, at: float) -> bool:
        return not self.expires_at or at < self.expires_at

    def __str__(self) -> str:
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(self.created_at))
        text = f"{self.node} is {self.action} by {self.by} since {since}"
        return f"{text}: {self.reason}" if self.reason else text


def _parse_outage(name: str, value: Json) -> Outage:
    """Other programs may write the key, so its texts are escaped."""
    texts = {field: printable(text) for field, text in value.items() if isinstance(text, str)}
    return parse_record(Outage, {**value, **texts})


class MaintenanceLock:
    """Takes and releases the lock, and keeps its key in step with the state of this node.

    The callback `drain` returns the drain of all addresses of this node, if there is one. This node needs the
    lock while it has such a drain, and between `acquire` and `release`. The task `run` corrects the key
    accordingly. All writes go through `MutationLog.change`, a compare-and-swap that calls back with the
    present value. The callback returns None to write nothing, `Change(None)` to delete the key, or a `Change`
    with the new value and the time of the operator's command.
    """

    def __init__(self, node: str, drain: Callable[[], Drain | None] = lambda: None) -> None:
        self.keys = Keys(VALUE, _parse_outage)
        self.changed = asyncio.Event()  # the key or the drain has changed
        self._node = node
        self._drain = drain
        self._stored_outage: Outage | None = None
        # Set from `acquire` until `release`.
        self._requested_outage: Outage | None = None
        self._writing = asyncio.Lock()

    @property
    def outage(self) -> Outage | None:
        """The node that is out of service now, as far as this node knows."""
        return _active(self._stored_outage)

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        """Take the keys that were read from etcd: all of them if `is_complete`, else only changed ones."""
        item = items.get(SINGLE_KEY)  # "", because the names come without the prefix MAINTENANCE
        if item is not None or is_complete:
            self._stored_outage = self.read(item)
            self.changed.set()

    def read(self, item: Item | None) -> Outage | None:
        """Parse the key. Return None if there is no outage, it has expired, or the value is unreadable.

        This also sets or clears `keys.unreadable`, by which `check_free` and `_correction` tell an unreadable
        lock from a free one. The item's revision is not used.
        """
        return _active(self.keys.read(SINGLE_KEY, None if item is None else item.value))

    def check_free(self, outage: Outage | None) -> None:
        """Raise ApiError if another node has the lock, or if the key is unreadable."""
        error = self.keys.unreadable.get(SINGLE_KEY)
        if error:
            raise unavailable(
                f"the maintenance lock is {error}", "use --force if no other node is out of service"
            )
        if not may_acquire(self._node, outage.node if outage else None):
            raise ApiError(
                409, NODE_OUT, f"{outage}; one node is taken out at a time", "wait, or use --force"
            )

    async def acquire(self, mutation_log: MutationLog, outage: Outage, *, force: bool) -> None:
        """Take the lock. Raises ApiError if another node is out of service, or etcd cannot be asked.

        With `force`, both cases are ignored.
        """

        def choose(value: str | None) -> Change:
            if not force:
                self.check_free(self.read(Item(value, revision=0)))
            return Change(encode(outage), outage.created_at)

        async with self._writing:
            try:
                await mutation_log.change(MAINTENANCE, choose)
            except EtcdError as error:
                if not force:
                    raise lock_unknown(error) from None
            self._requested_outage = outage
        self.changed.set()

    async def release(self, mutation_log: MutationLog) -> None:
        """End the outage of this node, now or when etcd answers again."""
        self._requested_outage = None
        try:
            await self._reconcile(mutation_log)
        except EtcdError as error:
            log.event(f"Cluster: cannot tell the other nodes that this one is back: {error}; retrying")
            self.changed.set()

    async def release_for(self, node: str, mutation_log: MutationLog) -> None:
        """End the outage of a node that will not return. Raises EtcdError."""

        def choose(value: str | None) -> Change | None:
            outage = self.read(Item(value, revision=0))
            return Change(None) if outage is not None and outage.node == node else None

        async with self._writing:
            await mutation_log.change(MAINTENANCE, choose)

    async def run(self, mutation_log: MutationLog) -> None:
        """Correct the key whenever it disagrees with this node's state, for as long as etcd is followed."""
        with WriteFailures() as failures:
            while True:
                self.changed.clear()
                try:
                    if self._correction(self.outage) is not None:
                        await self._reconcile(mutation_log)
                except EtcdError as error:
                    await failures.wait_after("the maintenance lock", error)
                else:
                    failures.clear()
                    await self.changed.wait()

    async def _reconcile(self, mutation_log: MutationLog) -> None:
        async with self._writing:
            await mutation_log.change(
                MAINTENANCE, lambda value: self._correction(self.read(Item(value, revision=0)))
            )

    def _correction(self, present: Outage | None) -> Change | None:
        """Return the change that takes or releases the lock as this node's state requires, if any."""
        our_outage = self._own_outage()
        holder = present.node if present else None
        # An unreadable value may be the lock of a newer release, so it is not overwritten.
        if self.keys.unreadable:
            return None
        # A node can be out without the lock, as after `force`. It takes the lock as soon as that is free.
        if our_outage is not None and must_take(holder, is_out=True):
            return Change(encode(our_outage), our_outage.created_at)
        return Change(None) if must_release(self._node, holder, is_out=our_outage is not None) else None

    def _own_outage(self) -> Outage | None:
        drain = self._drain()
        if drain is None:
            return _active(self._requested_outage)
        return Outage(self._node, DRAINED, drain.by, drain.reason, drain.created_at, drain.expires_at)


def lock_unknown(error: EtcdError) -> ApiError:
    return unavailable(
        f"cannot ask etcd whether another node is out of service: {error}",
        "use --force if no other node is out of service",
    )


def _active(outage: Outage | None) -> Outage | None:
    return outage if outage is not None and outage.is_active(clocks.now()) else None


def encode(outage: Outage) -> str:
    return VALUE.encode(asdict(outage))
