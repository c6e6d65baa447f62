"""Summarise the durations of each real server's connections, so that a slow server stands out. Pure."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final, NamedTuple

from keepalive_py.sessions.log.endings import BY_PACKET, Ended, Ending
from keepalive_py.sessions.model import NAMES, show_end
from keepalive_py.sessions.owners import Path, path_of

FAILURES: Final = frozenset((Ending.SERVER_RESET, Ending.REFUSED, Ending.UNANSWERED))
COLUMNS: Final = "%-28s %-24s %11s %7s %9s %9s %9s  %s"
HEADING: Final = COLUMNS % ("Service", "Server", "Connections", "Failed", "Median", "99 %", "Slowest", "Name")


class Row(NamedTuple):
    """One server of one service. The times are in seconds, and None if no connection gave one."""

    protocol: str
    service: str
    service_name: str
    server: str
    connections: int
    failed: int
    median: float | None
    percentile_99: float | None
    slowest: float | None


@dataclass(slots=True)
class _Tally:
    service_name: str
    connections: int = 0
    failed: int = 0
    durations: array[float] = field(default_factory=lambda: array("d"))


class Summary:
    """Collects the connections of one period.

    Only a connection that a FIN or RST has closed contributes a duration. The duration of any other
    connection is mostly the timeout of its conntrack entry.
    """

    def __init__(self) -> None:
        self._tallies: dict[Path, _Tally] = {}  # by protocol, virtual endpoint and server

    def add(self, connection: Ended, service_name: str) -> None:
        session = connection.session  # its `state` is the `Ending`
        duration = connection.duration  # None if the kernel has not recorded the start
        key = path_of(session)
        tally = self._tallies.get(key)
        if tally is None:
            tally = _Tally(service_name)
            self._tallies[key] = tally
        tally.connections += 1
        if session.state in FAILURES:
            tally.failed += 1
        if duration is not None and session.state in BY_PACKET:
            tally.durations.append(duration)

    def rows(self) -> list[Row]:
        """Return the servers by service, and within a service the one with the highest median first."""
        rows = []
        for (protocol, virtual, virtual_port, server, server_port), tally in self._tallies.items():
            ordered = sorted(tally.durations)
            rows.append(
                Row(
                    NAMES[protocol].lower(), show_end(virtual, virtual_port), tally.service_name,
                    show_end(server, server_port), tally.connections, tally.failed,
                    median=round(median(ordered), 6) if ordered else None,
                    percentile_99=round(ordered[math.ceil(0.99 * len(ordered)) - 1], 6) if ordered else None,
                    slowest=round(ordered[-1], 6) if ordered else None,
                )
            )  # fmt: skip
        return sorted(rows, key=lambda row: (row.service, row.protocol, -(row.median or 0), row.server))


def as_table(rows: Sequence[Row]) -> Iterator[str]:
    yield HEADING
    for row in rows:
        times = (
            "-" if time is None else f"{time:.3f}" for time in (row.median, row.percentile_99, row.slowest)
        )
        service = f"{row.protocol.upper()} {row.service}"
        yield (
            COLUMNS % (service, row.server, row.connections, row.failed, *times, row.service_name)
        ).rstrip()
