"""Reports the real servers that IPVS passes over because of their `uthreshold`. It changes nothing."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.dataplane.interface import Counters, Dataplane
from keepalive_py.dataplane.layer import Layer, counters_of
from keepalive_py.net import IPVS
from keepalive_py.plan.table import Destination, ServiceKey, Table
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition
from keepalive_py.system.pacing import ROUTINE, Pace

MIN_INTERVAL: Final = 2.0  # s between two readings
SHARE: Final = 0.005  # of a processor
MAX_INTERVAL: Final = 60.0  # s
MAX_NAMED: Final = 5  # servers in a problem
UNREAD: Final = Problem(
    "limit_reached",
    "it is not known whether servers are at their `uthreshold`",
    remedy="the daemon tries again",
)


class ServerThresholds(Component):
    """Reports the servers that are at their `uthreshold`. `table` returns what the dataplane has now."""

    name = "thresholds"

    def __init__(self, dataplane: Dataplane, table: Callable[[], Table]) -> None:
        self._in_ipvs = dataplane.name == IPVS
        # Use the innermost dataplane. IPVS applies the thresholds to its own counts, and a layer may replace
        # those with the counts of conntrack.
        while isinstance(dataplane, Layer):
            dataplane = dataplane.inner
        self._dataplane = dataplane
        self._table = table
        self._condition = Condition()
        self._pace = Pace(ROUTINE, share=SHARE, interval=MIN_INTERVAL, max_pause=MAX_INTERVAL)
        self._full: set[tuple[ServiceKey, Destination]] = set()

    async def configure(self, config: Config) -> None:
        if self._in_ipvs:
            # Repeat the search in the background, and show its problems, or UNREAD if it raises.
            await self._condition.keep(
                self._find_full_servers, UNREAD, every=lambda: self._pace.pause, waits=False
            )

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()

    async def _find_full_servers(self) -> list[Problem]:
        began = time.thread_time()
        pools = {}
        for key, entry in self._table().items():
            if any(server.u_threshold for server in entry.destinations.values()):
                pools[key] = entry.serving()
        counters = await counters_of(self._dataplane, pools.keys()) if pools else {}
        were_full = self._full
        self._full = set()
        problems = []
        for key, pool in pools.items():
            counts = counters[key].destinations if key in counters else {}
            full = []
            for server in pool:
                was_full = (key, server) in were_full
                if is_full(server, counts.get(server.endpoint, Counters()), was_full=was_full):
                    full.append(server)
            if full:
                self._full.update((key, server) for server in full)
                problems.append(_problem(key, full, are_all=len(full) == len(pool)))
        self._pace.after(time.thread_time() - began)  # sets the next `pause` in proportion to the cost
        return problems


def is_full(server: Destination, counters: Counters, *, was_full: bool) -> bool:
    """Return whether IPVS skips a server because of its connections, with the same hysteresis as IPVS.

    A server becomes full at its `uthreshold`. It gets clients again below its `lthreshold`, or without one
    below 3/4 of its `uthreshold`.
    """
    if not server.u_threshold:
        return False
    connections = counters.active_connections + counters.inactive_connections
    if was_full:
        return connections >= (server.l_threshold or 0.75 * server.u_threshold)
    return connections >= server.u_threshold


def _problem(key: ServiceKey, full: list[Destination], *, are_all: bool) -> Problem:
    names = ", ".join(
        f"{server.endpoint} with uthreshold {server.u_threshold}" for server in full[:MAX_NAMED]
    )
    if len(full) > MAX_NAMED:
        names += f" and {len(full) - MAX_NAMED} more"
    if are_all:
        what = "all servers are at their `uthreshold`, so new clients are refused"
    else:
        what = "servers at their `uthreshold` get no new connections"
    remedy = "add servers, or raise `uthreshold`: closed connections count too, by default for two minutes"
    return Problem("limit_reached", what, str(key), names, remedy)
