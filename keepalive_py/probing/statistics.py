"""Counters of the engine."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.health.verdict import Failed, Passed, Verdict

DURATION_BOUNDS: Final = (0.001, 0.0025, 0.005, 0.010, 0.025, 0.050, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
LATENESS_BOUNDS: Final = (0.001, 0.005, 0.010, 0.020, 0.050, 0.100, 0.250, 0.500, 1.0, 5.0)


@dataclass(slots=True)
class Histogram:
    """Counts of values up to each bound; the last count is of the values above all bounds."""

    bounds: tuple[float, ...] = LATENESS_BOUNDS
    counts: list[int] = field(default_factory=list)
    total: float = 0.0

    def __post_init__(self) -> None:
        self.counts = self.counts or [0] * (len(self.bounds) + 1)

    def add(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value


@dataclass(slots=True)
class Statistics:
    """Totals since the engine was created, except `in_flight` and `children`, which are current values.

    `late`: seconds from the due time of each probe to its start. `took`: duration of passed and failed
    probes, by kind of check. `shared`: verdicts that were reported from a probe of another subscription.
    `aborted`: probes that ended without a verdict.
    """

    started: int = 0
    passed: int = 0
    failed: int = 0
    unknown: int = 0
    aborted: int = 0
    shared: int = 0
    in_flight: int = 0
    children: int = 0
    late: Histogram = field(default_factory=Histogram)
    took: dict[str, Histogram] = field(default_factory=dict)

    def count(self, kind: str, verdict: Verdict, seconds: float) -> None:
        """Count a probe for a check of this kind."""
        if type(verdict) is Passed:
            self.passed += 1
        elif type(verdict) is Failed:
            self.failed += 1
        else:
            self.unknown += 1
            return
        histogram = self.took.get(kind)
        if histogram is None:
            histogram = self.took[kind] = Histogram(DURATION_BOUNDS)
        histogram.add(seconds)
