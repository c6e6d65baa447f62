"""Stands for the `ControlBackend` until the API has its first request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from keepalive_py.control.backend import Backend
from keepalive_py.control.event_log import EventLog


class LateBackend:
    """Has the event log, which webhooks need from the start. `backend` has all the rest."""

    def __init__(self, event_log: EventLog, backend: Callable[[], Backend]) -> None:
        self.event_log = event_log
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend(), name)
