"""Fields of an event for structured logs, event streams and metrics. Pure."""

from __future__ import annotations

import re
from functools import cache

from keepalive_py import shapes
from keepalive_py.health.events import CheckEvent, Event, ServerEvent
from keepalive_py.health.messages.names import rs_name, vs_name


def fields(event: Event) -> shapes.EventFields:
    """Return the kind and reason of the event, and the names of its service, server and check."""
    values: shapes.EventFields = {
        "kind": kind(type(event).__name__),
        "reason": event.reason.value,
        "service": vs_name(event.vs),
    }
    if isinstance(event, ServerEvent):
        values["server"] = rs_name(event.vs, event.rs.endpoint)
    if isinstance(event, CheckEvent):
        values["check"] = event.check.KIND
    return values


@cache
def kind(class_name: str) -> str:
    """Convert ServerUp to server_up."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", class_name).lower()
