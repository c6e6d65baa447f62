"""Decides when the UDP flows of a drained server move to other servers.

A UDP flow has no end, and the kernel remembers it for minutes after its last packet. So the flows of a server
move at the deadline of its drains, or before it when its clients have fallen silent or its check has failed.
Until then the server is in its *grace time*.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.overrides.remaining import keys_of
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.dataplane.layer import counters_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.override import Action, Override
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.net import Endpoint
from keepalive_py.plan.desired import place_in, slots
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system import clocks, log
from keepalive_py.system.pacing import FOLLOW_UP, Pace
from keepalive_py.system.tasks import cancel_and_wait, start_loop

__all__ = ["UdpFlows"]

POLL_INTERVAL: Final = 0.5  # seconds
MAX_DUTY_CYCLE: Final = 0.05  # of the time that reading the counters may take
SILENCE: Final = 5.0  # seconds without a packet; IPVS updates its counters only every 2 s


@dataclass(slots=True)
class Grace:
    """The grace time of one server. Its counter `packets` last changed at `heard_at` (monotonic)."""

    drain: Override
    ends_at: float
    heard_at: float
    packets: int | None = None
    is_over: bool = False
    cut: int = 0  # the flows that it had at the end, unless they were silent


def _is_due(server: ServerState, grace: Grace) -> bool:
    return not server.alive or clocks.now() >= grace.ends_at


class UdpFlows(Component):
    name: ClassVar[str] = "UDP flows"

    def __init__(self, balancer: LoadBalancer) -> None:
        self._balancer = balancer
        self._graces: dict[ServiceState, dict[Endpoint, Grace]] = {}
        self._task: asyncio.Task[None] | None = None
        balancer.overrides.on_assigned = self._follow

    def cut_by(self, override: Override, services: Iterable[ServiceState]) -> int:
        """Return how many flows the servers of an override have lost in these services."""
        if not self._graces:
            return 0
        return sum(
            grace.cut
            for service in self._graces.keys() & services
            for endpoint, grace in self._graces[service].items()
            if override in self._balancer.overrides.overrides.covering(service.vs, endpoint)
        )

    def _follow(self, service: ServiceState) -> None:
        """Begin or forget the grace times of a service whose servers have just got their overrides."""
        overrides = self._balancer.overrides.overrides
        earlier = self._graces.pop(service, {})
        for server in service.servers if overrides.by_key and service.is_udp else ():
            drain = server.override
            if drain is None or drain.action is not Action.DRAIN:
                continue
            endpoint = server.rs.endpoint
            ends_at = overrides.flows_end(service.vs, endpoint)
            grace = earlier.get(endpoint) or Grace(
                drain, ends_at, time.monotonic(), is_over=server.is_grace_over
            )
            grace.drain, grace.ends_at = drain, ends_at
            server.set_override(drain, is_grace_over=grace.is_over)  # flows that have moved do not return
            self._graces.setdefault(service, {})[endpoint] = grace
        if service in self._graces and (self._task is None or self._task.done()):
            self._task = start_loop(self._watch, self.name)

    def _running(self) -> list[tuple[ServiceState, ServerState, Grace]]:
        return [
            (service, server, grace)
            for service, graces in self._graces.items()
            for server in service.servers
            if (grace := graces.get(server.rs.endpoint)) and not grace.is_over
        ]

    async def _watch(self) -> None:
        pace = Pace(FOLLOW_UP, share=MAX_DUTY_CYCLE, interval=POLL_INTERVAL)
        check_at = 0.0
        while running := self._running():
            began = time.monotonic()
            if began >= check_at or any(_is_due(server, grace) for _, server, grace in running):
                with log.guard(self.name):
                    await self._check()
                check_at = time.monotonic() + pace.after(time.monotonic() - began)
            time_left = min(grace.ends_at for _, _, grace in running) - clocks.now()
            await asyncio.sleep(min(time_left, POLL_INTERVAL) if time_left > 0 else POLL_INTERVAL)

    async def _check(self) -> None:
        balancer = self._balancer
        counters: Mapping[ServiceKey, ServiceCounters] = {}
        with contextlib.suppress(KeepaliveError, OSError):  # then the clients count as sending
            keys = keys_of(balancer, {service for service, _, _ in self._running()})
            counters = await counters_of(balancer.writer.dataplane, keys)
        ended = []
        for service, server, grace in self._running():
            counted = self._counters_of(service, server, counters)
            packets = sum(each.packets_in + each.packets_out for each in counted)
            if not counted or packets != grace.packets:
                grace.packets, grace.heard_at = packets, time.monotonic()
            is_silent = time.monotonic() - grace.heard_at >= SILENCE
            if is_silent or _is_due(server, grace):
                grace.is_over = True
                flows = sum(each.active_connections + each.inactive_connections for each in counted)
                grace.cut = 0 if is_silent else flows
                ended.append(grace.drain)
        if ended:
            balancer.on_override(ended)

    def _counters_of(
        self, service: ServiceState, server: ServerState, counters: Mapping[ServiceKey, ServiceCounters]
    ) -> list[Counters]:
        found = []
        for slot in slots(service.vs, self._balancer.running.config, self._balancer.desired.fwmarks):
            endpoint = place_in(slot, server.rs.endpoint, server.rs.forwarding)
            destinations = counters[slot.service.key].destinations if slot.service.key in counters else {}
            if endpoint is not None and endpoint in destinations:
                found.append(destinations[endpoint])
        return found

    async def configure(self, config: Config) -> None:
        self._graces = {each: graces for each, graces in self._graces.items() if each in self._balancer.index}

    async def release(self, *, keep_table: bool) -> None:
        if self._task is not None:
            await cancel_and_wait([self._task])
