"""Keep a real server reachable after its method has changed from NAT to DR, as when a trial is undone."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.kernel.host_network import Host
from keepalive_py.kernel.timed_thread import timed_in_thread
from keepalive_py.net import IPVS, Address, Family
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system import log
from keepalive_py.system.atomic_write import write_setting
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["NatRoutes"]

POLL_INTERVAL: Final = 0.5  # s; a client repeats its SYN after 1 s
WATCH_TIME: Final = 180.0  # s; Linux repeats a SYN for 127 s
FLUSH_SETTING: Final = "/proc/sys/net/ipv4/route/flush"

Pair = tuple[ServiceKey, Address]  # a service and one of its real servers


class NatRoutes(Component):
    """Flushes the route cache when IPVS uses a route of NAT for a server that now has DR.

    The fault: IPVS caches one route for each real server, and the first packet after an edit chooses it. If
    that packet belongs to an old NAT connection, the route has no next hop. The kernel then asks by ARP for
    the destination of each DR packet, which is the virtual address, and drops the packet. The server would
    get no client until the next edit or change of a route.

    The repair: for WATCH_TIME after such an edit, look for an open ARP request for the virtual address, and
    flush the route cache if there is one. The next packet then chooses again, and a route of DR suits both
    methods.

    The cost: each socket of the host looks its route up once more, as after any change of a route. A needless
    flush ends no connection.

    IPv6 has no such flush, and a service with a firewall mark has no address to watch, so neither is
    repaired.
    """

    name: ClassVar[str] = "nat_routes"

    def __init__(self, dataplane: str) -> None:
        self._is_needed = dataplane == IPVS
        self._translated: set[Pair] = set()  # those with NAT in the last configuration
        self._addresses: set[Address] = set()  # the virtual addresses that are watched
        self._end = 0.0  # when the watch ends, on the event loop's clock
        self._task: asyncio.Task[None] | None = None

    async def configure(self, config: Config) -> None:
        if not self._is_needed:
            return
        self._translated, addresses = await asyncio.to_thread(_compare, self._translated, config)
        if not addresses:
            return
        self._end = asyncio.get_running_loop().time() + WATCH_TIME
        if self._task is None or self._task.done():
            self._addresses = set()
            self._task = start_task(self._watch(config.global_defs.net_namespace_ipvs), "the routes of NAT")
        # The set is replaced and not updated in place, because a thread of `_watch` may be reading it.
        self._addresses = self._addresses | addresses

    async def follow_pools(self, change: PoolChange) -> None:
        if not self._is_needed:
            return
        # `change.before` and `change.after` have only the virtual servers whose pools have changed. The whole
        # configuration is examined only if one of their servers has gone from NAT to DR.
        before, _ = _compare((), change.before)
        after, addresses = _compare(before, change.after)
        if addresses:
            await self.configure(change.config)
        else:
            self._translated -= before
            self._translated |= after

    async def _watch(self, namespace: str | None) -> None:
        is_logged = False
        with log.attempt("the flush of the route cache"):
            while asyncio.get_running_loop().time() < self._end:
                is_flushed, _ = await timed_in_thread(namespace, lambda: _flush_if_sought(self._addresses))
                if is_flushed and not is_logged:
                    log.info("IPVS has used a route of NAT for DR, flushing the route cache")
                    is_logged = True
                await asyncio.sleep(POLL_INTERVAL)

    async def release(self, *, keep_table: bool) -> None:
        if self._task is not None:
            await cancel_and_wait([self._task])


def _compare(was_translated: Collection[Pair], config: Config) -> tuple[set[Pair], set[Address]]:
    """Return the pairs with NAT, and the IPv4 virtual addresses of those that have changed from NAT to DR."""
    translated = set()
    addresses = set()
    for vs in config.virtual_servers:
        for slot in slots(vs, config):  # one for each IPVS service; a group has several
            key = slot.service.key
            if key.endpoint is None or key.family is not Family.INET:
                continue
            for rs in vs.real_servers:
                if rs.forwarding in TRANSLATED:
                    translated.add((key, rs.endpoint.address))
                elif rs.forwarding is Forwarding.DR and (key, rs.endpoint.address) in was_translated:
                    addresses.add(key.endpoint.address)
    return translated, addresses


def _flush_if_sought(addresses: Collection[Address]) -> bool:
    """Flush the route cache if the kernel is asking by ARP for one of the addresses. Return whether it
    did.
    """
    with contextlib.closing(Host()) as host:
        if host.sought_neighbours().isdisjoint(addresses):
            return False
    write_setting(FLUSH_SETTING, "1")
    return True
