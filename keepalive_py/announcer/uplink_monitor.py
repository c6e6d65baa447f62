"""Monitor the uplinks: while all of them are down, no address is announced."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict
from typing import Any, Final

from keepalive_py.announcer.neighbour_listener import NeighbourListener
from keepalive_py.announcer.reporter import Reporter
from keepalive_py.announcer.routing.client import Session
from keepalive_py.announcer.uplink import (
    SessionStatus,
    UplinkState,
    UplinkStatus,
    best_state,
    uplink_status,
)
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, UplinkConfig
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.eligibility import Tristate
from keepalive_py.kernel.links import Link, Neighbour, Rtnetlink

AVAILABILITY: Final = {
    UplinkState.UP: Tristate.YES,
    UplinkState.DEGRADED: Tristate.YES,  # the link is up, but no BGP session over it is
    UplinkState.DOWN: Tristate.NO,
}


class UplinkMonitor:
    """Keeps the status of each uplink by name.

    The announcer calls `update` in each evaluation, and sets `links_changed` when the kernel reports a
    change, so that the cached links are read again. The callback `on_failure` is called as soon as the kernel
    reports that a neighbour does not answer.
    """

    def __init__(self, kernel: Rtnetlink, reporter: Reporter, on_failure: Callable[[], None]) -> None:
        self.links_changed = True
        self._kernel = kernel
        self._reporter = reporter
        self._on_failure = on_failure
        self._block = BgpAnnouncer()
        self._links: dict[str, Link] = {}
        self._uplinks: dict[str, UplinkStatus] = {}
        self._listener: NeighbourListener | None = None

    def configure(self, block: BgpAnnouncer) -> None:
        self._block = block
        if not any(uplink.neighbour for uplink in block.uplinks):
            self.close()
        elif self._listener is None:
            with self._reporter.report_errors("listen to neighbour events", "checking them every second"):
                self._listener = NeighbourListener(self._kernel)
                asyncio.get_running_loop().add_reader(self._listener, self._on_neighbour_event)

    def close(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None

    def _on_neighbour_event(self) -> None:
        neighbours = [uplink.neighbour for uplink in self._block.uplinks if uplink.neighbour is not None]
        if self._listener is not None and self._listener.read_failure(neighbours):
            self._on_failure()

    def availability(self) -> dict[str, Tristate]:
        """Return whether each uplink can be used."""
        return {name: AVAILABILITY[uplink.state] for name, uplink in self._uplinks.items()}

    def status(self) -> dict[str, Any]:
        return {
            name: {**asdict(uplink), "state": uplink.state.value} for name, uplink in self._uplinks.items()
        }

    async def update(self, sessions: Mapping[str, Session]) -> None:
        """Read links and neighbours, and log what changed. Raise KeepaliveError, OSError."""
        if self._block.uplinks:
            await self._read_links()
        neighbours = await self._read_neighbours()
        before = self._uplinks
        self._uplinks = {
            uplink.name: uplink_status(
                uplink,
                self._links,
                neighbours,
                self._sessions_of(uplink, sessions),
                before.get(uplink.name),
            )
            for uplink in self._block.uplinks
        }
        for name, uplink in self._uplinks.items():
            if name not in before or before[name].state is not uplink.state:
                self._log_uplink(name, uplink)
        self._log_best(before.values())

    async def _read_links(self) -> None:
        if self.links_changed:
            self.links_changed = False
            try:
                self._links = await self._kernel.run(self._kernel.links)
            except (KeepaliveError, OSError):
                self.links_changed = True
                raise

    async def _read_neighbours(self) -> list[Neighbour]:
        neighbours = []
        for uplink in self._block.uplinks:
            link = self._links.get(uplink.interface)
            if uplink.neighbour is not None and link is not None:
                entry = await self._kernel.run(self._kernel.neighbour, uplink.neighbour, link.ifindex)
                if entry is not None:
                    neighbours.append(entry)
        return neighbours

    def _sessions_of(self, uplink: UplinkConfig, sessions: Mapping[str, Session]) -> dict[str, SessionStatus]:
        """Return the sessions with the peers of an uplink, and the unnumbered ones on its interface."""
        addresses = {peer.address for peer in self._block.peers if peer.uplink == uplink.name}
        return {
            name: SessionStatus(session.established, session.state, session.bfd)
            for name, session in sessions.items()
            if session.neighbour in addresses or session.interface == uplink.interface
        }

    def _log_uplink(self, name: str, uplink: UplinkStatus) -> None:
        state = uplink.state.value
        text = f"Uplink {name} is {state}" + (f": {uplink.detail}" if uplink.detail else "")
        problem = "" if uplink.state is UplinkState.UP else "uplink_not_up"
        self._reporter.log_event(f"uplink_{state}", text, uplink=name, problem=problem)

    def _log_best(self, before: Iterable[UplinkStatus]) -> None:
        """Log a change that affects the node as a whole."""
        was = best_state(before)
        best = best_state(self._uplinks.values())  # None without uplinks
        if was is best or best is None:
            return
        if best is UplinkState.DOWN:
            text = "All uplinks are down, withdrawing all VIPs"
            self._reporter.log_event("uplinks_lost", text, problem="uplink_not_up")
        elif best is UplinkState.DEGRADED:
            text = "No uplink has an established BGP session"
            self._reporter.log_event("uplinks_degraded", text, problem="uplink_not_up")
        elif was is not None:
            self._reporter.log_event("uplinks_back", "Uplink restored")
