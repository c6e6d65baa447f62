"""Counters that continue over a restart."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from keepalive_py.dataplane.drift import Drift

__all__ = ["DaemonStatistics"]


class DaemonStatistics:
    """The daemon's counters, which `health_store` saves.

    `events` counts by kind; `drift` counts what other programs changed in the IPVS table."""

    def __init__(self, drift: Drift) -> None:
        self.reloads = 0
        self.events = Counter[str]()
        self.drift = drift

    def as_json(self) -> dict[str, Any]:
        return {
            "reloads": self.reloads,
            "table_repairs": self.drift.repaired,
            "drift": dict(self.drift.counts),
            "events": dict(self.events),
        }

    def add(self, saved: Mapping[str, Any]) -> None:
        """Add what a former process has counted (`as_json`). Damaged values are ignored."""
        self.reloads += _number(saved.get("reloads"))
        self.drift.repaired += _number(saved.get("table_repairs"))
        for counter, values in ((self.events, saved.get("events")), (self.drift.counts, saved.get("drift"))):
            if isinstance(values, Mapping):
                counter.update({str(name): _number(value) for name, value in values.items()})


def _number(value: object) -> int:
    return value if isinstance(value, int) and value > 0 else 0
