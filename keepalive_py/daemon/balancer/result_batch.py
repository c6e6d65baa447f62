"""What check results have changed, until it goes to table, log, event log and saved health together."""

from __future__ import annotations

from collections.abc import Sequence

from keepalive_py.health.events import CheckPassed, Event
from keepalive_py.health.service_state import ServiceState

__all__ = ["ResultBatch"]


class ResultBatch:
    """`changed` are the services whose pool may differ. In `failing` a check has failed and will be retried,
    and in `confirmed` one that started up has passed."""

    def __init__(self) -> None:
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
