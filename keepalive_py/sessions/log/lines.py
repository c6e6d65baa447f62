"""A connection that has ended, as a line of text or of JSON."""

from __future__ import annotations

import json
import time
from functools import lru_cache
from typing import Final

from keepalive_py.sessions.log.endings import SECOND, Ended
from keepalive_py.sessions.model import NAMES, show_end

COLUMNS: Final = "%-24s %-5s %-21s %-21s %-21s %-21s %9s %9s %9s %-13s %s"
HEADING: Final = COLUMNS % (
    "Start", "Proto", "Client", "Service", "Local", "Server",
    "Seconds", "Bytes in", "Bytes out", "End", "Name",
)  # fmt: skip


@lru_cache(maxsize=1024)
def _show_second(seconds: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))


def show_time(nanoseconds: int) -> str:
    """Return a time in UTC, as in RFC 3339."""
    seconds, rest = divmod(nanoseconds, SECOND)
    return f"{_show_second(seconds)}.{rest // 10**6:03}Z"


def as_text(connection: Ended, service_name: str) -> str:
    session = connection.session
    duration = connection.duration
    is_counted = bool(connection.bytes_in or connection.bytes_out)
    line = COLUMNS % (
        show_time(connection.start) if connection.start else "-",
        NAMES[session.protocol],
        show_end(session.client, session.client_port),
        show_end(session.virtual, session.virtual_port),
        show_end(session.local, session.local_port),
        show_end(session.server, session.server_port),
        "-" if duration is None else f"{duration:.3f}",
        connection.bytes_in if is_counted else "-",
        connection.bytes_out if is_counted else "-",
        session.state,
        service_name,
    )
    return line.rstrip()


def as_json(connection: Ended, service_name: str) -> str:
    """Return a connection as a line of JSON. A start or a counter that the kernel has not kept is null."""
    session = connection.session
    duration = connection.duration
    is_counted = bool(connection.bytes_in or connection.bytes_out)
    row = {
        "protocol": NAMES[session.protocol].lower(),
        "client": show_end(session.client, session.client_port),
        "service": show_end(session.virtual, session.virtual_port),
        "service_name": service_name,
        "local": show_end(session.local, session.local_port) if session.local else None,
        "server": show_end(session.server, session.server_port),
        "start": show_time(connection.start) if connection.start else None,
        "end": show_time(connection.end),
        "duration": None if duration is None else round(duration, 6),
        "bytes_in": connection.bytes_in if is_counted else None,
        "bytes_out": connection.bytes_out if is_counted else None,
        "ending": session.state,
    }
    return json.dumps(row)
