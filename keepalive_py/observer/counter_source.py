"""The observer's source where rules cannot see the handshakes: the counters of IPVS.

The kernel updates a server's active and inactive connections at once, and its other counters (the *slow*
counters) every 2 s. A failed handshake looks like an open or an ended connection, depending on the kernel and
the fault. So the counters cannot show a failure. Instead, each server that gets new connections is reported
to the detector as a suspect, and the detector's probe (a handshake of our own) decides.

`watch` calls `waiting` in a loop to get the suspects. The detector, which ejects failing servers, reads
`counts` and has `connect` probe them. A `Target` is the address and port of a real server, with the
`ForwardingMode` (forwarding method and address families) by which packets reach it. `Members` has the
observed servers.

The detector is made for a source that sees handshakes, so this one gives it substitutes:

| the detector's rule | substitute | effect |
|---|---|---|
| probe again only after a new SYN | each SYN is PROBE_INTERVAL old | a suspect is probed at that interval |
| trust a suspect that completes a handshake | `connect` may invent one | a failed probe then ejects nothing |
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.model import Config, RealServer
from keepalive_py.dataplane.interface import Counters, ServiceCounters
from keepalive_py.dataplane.ipvs import IpvsDataplane
from keepalive_py.health.verdict import Passed, Verdict
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.observer.sockets import Sockets
from keepalive_py.observer.source import Counts, Reading
from keepalive_py.observer.targets import ForwardingMode, Members, Target
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.pacing import Budget, Pace
from keepalive_py.system.switch_interval import TimeSlice

POLL_INTERVAL: Final = 0.1  # s
# The polls have their own budget of processor time, because clients wait for them.
POLLING: Final = Budget(0.05)
PROBE_INTERVAL: Final = 0.35  # s
# Seconds for which a server stays a suspect. Expiring connections can hide new ones in the active and
# inactive counts, and the slow counters need this long to show the new ones.
SUSPECT_TIME: Final = 2.5
# The size of a TCP reset, by IP version. A SYN-ACK is larger, because it has options.
RESET_BYTES: Final = {4: 40, 6: 60}


@dataclass(slots=True)
class Activity:
    """What the counters of IPVS have shown of one target, which is an address and port of a real server."""

    # The new connections since the target last passed a probe, and the time of the latest one.
    unverified_connections: int = 0
    last_connection_at: float = -math.inf
    # A substitute for the count of completed handshakes. See `CounterSource.connect`.
    simulated_handshakes: int = 0
    has_passed_probe: bool = False
    # By the slow counters, the latest clients got only resets or no answer.
    fails_clients: bool = False

    def update(self, target: Target, before: Counters, after: Counters, now: float) -> None:
        open_before = before.active_connections + before.inactive_connections
        open_after = after.active_connections + after.inactive_connections
        has_new = after.connections > before.connections  # the total, which is a slow counter
        if open_after > open_before or has_new:
            self.unverified_connections = self.unverified_connections + max(0, open_after - open_before)
            self.last_connection_at = now
        if has_new and target.mode.sees_answers:
            packets = after.packets_out - before.packets_out
            bytes_out = after.bytes_out - before.bytes_out
            self.fails_clients = bytes_out <= packets * RESET_BYTES[target.server.version]


class CounterSource(Sockets):
    """Finds suspects by the counters of IPVS. It is a `Source`.

    `reschedule` makes IPVS choose another server for a repeated SYN whose server has weight 0. It is None if
    that is not possible.
    """

    def __init__(self, reschedule: Callable[[float], bool] | None) -> None:
        super().__init__(relay=None)
        self._reschedule = reschedule
        self._ipvs: IpvsDataplane | None = None
        self._members = Members()
        self._counters: Mapping[ServiceKey, ServiceCounters] = {}
        self._activity: dict[Target, Activity] = {}
        self._pace = Pace(POLLING, share=POLLING.share, interval=POLL_INTERVAL)
        self._last_cost = 0.0

    async def keep(
        self, config: Config, members: Members, released: Collection[tuple[ForwardingMode, bytes]]
    ) -> None:
        """Observe these `members`.

        For `redispatch`, a source with rules drops the resets by which servers refuse clients, except those
        of the `released` servers. This source has no rules, and ignores that argument.
        """
        if members is not self._members:
            self._members = members
            self._namespace = config.global_defs.net_namespace_ipvs
            self._activity = {
                target: activity for target, activity in self._activity.items() if members.of(target)
            }
        if self._ipvs is None:
            ipvs = IpvsDataplane(namespace=self._namespace)
            await ipvs.open()
            self._ipvs = ipvs

    async def waiting(self) -> dict[Target, float]:
        """Wait for the next poll. Return the suspects, each with the age to assume for its last SYN."""
        await asyncio.sleep(self._pace.pause)
        if self._ipvs is None:
            return {}
        began = time.thread_time()
        time_slice = TimeSlice()
        earlier = self._counters
        self._counters = await self._ipvs.counters()
        now = time.monotonic()
        await self._update_activity(earlier, now, time_slice)
        cost = time.thread_time() - began
        # The measured time includes other tasks that ran during the awaits. So one expensive poll alone does
        # not lengthen the pause.
        self._pace.after(min(cost, self._last_cost))  # sets the next `pause`
        self._last_cost = cost
        recent = (
            target
            for target, activity in self._activity.items()
            if now - activity.last_connection_at < SUSPECT_TIME
        )
        return dict.fromkeys(recent, PROBE_INTERVAL)

    async def _update_activity(
        self, earlier: Mapping[ServiceKey, ServiceCounters], now: float, time_slice: TimeSlice
    ) -> None:
        """Update the activity of each target whose counters differ from the `earlier` ones."""
        for key in earlier.keys() & self._counters.keys():
            for server, after in self._counters[key].destinations.items():
                before = earlier[key].destinations.get(server, after)
                if before == after:
                    continue
                for target in self._targets(key, server):
                    self._activity.setdefault(target, Activity()).update(target, before, after, now)
            await time_slice.checkpoint()

    def _targets(self, key: ServiceKey, server: Endpoint) -> Iterator[Target]:
        """Yield the observed targets that correspond to one server of one IPVS service."""
        if key.protocol not in (Protocol.TCP, None):
            return
        for mode in self._members.by_mode:
            # With NAT and FULLNAT (`sees_answers`), a target's key is the server's endpoint. With DR and TUN
            # it is the server's address, followed by the virtual endpoint.
            endpoint = server if mode.sees_answers else key.endpoint
            if not endpoint or not endpoint.port:  # a firewall mark, or all ports
                continue
            if (mode.server_family, mode.client_family) != (server.family, key.family):
                continue
            prefix = b"" if mode.sees_answers else server.address.packed
            target = Target(mode, prefix + encode_endpoint(endpoint.address, endpoint.port))
            if self._members.of(target):
                yield target

    def refusing(self) -> list[Target]:
        """Return nothing, because the counters do not show refusals."""
        return []

    async def local_waits(self, usual_wait: Callable[[Target], float]) -> list[Target]:
        """Return nothing, because the counters do not show which clients wait."""
        return []

    def counts(self, target: Target) -> Counts:
        """Return substitutes for the numbers of begun and completed handshakes."""
        activity = self._activity.get(target) or Activity()
        return Counts(activity.unverified_connections, activity.simulated_handshakes)

    def read_all(self) -> Reading:
        """Return an empty reading, because IPVS does not count handshakes."""
        return Reading({}, {}, {})

    async def connect(self, target: Target, rs: RealServer) -> Verdict:
        """Probe a target.

        A server that has never passed a probe may be healthy, and only deny connections from this node.
        Normally a completed handshake of a client would prove that, but IPVS counts no handshakes. So
        `simulated_handshakes` is raised to simulate one, which makes the detector drop its suspicion. That is
        not done if the counters show that clients get no answers either.

        The count rises before the probe, because the detector reads it when it gets the result. For a silent
        server, that is a timeout which comes while this call still waits.
        """
        activity = self._activity.setdefault(target, Activity())
        if not (activity.has_passed_probe or activity.fails_clients):
            activity.simulated_handshakes += 1
        verdict = await super().connect(target, rs)
        if isinstance(verdict, Passed):
            activity.has_passed_probe = True
            activity.unverified_connections = 0
        return verdict

    async def move_clients(
        self, targets: Collection[Target], waited: float, hurried: Callable[[], Collection[Target]] = tuple
    ) -> None:
        """Give waiting clients another server. The earliest of them has `waited` for so many seconds."""
        if self._reschedule is not None:
            self._reschedule(waited)

    async def close(self) -> None:
        ipvs = self._ipvs
        self._ipvs = None
        self._members = Members()
        self._counters = {}
        self._activity = {}
        if ipvs is not None:
            await ipvs.close()
