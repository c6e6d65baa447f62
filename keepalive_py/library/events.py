"""The events of `watch_checks` and `Control.events`."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Self

from keepalive_py.client.api import NotAnswered, with_query
from keepalive_py.client.connection import Connection
from keepalive_py.config import event_kinds
from keepalive_py.config.language.spelling import nearest
from keepalive_py.system import clocks

if TYPE_CHECKING:
    from aiohttp import StreamReader

__all__ = ["Event", "EventKind", "EventStream", "event_from"]

STREAM_TIMEOUT: Final = (
    12.0  # seconds of silence until the stream is opened again; the daemon writes every 4 s
)
RETRY_INTERVAL: Final = 0.5  # seconds until the next attempt to open a broken stream

# The daemon's kinds, and the two that only the library has.
EventKind = Literal[event_kinds.EventKind, "lost", "check_unknown"]


@dataclass(frozen=True, kw_only=True)
class Event:
    """Something that has happened at the Unix time `at`. `fields` has all that the API says about it."""

    at: float
    kind: EventKind
    text: str
    reason: str | None = None
    service: str | None = None
    server: str | None = None
    check: str | None = None
    fields: Mapping[str, Any] = field(default_factory=dict, repr=False, hash=False)


def event_from(fields: Mapping[str, Any]) -> Event:
    return Event(
        at=fields["at"],
        kind=fields["kind"],
        text=fields["text"],
        reason=fields.get("reason") or None,
        service=fields.get("service") or None,
        server=fields.get("server") or None,
        check=fields.get("check") or None,
        fields=dict(fields),
    )


class EventStream(AsyncGenerator[Event, None]):
    """A daemon's new events, for `async for`.

    The stream begins when `async with` enters it, or else at the first iteration.
    """

    def __init__(self, connection: Connection, kind: str | None) -> None:
        self._start = _Start(connection, kind)
        self._events = _follow(connection, kind, self._start)

    async def __aenter__(self) -> Self:
        await self._start.find()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    async def asend(self, value: None) -> Event:
        return await self._events.asend(value)

    async def athrow(self, error: Any, value: Any = None, traceback: TracebackType | None = None) -> Event:
        details = () if value is None and traceback is None else (value, traceback)
        return await self._events.athrow(error, *details)


class _Start:
    """The place in the daemon's event log at which a stream begins."""

    def __init__(self, connection: Connection, kind: str | None) -> None:
        self._connection = connection
        self._kind = kind
        self._last_id: str | None = None

    async def find(self) -> str:
        """Return the id of the newest event at the first call, or "" if there was none. Raises ValueError."""
        if self._kind is not None and self._kind not in event_kinds.EVENT_KINDS:
            meant = nearest(self._kind, event_kinds.EVENT_KINDS)
            hint = f": did you mean `{meant}`?" if meant else ""
            raise ValueError(f"there is no kind of event `{self._kind}`{hint}")
        if self._last_id is None:
            latest = (await self._connection.get("/v1/events", follow="false", limit=1))["events"]
            self._last_id = str(latest[-1]["id"]) if latest else ""
        return self._last_id


async def _follow(connection: Connection, kind: str | None, start: _Start) -> AsyncGenerator[Event, None]:
    """Yield the events after `start`, and reconnect whenever the stream breaks.

    Raises NotAnswered if the daemon cannot be reached again within `connection.timeout`.
    """
    # The stream continues after `last_id`. If there is no event yet, `oldest` starts it at the first one, so
    # that an event before the opening of the stream is not lost.
    last_id = await start.find()
    resource = with_query("/v1/events", {"kind": kind, "oldest": "true"})
    now = asyncio.get_running_loop().time
    deadline = now() + connection.timeout
    while True:
        is_open = False
        try:
            async with connection.open("GET", resource, headers={"Last-Event-ID": last_id}) as response:
                is_open = True
                while message := await _next_message(response.content):
                    last_id = message.get("id", last_id)
                    if "data" in message:
                        yield _event_in(json.loads(message["data"]))
        except NotAnswered:
            if not is_open and now() >= deadline:
                raise
        if is_open:
            deadline = now() + connection.timeout
        await asyncio.sleep(RETRY_INTERVAL)


async def _next_message(stream: StreamReader) -> dict[str, str]:
    """Return the fields of the next server-sent event, or {} at the end of the stream.

    A comment line gives a field with the name "", so the daemon's heartbeat is a message without `data`.
    """
    message: dict[str, str] = {}
    async with asyncio.timeout(STREAM_TIMEOUT):
        async for line in stream:
            if line == b"\n" and message:
                return message
            name, _, value = line.decode("utf-8", "replace").rstrip("\n").partition(": ")
            message[name] = value
    return {}


def _event_in(data: Mapping[str, Any]) -> Event:
    """Convert the data of a message. The daemon's notice of missed events becomes an event of kind `lost`."""
    if "kind" in data:
        return event_from(data)
    return event_from(
        {"at": clocks.now(), "kind": "lost", "text": f"{data['missed']} events were missed", **data}
    )
