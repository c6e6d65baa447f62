"""The events of `watch_checks` and `Control.events`."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Mapping

# Not `keepalive_py.dataclasses`: users of the library apply their own tools to these classes.
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from keepalive_py.cli.client import NotAnswered, with_query
from keepalive_py.config.event_kinds import EVENT_KINDS
from keepalive_py.config.language.spelling import nearest
from keepalive_py.library.connection import Connection

if TYPE_CHECKING:
    from aiohttp import StreamReader

__all__ = ["Event", "event_from", "follow_events"]

STREAM_TIMEOUT: Final = 60.0  # seconds; the daemon sends a comment every 15 s
RETRY_INTERVAL: Final = 0.5  # seconds until the next attempt to open a broken stream


@dataclass(frozen=True, kw_only=True)
class Event:
    """Something that has happened at the Unix time `at`. `fields` has all that the API says about it."""

    at: float
    kind: str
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
        fields=MappingProxyType(dict(fields)),
    )


async def follow_events(connection: Connection, kind: str | None) -> AsyncGenerator[Event, None]:
    """Yield a daemon's new events, and reconnect whenever the stream breaks.

    Raises NotAnswered if the daemon cannot be reached again within `connection.timeout`.
    """
    if kind is not None and kind not in EVENT_KINDS:
        meant = nearest(kind, EVENT_KINDS)
        raise ValueError(
            f"there is no kind of event `{kind}`" + (f": did you mean `{meant}`?" if meant else "")
        )
    # The stream continues after `last_id`. If there is no event yet, `oldest` starts it at the first one, so
    # that an event between this request and the opening of the stream is not lost.
    latest = (await connection.get("/v1/events", follow="false", limit=1))["events"]
    last_id = latest[-1]["id"] if latest else ""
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
        {"at": time.time(), "kind": "lost", "text": f"{data['missed']} events were missed", **data}
    )
