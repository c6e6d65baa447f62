"""When each host last answered a probe, and how fast. Pure.

A *probe* is a TCP handshake that the daemon tries with a real server when clients seem to fail. It is not a
health check. A *host* is the address of a real server, with all its ports.

The `detector`, which ejects failing servers, uses the answers to tell a dead host from one dead port. It uses
the round trip times to wait longer for the answer of a distant host.
"""

from __future__ import annotations

import math
from typing import Final

from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.health.service_state import ServerState
from keepalive_py.health.verdict import Passed, Reason, Verdict
from keepalive_py.observer.targets import Members

MAX_ROUND_TRIP: Final = 1.0  # s; a later answer is the answer to a repeated SYN

# A client's wait is usual up to this multiple of the longest of the server's latest round trips. A stall can
# lengthen one, so that counts only up to MAX_SPREAD times the shortest. They are forgotten after a time,
# since a server that is not suspected is not probed, and so could become faster unnoticed.
USUAL_ROUND_TRIPS: Final = 1.25
MAX_SPREAD: Final = 2
MEASUREMENTS: Final = 3
MEASUREMENT_TIME: Final = 120.0  # s


class HostAnswers:
    """Remembers the answers to our probes, by the packed address of their host."""

    def __init__(self) -> None:
        self._answered_at: dict[bytes, float] = {}
        self._round_trips: dict[bytes, float] = {}
        self._measured: dict[bytes, tuple[float, ...]] = {}  # the latest round trips

    def note(self, host: bytes, verdict: Verdict, took: float, now: float) -> None:
        """Take the result of a probe. A refusal is an answer too: it shows that the host is there."""
        if isinstance(verdict, Passed) or verdict.reason is Reason.REFUSED:
            self._answered_at[host] = now
        if isinstance(verdict, Passed) and took < MAX_ROUND_TRIP:
            self._round_trips[host] = took
            self._measured[host] = (*self._measured.get(host, ()), took)[-MEASUREMENTS:]

    def retain(self, members: Members) -> None:
        """Forget the hosts that are no longer observed."""
        if not self._answered_at and not self._round_trips:
            return
        hosts = members.hosts()
        self._answered_at = {host: moment for host, moment in self._answered_at.items() if host in hosts}
        self._round_trips = {host: seconds for host, seconds in self._round_trips.items() if host in hosts}
        self._measured = {host: times for host, times in self._measured.items() if host in hosts}

    def usual_wait(self, host: bytes, now: float) -> float:
        """Return for how long a client waits for this host although nothing is wrong; 0 if that is
        unknown."""
        measured = self._measured.get(host, ())
        if len(measured) < MEASUREMENTS or not self.has_answered(host, since=now - MEASUREMENT_TIME):
            return 0.0
        return USUAL_ROUND_TRIPS * min(max(measured), MAX_SPREAD * min(measured))

    def has_answered(self, host: bytes, *, since: float) -> bool:
        return self._answered_at.get(host, -math.inf) > since

    def round_trip(self, host: bytes) -> float | None:
        return self._round_trips.get(host)

    def estimate_round_trip(self, host: bytes, server: ServerState, *, has_served: bool) -> float:
        """Return the round trip time of a host, also before it has passed a probe.

        If no probe has measured the time yet, there are two cases:

        - The host has served a client (`has_served`) without being probed. It must be fast, because the
          detector probes a server for which a client waits. The estimate is 0.
        - The host has not served a client yet, and may be slow. Its health checks give the estimate.
        """
        if host not in self._round_trips:
            self._round_trips[host] = 0.0 if has_served else _fastest_check(server)
        return self._round_trips[host]


def _fastest_check(server: ServerState) -> float:
    """Return an upper bound of the round trip time, from the health checks that reach the server itself."""
    times = [MAX_ROUND_TRIP]
    for checker in server.checkers:
        check = checker.config
        reaches_server = (
            isinstance(check, NetworkCheckConfig) and check.target.address == server.rs.endpoint.address
        )
        if reaches_server and checker.history:
            times += [run.took for run in checker.history.runs() if run.passed and run.took is not None]
    return min(times)
