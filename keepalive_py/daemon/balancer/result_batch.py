"""What check results have changed, until it goes to table, log, event log and saved health together."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from keepalive_py.health.events import CheckPassed, Event
from keepalive_py.health.service_state import ServiceState

__all__ = ["ResultBatch"]

# A node that lacks CPU time collects for longer: a batch costs much less than its failures one by one.
MIN_LAG: Final = 1.0  # seconds
LAG_SHARE: Final = 0.1
MAX_AGE: Final = 1.0  # seconds
MAX_EVENTS: Final = 256


class ResultBatch:
    """`changed` are the services whose pool may differ. In `failing` a check has failed and will be retried,
    and in `confirmed` one that started up has passed."""

    def __init__(self, now: float) -> None:
        self.began = now
        self.events: list[Event] = []
        self.changed: dict[ServiceState, None] = {}
        self.failing: set[ServiceState] = set()
        self.confirmed: set[ServiceState] = set()

    def add(self, service: ServiceState, events: Sequence[Event]) -> None:
        self.events += events
        if not events:
            self.failing.add(service)
        for event in events:
            if type(event) is CheckPassed and not event.recovered:
                self.confirmed.add(service)
            else:
                self.changed[service] = None

    def is_due(self, now: float, lag: float) -> bool:
        """`lag`: the seconds by which routine checks are behind."""
        if lag < MIN_LAG or len(self.events) >= MAX_EVENTS:
            return True
        return now - self.began >= min(LAG_SHARE * lag, MAX_AGE)
