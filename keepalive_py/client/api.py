"""What both transports share: the default socket, the form of requests and replies, and the errors."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import stat
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlencode

from keepalive_py.daemon.paths import control_name
from keepalive_py.errors import KeepaliveError

REPLY_TIMEOUT: Final = 30.0  # seconds
# The environment variable that names the control socket.
VARIABLE: Final = "KEEPALIVE_CONTROL"


class NotAnswered(KeepaliveError):
    """No daemon answers, or the socket must not be used. The message is for the operator."""


class RequestRejected(KeepaliveError):
    """The daemon answered with an error, whose message and hint this holds. `details` has all its fields."""

    def __init__(self, status: int, error: Mapping[str, Any]) -> None:
        text = error.get("message") or f"HTTP status {status}"
        super().__init__(f"{text}\n  hint: {error['hint']}" if error.get("hint") else text)
        self.status = status
        self.code: str = error.get("code", "")
        self.details = error


def explain(location: str, timeout: float, error: BaseException, socket_hint: str) -> str:
    """Say why the daemon at a socket or URL has not answered. `socket_hint` says how to name another."""
    if isinstance(error, (FileNotFoundError, ConnectionRefusedError)):
        if "://" in location:
            return f"no daemon answers at {location}\n  hint: compare it with `listen` in the block `control`"
        return f"no daemon answers at {location}\n  hint: is keepalive-py running? {socket_hint}"
    if isinstance(error, PermissionError):
        return f"{location}: permission denied: run this as root or as the daemon's user"
    if isinstance(error, TimeoutError):
        return f"{location}: no response within {timeout:g} s"
    return f"{location}: {str(error) or 'the daemon has closed the connection'}"


def without_none(values: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in values.items() if value is not None}


def with_query(resource: str, query: Mapping[str, object]) -> str:
    text = urlencode(without_none(query), errors="surrogateescape")
    return f"{resource}?{text}" if text else resource


def error_in(data: bytes) -> dict[str, str]:
    """Return the object `error` of an error response, or {} if the body has another form."""
    try:
        error = json.loads(data)["error"]
    except (ValueError, KeyError, TypeError):
        return {}
    return error if isinstance(error, dict) else {}


def decode_reply(data: bytes, content_type: str) -> Any:
    """Return the body of a response: decoded if it is JSON, and otherwise as text."""
    return json.loads(data) if content_type == "application/json" else data.decode("utf-8", "replace")


def default_socket() -> str:
    return os.environ.get(VARIABLE) or control_name()


def checks_only_socket() -> str:
    """Return the socket of this user's `--checks-only`, and create its directory. Raises OSError."""
    directory = os.path.join(os.environ.get("TMPDIR") or "/tmp", f"keepalive-py-checks-{os.geteuid()}")
    with contextlib.suppress(FileExistsError):
        os.mkdir(directory, 0o700)
    status = os.lstat(directory)
    # Another user could have created this predictable path, and could then replace the socket.
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o022:
        raise OSError(errno.EPERM, "not a private directory of this user", directory)
    return os.path.join(directory, "control.sock")
