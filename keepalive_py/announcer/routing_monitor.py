"""Check that the routing daemon exports what is announced."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, Final

from keepalive_py.announcer.announcement import Announcement
from keepalive_py.announcer.export_monitor import ExportMonitor, export_mismatches
from keepalive_py.announcer.reporter import Reporter
from keepalive_py.announcer.routing.client import (
    Exports,
    Route,
    RoutingDaemonClient,
    RoutingDaemonError,
    Session,
)
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, RoutingDaemon
from keepalive_py.problem import Problem, merged
from keepalive_py.system import log

FAST_POLL_INTERVAL: Final = 0.1  # seconds, while a change of the exports is expected

OpenClient = Callable[[RoutingDaemon], RoutingDaemonClient | None]


class RoutingMonitor:
    """The BGP sessions of the routing daemon, and the routes that it exports over them.

    `announced` returns what should be exported. `on_session_change` is called when
    the state of a session changed. Without `routing_daemon` in the block, nothing is known and checked."""

    def __init__(
        self,
        block: BgpAnnouncer,
        reporter: Reporter,
        clock: Callable[[], float],
        announced: Callable[[], Announcement],
        on_session_change: Callable[[], None],
        open_client: OpenClient,
    ) -> None:
        daemon = block.routing_daemon
        self.name = "" if daemon is None else daemon.kind
        self.client = None if daemon is None else open_client(daemon)
        self.sessions: dict[str, Session] = {}
        self.exports: Exports = {}
        self._block = block
        self._reporter = reporter
        self._clock = clock
        self._announced = announced
        self._on_session_change = on_session_change
        self._monitor = ExportMonitor(block.confirm_time)
        self._poll_now = asyncio.Event()
        self._is_readable = False

    def configure(self, block: BgpAnnouncer) -> None:
        self._block = block
        self._monitor.timeout = block.confirm_time

    def poll_soon(self) -> None:
        """Read the exports after they had a moment to change."""
        self._poll_now.set()

    async def run(self) -> None:
        """Read sessions and exports again and again, faster while a mismatch is new."""
        while self.client is not None:
            self._poll_now.clear()
            try:
                self._update(*await self._read(self.client))
                self._is_readable = True
                self._reporter.condition.clear(self.name)
                log.end_failure("the routing monitor")
            except RoutingDaemonError as error:
                self._is_readable = False
                self._forget_sessions()
                text = f"Cannot read the routing daemon: {error}; VIPs unchanged, retrying"
                what = "the routing daemon does not answer, so the addresses may not be announced"
                remedy = "start it, or correct `routing_daemon`"
                problem = Problem("routing_daemon_silent", what, self.name, str(error), remedy)
                self._reporter.condition.report(problem, text)
            except Exception as error:  # a bug must not end the polling
                log.hold_failure("the routing monitor", error)
            interval = FAST_POLL_INTERVAL if self._monitor.has_pending else self._block.poll
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._poll_now.wait(), interval)
                await asyncio.sleep(FAST_POLL_INTERVAL)

    async def wait_withdrawn(self, routes: Iterable[Route], name: str = "VIPs") -> None:
        """Wait until none of the routes is exported, at most `confirm_time`."""
        withdrawn = dict.fromkeys(routes, False)
        deadline = self._clock() + self._block.confirm_time
        problem = ""
        while self.client is not None and self._clock() < deadline:
            try:
                if not export_mismatches(withdrawn, *await self._read(self.client)):
                    text = f"{self.name} exports none of {len(withdrawn)} {name}"
                    self._reporter.log_event("withdrawal_confirmed", text)
                    return
                problem = f"still exported after {self._block.confirm_time:g} s"
            except RoutingDaemonError as error:
                problem = str(error)
            await asyncio.sleep(FAST_POLL_INTERVAL)
        if problem:
            log.event(f"Withdrawal of {len(withdrawn)} {name} is not confirmed: {problem}; continuing")

    async def _read(self, client: RoutingDaemonClient) -> tuple[list[Session], Exports]:
        sessions = await client.sessions()
        return sessions, await client.exported([session for session in sessions if session.established])

    def _update(self, sessions: list[Session], exports: Exports) -> None:
        before, self.sessions = self.sessions, {session.name: session for session in sessions}
        self.exports = exports
        for session in sessions:
            if session.name not in before or before[session.name].established != session.established:
                text = f"BGP session {session.name} to {session.neighbour} is {session.state.lower()}"
                kind = "session_up" if session.established else "session_down"
                problem = "" if session.established else "bgp_session_down"
                self._reporter.log_event(kind, text, problem=problem, peer=session.neighbour)
        self._report_mismatches()
        if before != self.sessions:
            self._on_session_change()

    def _report_mismatches(self) -> None:
        wanted = self._announced().exports(frozenset().union(*self.exports.values()))
        mismatches = export_mismatches(wanted, self.sessions.values(), self.exports)
        new, ended = self._monitor.compare(mismatches, self._clock())
        for mismatch in new:
            text = f"{self._title(mismatch.address)} {mismatch}"
            self._reporter.log_event(
                mismatch.kind.value, text, vip=mismatch.address, problem="export_mismatch"
            )
        for mismatch in ended:
            route = f"{self._title(mismatch.address)} {mismatch.address}"
            text = f"{route}: export to {mismatch.session} is correct again"
            self._reporter.log_event("export_restored", text, vip=mismatch.address)

    def _title(self, route: Route) -> str:
        return "VIP" if route in self._announced().vips else "Route"

    def problems(self) -> Iterator[Problem]:
        """Yield the signs of a file of the routing daemon that does not fit the configuration."""
        remedy = f"write its file again with `keepalive-ctl render {self.name}`, and have it load that"
        what = "the routing daemon does not export what the node announces"
        texts = sorted(map(str, self._monitor.reported))
        yield from merged(Problem("export_mismatch", what, text, remedy=remedy) for text in texts)
        neighbours = {session.neighbour for session in self.sessions.values()}
        for peer in self._block.peers if self._is_readable else ():
            if peer.address not in neighbours:
                what = f"the routing daemon has no session with {peer.address}"
                yield Problem("peer_not_configured", what, f"peer {peer.name}", remedy=remedy)

    def lost_sessions(self, lost_uplinks: Collection[str]) -> Iterator[Problem]:
        """Yield those that no other problem explains. Without `peer` blocks the routing daemon may have
        sessions that do not concern us, so one that works is enough."""
        peers = self._block.peers
        if not self._is_readable or (not peers and any(each.established for each in self.sessions.values())):
            return
        needed = {peer.address for peer in peers if peer.uplink not in lost_uplinks}
        for session in self.sessions.values():
            if not session.established and (not peers or session.neighbour in needed):
                what, remedy = "the BGP session is not established", "check the peer, and the way to it"
                yield Problem("bgp_session_down", what, f"peer {session.neighbour}", session.state, remedy)

    def _forget_sessions(self) -> None:
        """Treat all sessions as not established while the routing daemon does not answer."""
        sessions = [
            Session(session.name, session.neighbour, False, "unknown", session.families)
            for session in self.sessions.values()
        ]
        if sessions != list(self.sessions.values()):
            self._update(sessions, {})

    def status(self) -> dict[str, Any]:
        return {
            "sessions": {
                name: {"neighbour": str(session.neighbour), "state": session.state, "bfd": session.bfd}
                for name, session in self.sessions.items()
            },
            "export_mismatches": sorted(map(str, self._monitor.reported)),
        }
