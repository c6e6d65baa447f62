"""The timer of slow starts and flap damping. It runs only while a server starts slowly or damping keeps it
out.

These two features are the *guards*. A service is *moving* while time alone will change its pool.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from keepalive_py.health.events import Event
from keepalive_py.health.membership import needs_ticks, tick
from keepalive_py.health.service_state import ServiceState

__all__ = ["GuardClock"]

TICK_INTERVAL: Final = 1.0  # seconds

# (virtual servers whose pool changed, events)
OnMoved = Callable[[Sequence[ServiceState], Sequence[Event]], None]


class GuardClock:
    """Calls `on_moved` once for all changes of a tick, so that they become one batch for the table."""

    def __init__(self, now: Callable[[], float], on_moved: OnMoved) -> None:
        self.now = now
        self.moving: set[ServiceState] = set()
        self._on_moved = on_moved
        self._timer: asyncio.TimerHandle | None = None

    def forget(self, services: Iterable[ServiceState]) -> None:
        self.moving.difference_update(services)

    def watch(self, services: Iterable[ServiceState]) -> None:
        """Watch those of `services` that time will change."""
        self.moving.update(service for service in services if needs_ticks(service))
        if self.moving and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_INTERVAL, self._tick)

    def _tick(self) -> None:
        self._timer = None
        now = self.now()
        # `watch` below puts back the services that are still moving, and restarts the timer for them.
        moving = self.moving
        self.moving = set()
        changed: list[ServiceState] = []
        events: list[Event] = []
        for service in moving:
            is_changed, new_events = tick(service, now)
            events += new_events
            if is_changed:
                changed.append(service)
        if changed:
            self._on_moved(changed, events)
        self.watch(moving)

    def close(self) -> None:
        self.moving.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
