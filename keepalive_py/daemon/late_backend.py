"""Stands for the `ControlBackend` until the API has its first request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from keepalive_py.control.event_log import EventLog
from keepalive_py.control.http.errors import unavailable
from keepalive_py.errors import KeepaliveError

if TYPE_CHECKING:
    from keepalive_py.control.backend import Backend


class LateBackend:
    """Has the event log, which webhooks need from the start. `backend` has all the rest,
    after `prepare`."""

    def __init__(
        self, event_log: EventLog, backend: Callable[[], Backend], prepare: Callable[[], Awaitable[object]]
    ) -> None:
        self.event_log = event_log
        self._backend = backend
        self._prepare = prepare

    async def refresh(self) -> None:
        try:
            await self._prepare()
        except (KeepaliveError, OSError) as error:
            raise unavailable(f"cannot open the dataplane: {error}") from None
        await self._backend().refresh()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend(), name)
