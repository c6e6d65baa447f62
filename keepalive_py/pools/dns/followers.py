"""Run one `Follower`, a task that repeats a DNS query, for each distinct query of the configured pools."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

from keepalive_py.errors import KeepaliveError
from keepalive_py.pools.dns.answers import Answer, Cause, LookupFailed, Question, Resolver
from keepalive_py.pools.dns.follower import Follower, Subscription
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["Followers"]


class Followers:
    """Starts and ends followers. `open_resolver` is called on first use, and all followers share that
    resolver.
    """

    def __init__(
        self, open_resolver: Callable[[], Awaitable[Resolver]], on_change: Callable[[Subscription], None]
    ) -> None:
        self._open_resolver = open_resolver
        self._on_change = on_change
        self._resolver: Resolver | None = None
        self._opening = asyncio.Lock()
        self._followers: dict[Subscription, Follower] = {}
        self._tasks: dict[Subscription, asyncio.Task[None]] = {}

    def get(self, subscription: Subscription) -> Follower | None:
        return self._followers.get(subscription)

    async def require_resolver(self) -> Resolver:
        """Return the resolver, opening it on first use. Raises KeepaliveError without dnspython."""
        async with self._opening:
            if self._resolver is None:
                try:
                    self._resolver = await self._open_resolver()
                except ImportError as error:
                    raise KeepaliveError(f"dns_pool needs dnspython: {error}") from None
            return self._resolver

    async def follow(self, subscriptions: Collection[Subscription]) -> None:
        """Run followers for exactly these subscriptions. A running follower keeps its last answer."""
        ended = [followed for followed in self._followers if followed not in subscriptions]
        for subscription in ended:
            del self._followers[subscription]
        await cancel_and_wait([self._tasks.pop(subscription) for subscription in ended])
        for subscription in subscriptions:
            if subscription not in self._followers:
                follower = Follower(subscription, self.look_up, self._on_change)
                self._followers[subscription] = follower
                self._tasks[subscription] = start_task(follower.run(), "dns_pool")

    async def close(self) -> None:
        await self.follow(())
        if self._resolver is not None:
            await self._resolver.close()

    async def look_up(self, question: Question) -> Answer:
        """Raises LookupFailed."""
        try:
            resolver = self._resolver or await self.require_resolver()
        except KeepaliveError as error:
            raise LookupFailed(Cause.UNREACHABLE, str(error)) from None
        return await resolver.look_up(question)
