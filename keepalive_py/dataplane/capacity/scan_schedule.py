"""Decides when the conntrack table is scanned, and whether a sample will do. Pure.

A *sample* reads some of the entries, in milliseconds, or half a second in a nearly full table. It is enough
for deciding on shorter timeouts when the table or the ports run out. An *exact* scan reads all entries, which
takes seconds in a large table. It is needed for the precise usage of crowded ports, and before established
connections are ended for lack of ports.

A *range* is the source ports that one local address of FULLNAT has for one real server. It is *crowded* once
PORTS_WARNING_RATIO of them are in use.

Each kind of reading is followed by a pause in proportion to its cost. The caller passes `is_urgent` for a
shorter pause while the table or a range may be running out.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.dataplane.capacity.counts import Scan
from keepalive_py.sessions.port_usage import AVAILABLE_PORTS, PORTS_WARNING_RATIO

ROUTINE_INTERVAL: Final = 10.0  # s between two samples while the number of entries stays level
# The same for a nearly empty table. Its sample is no cheaper, because the kernel walks through all buckets.
IDLE_INTERVAL: Final = 30.0
NOTABLE_CHANGE: Final = AVAILABLE_PORTS // 50  # entries that have come or gone since the last sample
# A pause is the processor time of the previous reading, multiplied by one of these factors.
LEVEL_PAUSE: Final = 500  # after a sample, while nothing changes
SAMPLE_PAUSE: Final = 50  # after a sample, while the number of entries changes or an exact scan waits
EXACT_PAUSE: Final = 20  # after an exact scan
URGENT_PAUSE: Final = 4  # after either, with `is_urgent`


class ScanSchedule:
    """Remembers the last readings, and tells whether the next one is due."""

    def __init__(self) -> None:
        self._sampled_at: float | None = None
        self._sample_cost = 0.0
        self._sampled_entries = 0
        self._sampled_ports = 0  # in use, of the fullest range
        self._is_exact_scan_postponed = False
        self._exact_scan_at = 0.0
        self._exact_scan_cost = 0.0

    def is_sample_due(self, now: float, entries: int, *, is_urgent: bool, has_room: bool = False) -> bool:
        """`has_room` says that the table is far from its limit, and that no timeout is shortened."""
        if self._sampled_at is None:
            return True
        can_make_up_exact_scan = self._is_exact_scan_postponed and self.is_exact_scan_due(
            now, is_urgent=False
        )
        if is_urgent:
            pause = URGENT_PAUSE * self._sample_cost
        elif can_make_up_exact_scan or abs(entries - self._sampled_entries) >= NOTABLE_CHANGE:
            pause = SAMPLE_PAUSE * self._sample_cost
        elif has_room and max(entries, self._sampled_entries) < NOTABLE_CHANGE:
            pause = IDLE_INTERVAL
        else:
            pause = max(ROUTINE_INTERVAL, LEVEL_PAUSE * self._sample_cost)
        return now >= self._sampled_at + pause

    def may_run_out_of_ports(self, entries: int) -> bool:
        """Return whether a range of ports could be crowded by now.

        This assumes the worst case: all entries that were added since the last sample use the fullest range.
        """
        added = entries - self._sampled_entries
        return (
            added >= NOTABLE_CHANGE and self._sampled_ports + added >= PORTS_WARNING_RATIO * AVAILABLE_PORTS
        )

    def is_exact_scan_due(self, now: float, *, is_urgent: bool) -> bool:
        factor = URGENT_PAUSE if is_urgent else EXACT_PAUSE
        return now >= self._exact_scan_at + factor * self._exact_scan_cost

    def note_sample(self, now: float, cost: float, entries: int, used_ports: int = 0) -> None:
        self._sampled_at = now
        self._sample_cost = cost
        self._sampled_entries = entries
        self._sampled_ports = used_ports
        self._is_exact_scan_postponed = False

    def postpone_exact_scan(self) -> None:
        """Note that the last sample calls for an exact scan, which has to wait.

        An exact scan only ever follows a sample, so a sample is taken when the scan is due, even if nothing
        has changed.
        """
        self._is_exact_scan_postponed = True

    def note_exact_scan(self, now: float, cost: float) -> None:
        self._exact_scan_at = now
        self._exact_scan_cost = cost

    def forget(self) -> None:
        """Make both readings due, because the last ones are out of date."""
        self._sampled_at = None
        self._exact_scan_cost = 0.0


def most_used_ports(scan: Scan) -> int:
    return max((counts.used for counts in scan.ports.values()), default=0)


def has_crowded_ports(scan: Scan) -> bool:
    return any(counts.ratio >= PORTS_WARNING_RATIO for counts in scan.ports.values())
