"""Collects the effects of one round of check results.

`LoadBalancer` then passes them to the table, the log, the event log and the saved health all at once.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepalive_py.health.events import CheckPassed, Event
from keepalive_py.health.service_state import ServiceState

__all__ = ["ResultBatch"]


class ResultBatch:
    """The events of one round, and the services that they concern.

    `changed` are the services whose pool may differ. In `failing` a check has failed and will be retried. In
    `confirmed` a check that began as up has passed for the first time."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.changed: dict[ServiceState, None] = {}  # used as an ordered set
        self.failing: set[ServiceState] = set()
        self.confirmed: set[ServiceState] = set()

    def add(self, service: ServiceState, events: Sequence[Event], *, is_pool_changed: bool = False) -> None:
        """Add the events of one result. The caller passes a result without events only if the check has
        failed, or with `is_pool_changed`.
        """
        self.events += events
        if is_pool_changed:
            self.changed[service] = None
        elif not events:
            self.failing.add(service)
        for event in events:
            if type(event) is CheckPassed and not event.recovered:
                self.confirmed.add(service)
            else:
                self.changed[service] = None
