"""Poll the routing daemon, and report where its exports differ from what the node announces.

An *export* is a route that the routing daemon sends over a BGP session. A route is *lowered* if it has the
lower preference of a drain. "The file" is the routing daemon's configuration, which is either rendered by
`keepalive-ctl render` or written by the operator. The monitor only reads the routing daemon, and never
changes it.

The announcer (`task`) owns the monitor. Each poll in `run` does this:

1. `_read` fetches the sessions and the `Exports`, which are the routes by the name of their session.
2. `_update` compares them with the `Announcement`: the state of each virtual address (VIP), and the *local
   routes*, which lead to the local addresses of FULLNAT.
3. `WrongExports` logs a difference that lasts for `confirm_time`, and `problems` yields it until it ends.

`export_of`, `is_unconfirmed`, `missing_ranges` and `status` answer from the last poll, without I/O.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from typing import Any, Final

from keepalive_py.announcer.announcement import Announcement
from keepalive_py.announcer.export_monitor import export_mismatches
from keepalive_py.announcer.own_sessions import OwnSessions
from keepalive_py.announcer.reporter import Reporter
from keepalive_py.announcer.routing.client import (
    Exports,
    Route,
    RouterSettings,
    RoutingDaemonClient,
    RoutingDaemonError,
    RoutingDaemonTimeout,
    Session,
)
from keepalive_py.announcer.wrong_exports import OWN_FILE_REMEDY, WrongExports
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, Network, RoutingDaemon
from keepalive_py.net import Address
from keepalive_py.node.addresses import Export, ExportState
from keepalive_py.problem import Problem, merged
from keepalive_py.system import log

FAST_POLL_INTERVAL: Final = 0.1  # seconds, while a change of the exports is expected

OpenClient = Callable[[RoutingDaemon], RoutingDaemonClient | None]


class RoutingMonitor:
    """The BGP sessions of the routing daemon, and the routes that it exports over them.

    `announced` returns what should be exported. `on_session_change` is called when the state of a session or
    the settings have changed. Without `routing_daemon` in the block, nothing is known or checked.
    """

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
        self.name = "" if daemon is None else daemon.kind  # such as "bird"
        self.client = None if daemon is None else open_client(daemon)
        self.sessions: dict[str, Session] = {}
        self.exports: Exports = {}
        self.own_sessions = OwnSessions(block)  # knows which sessions should carry each route
        self._block = block
        self._reporter = reporter
        self._clock = clock
        self._get_announcement = announced
        self._on_session_change = on_session_change
        self._wrong_exports = WrongExports(block, self.own_sessions, reporter, clock)
        self._poll_now = asyncio.Event()
        self._is_readable = False  # the routing daemon has answered the last poll
        self._is_slow = False  # it runs, but has not answered the last poll in time
        # When the last finished poll began. `export_of` trusts only a poll that began after the withdrawal.
        self._last_poll_began = -math.inf
        # The exported routes other than host routes, by session. Such a route may cover a virtual address.
        self._exported_networks: dict[str, list[Network]] = {}
        self._settings: RouterSettings | None = None
        self._settings_due = -math.inf

    @property
    def settings(self) -> RouterSettings:
        """The routing daemon's settings from its last answer.

        Before the first answer, the daemon is assumed to lower routes if the block has all values that
        `keepalive-ctl render` needs, because it then probably runs the rendered file.
        """
        return self._settings or RouterSettings(lowers_preference=self._block.describes_routing_daemon)

    async def read_settings(self) -> None:
        """Read the settings if they are older than `poll`. Without an answer they stay as they are."""
        if self.client is None or self._clock() < self._settings_due:
            return
        before = self.settings
        with contextlib.suppress(RoutingDaemonError):  # the polling reports a daemon that does not answer
            self._settings = await self.client.settings(self._block.drain_interface)
            self._settings_due = self._clock() + self._block.poll
        if self.settings != before:
            self._on_session_change()

    def export_of(self, address: Address, withdrawn_at: float) -> Export:
        """Return what the routing daemon has said about an address since its withdrawal."""
        if self.client is None:
            return Export(ExportState.NOT_VERIFIED, "bgp_announcer names no `routing_daemon` to ask")
        if self._last_poll_began < withdrawn_at:
            return Export(ExportState.PENDING)
        if not self._is_readable:
            return Export(ExportState.NOT_VERIFIED, f"{self.name} does not answer", is_unanswered=True)
        sessions = sorted(name for name, routes in self.exports.items() if address in routes)
        if sessions:
            return Export(ExportState.EXPORTED, f"{self.name} exports it to {', '.join(sessions)}")
        if not self.exports:
            return Export(ExportState.NOT_VERIFIED, f"{self.name} has no established BGP session")
        for network in itertools.chain(*self._exported_networks.values()):
            if address in network:
                return Export(ExportState.NOT_VERIFIED, f"{self.name} still exports the network {network}")
        return Export(ExportState.WITHDRAWN)

    def is_unconfirmed(self, address: Address) -> bool:
        """Return whether the routing daemon should show a route to an announced address, and does not."""
        if self.client is None:
            return False
        if not self._is_readable:
            return True
        return not self._exports_route_to(address)

    def _exports_route_to(self, address: Address) -> bool:
        """Return whether a session has the address, as a host route or within one of the block's prefixes."""
        prefixes = [prefix for prefix in self._block.prefixes if address in prefix]
        # If it is unknown which sessions should carry the route, any session will do.
        for session_name in self.own_sessions.of(address) or self.exports:
            if address in self.exports.get(session_name, ()):
                return True
            for network in self._exported_networks.get(session_name, ()):
                # A route that is wider than the prefix has another purpose, and the switch may refuse it.
                # With the prefix 10.0.0.0/24, an export of 10.0.0.0/25 counts, and 10.0.0.0/16 does not.
                if address in network and any(network.prefixlen >= prefix.prefixlen for prefix in prefixes):
                    return True
        return False

    def missing_ranges(self) -> list[Network]:
        """Return the local ranges that are not exported over the sessions that should carry them."""
        announcement = self._get_announcement()
        exported: set[Route] = set()
        for name, routes in self.exports.items():
            exported.update(route for route in routes if self._should_carry(route, name))
        return announcement.missing_ranges(exported)

    def _should_carry(self, route: Route, session_name: str) -> bool:
        carriers = self.own_sessions.of(route)  # empty if unknown; then any session will do
        return session_name in carriers or not carriers

    def configure(self, block: BgpAnnouncer) -> None:
        self._block = block
        self.own_sessions.block = block
        self._wrong_exports.configure(block)

    def poll_soon(self) -> None:
        """Read the exports after they had a moment to change."""
        self._poll_now.set()

    async def run(self) -> None:
        """Poll sessions and exports, faster while a mismatch waits to be confirmed or to disappear."""
        while self.client is not None:
            self._poll_now.clear()
            await self._poll(self.client)
            interval = FAST_POLL_INTERVAL if self._wrong_exports.has_pending else self._block.poll
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._poll_now.wait(), interval)
                # Reached only after `poll_soon`: give the routing daemon a moment to follow the change.
                await asyncio.sleep(FAST_POLL_INTERVAL)

    async def _poll(self, client: RoutingDaemonClient) -> None:
        began = self._clock()
        try:
            sessions, exports = await self._read(client)
            self._update(sessions, exports)
            self._is_readable = True
            self._is_slow = False
            self._last_poll_began = began
            if self.exports:  # a routing daemon that is starting may not have read its file yet
                await self.read_settings()
            self._reporter.condition.clear(self.name)
            log.end_failure("the routing monitor")
        except RoutingDaemonError as error:
            self._is_readable = False
            self._is_slow = isinstance(error, RoutingDaemonTimeout)
            self._last_poll_began = began
            self._forget_sessions()
            self._report_unreadable(error)
        except Exception as error:  # a bug must not end the polling
            log.hold_failure("the routing monitor", error)

    def _report_unreadable(self, error: RoutingDaemonError) -> None:
        text = f"Cannot read the routing daemon: {error}; VIPs unchanged, retrying"
        what = "the routing daemon does not answer, so the addresses may not be announced"
        remedy = "start it, or correct `routing_daemon`"
        if self._is_slow:
            what = "the routing daemon answers too slowly, so its sessions and routes are unknown"
            remedy = "give it more processor time, as with `Nice=-10`; if it hangs, restart it"
        problem = Problem("routing_daemon_silent", what, self.name, str(error), remedy)
        self._reporter.condition.report(problem, text)

    async def wait_withdrawn(self, routes: Iterable[Route], name: str = "VIPs") -> None:
        """Wait until none of the routes is exported, at most `confirm_time`. The log calls them `name`."""
        withdrawn = dict.fromkeys(routes, False)  # False: the route should not be exported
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
        before = self.sessions
        self.sessions = {session.name: session for session in sessions}
        self.exports = exports
        self._exported_networks = {  # without default routes, which would cover every address
            name: [route for route in routes if isinstance(route, Network) and route.prefixlen]
            for name, routes in exports.items()
        }
        # For each route, whether it should be exported. The present exports are passed in, so that local
        # routes that remain from an earlier configuration get False.
        wanted = self._get_announcement().exports(frozenset().union(*exports.values()))
        # Learn from the exports which sessions carry this node's routes.
        self.own_sessions.note(wanted, self.sessions, exports)
        for session in sessions:
            if session.name not in before or before[session.name].established != session.established:
                self._log_session(session)
        vips = self._get_announcement().vips
        self._wrong_exports.check_routes(wanted, vips, self.sessions, exports, self.settings)
        self._wrong_exports.check_lowering(vips, self.sessions, exports, self.settings)
        if before != self.sessions:
            self._on_session_change()

    def _log_session(self, session: Session) -> None:
        target = "" if session.neighbour is None else f" to {session.neighbour}"
        text = f"BGP session {session.name}{target} is {session.state.lower()}"
        kind = "session_up" if session.established else "session_down"
        problem = "bgp_session_down" if not session.established and self._is_needed(session) else ""
        self._reporter.log_event(kind, text, problem=problem, peer=session.peer)

    def problems(self) -> Iterator[Problem]:
        """Yield the signs of a file of the routing daemon that does not fit the configuration."""
        remedy = OWN_FILE_REMEDY
        if self._block.describes_routing_daemon and self.settings.lowers_preference:
            remedy = f"write its file again with `keepalive-ctl render {self.name}`, and have it load that"
        yield from merged(self._wrong_exports.mismatch_problems(self._get_announcement().vips, remedy))
        yield from merged(self._wrong_exports.lowering_problems(self.name))
        if not self._is_readable:
            return
        neighbours = {session.neighbour for session in self.sessions.values()}
        for peer in self._block.peers:
            if peer.address not in neighbours:
                what = f"the routing daemon has no session with {peer.address}"
                yield Problem("peer_not_configured", what, f"peer {peer.name}", remedy=remedy)

    def lost_sessions(self, lost_uplinks: Collection[str]) -> Iterator[Problem]:
        """Yield a problem for each needed session that is down, unless a lost uplink explains that."""
        if not self._is_readable:
            return
        uplinks = [uplink for uplink in self._block.uplinks if uplink.name in lost_uplinks]
        lost_interfaces = {uplink.interface for uplink in uplinks}
        lost_peers = {peer.address for peer in self._block.peers if peer.uplink in lost_uplinks}
        for session in self.sessions.values():
            is_explained = session.interface in lost_interfaces or session.neighbour in lost_peers
            if not session.established and self._is_needed(session) and not is_explained:
                what = "the BGP session is not established"
                remedy = "check the peer, and the network path to it"
                yield Problem("bgp_session_down", what, f"peer {session.peer}", session.state, remedy)

    def _is_needed(self, session: Session) -> bool:
        """Return whether it is a problem if this session is down.

        That is so for the session of a `peer` block, and for one that is known to carry the node's routes.
        If there is neither kind, any one session will do, so it is a problem only if all are down.
        """
        if any(peer.address == session.neighbour for peer in self._block.peers):
            return True
        if self.own_sessions.names:
            return session.name in self.own_sessions.names
        return not self._block.peers and not any(other.established for other in self.sessions.values())

    def _forget_sessions(self) -> None:
        """Mark the sessions as unknown while the routing daemon does not answer.

        One that cannot be reached has probably ended, so its sessions count as not established. Those of a
        slow one count as they did, because its silence says nothing about them.
        """
        if self._is_slow:
            self.sessions = {
                name: replace(session, state="unknown", bfd="") for name, session in self.sessions.items()
            }
            self.exports = {}
            return
        sessions = [
            replace(session, established=False, state="unknown", bfd="") for session in self.sessions.values()
        ]
        if sessions != list(self.sessions.values()):
            self._update(sessions, {})

    def status(self) -> dict[str, Any]:
        return {
            "sessions": {
                name: {
                    "neighbour": session.peer,
                    "state": session.state,
                    "bfd": session.bfd,
                    "carries_routes": name in self.own_sessions.names,
                    "is_needed": self._is_needed(session),
                }
                for name, session in self.sessions.items()
            },
            "knows_exports": self._is_readable,
            "is_routing_daemon_slow": self._is_slow,
            # A last resort is a lowered route, which gets traffic only if no node has a better one.
            "has_last_resort": self.settings.lowers_preference,
            "export_mismatches": sorted(map(str, self._wrong_exports.mismatches.reported)),
            "lowering_faults": sorted(map(str, self._wrong_exports.lowering_faults.reported)),
        }
