"""An HTTP client for the daemon's control socket, and the arguments that its commands share."""

from __future__ import annotations

import argparse
import contextlib
import errno
import http.client
import json
import math
import os
import socket
import stat
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final
from urllib.parse import urlencode

from keepalive_py.aliases import fields as aliases
from keepalive_py.cli.reply import decode_reply
from keepalive_py.daemon.paths import control_name
from keepalive_py.errors import KeepaliveError

REPLY_TIMEOUT: Final = 30.0  # seconds
VARIABLE: Final = "KEEPALIVE_CONTROL"


class NotAnswered(KeepaliveError):
    """No daemon answers, or the socket must not be used. The message is for the operator."""


class RequestRejected(KeepaliveError):
    """The daemon answered with an error, whose message and hint this holds."""

    def __init__(self, status: int, error: Mapping[str, str]) -> None:
        text = error.get("message") or f"HTTP status {status}"
        super().__init__(f"{text}\n  hint: {error['hint']}" if error.get("hint") else text)
        self.status = status
        self.code = error.get("code", "")


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        # Only a blocking connect(2) waits while the backlog is full; with Python's timeout it fails at once.
        seconds = math.ceil(self.timeout or 0)
        # struct timeval has two numbers of 32 or 64 bits, whatever the size of a long.
        size = len(self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, 16))
        timeval = struct.pack("qq" if size == 16 else "ii", seconds, 0)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeval)
        try:
            self.sock.connect(self.path)
        except BlockingIOError:
            raise TimeoutError from None
        self.sock.settimeout(self.timeout)


class Client:
    """A client of the daemon's API on its Unix socket. It opens one connection for each request.

    All methods raise NotAnswered and RequestRejected, and leave out parameters that are None.
    """

    def __init__(self, path: str, timeout: float = REPLY_TIMEOUT, *, is_checks_only: bool = False) -> None:
        self.path = path
        self.timeout = timeout
        self.is_checks_only = is_checks_only  # the commands in its hints must not address the real daemon

    def get(self, resource: str, **query: object) -> Any:
        return self.request("GET", with_query(resource, query))

    def post(self, resource: str, **body: object) -> Any:
        return self.request("POST", resource, without_none(body))

    def delete(self, resource: str, **query: object) -> Any:
        return self.request("DELETE", with_query(resource, query))

    def request(self, method: str, resource: str, body: Mapping[str, object] | None = None) -> Any:
        """Return the response, decoded if it is JSON."""
        with self.open(method, resource, body) as response:
            try:
                data = response.read()
            except (OSError, http.client.HTTPException) as error:
                raise NotAnswered(f"{self.path}: the response is incomplete: {error}") from None
        # Point the commands in hints at the checks-only daemon. The history contains users' files, which must
        # stay unchanged.
        if self.is_checks_only and not resource.startswith("/v1/config/history"):
            data = data.replace(b"`keepalive-ctl reload", b"`keepalive-ctl --checks-only reload")
            data = data.replace(b"keepalive-ctl config ", b"keepalive-ctl --checks-only config ")
        if response.headers.get_content_type() == "application/json":
            reply = decode_reply(data)
            aliases.shape_of(resource).add_present(reply)
            return reply
        return data.decode("utf-8", "replace")

    @contextlib.contextmanager
    def open(
        self,
        method: str,
        resource: str,
        body: Mapping[str, object] | None = None,
        header: Mapping[str, str] | None = None,
    ) -> Iterator[http.client.HTTPResponse]:
        """Yield a response whose body is still to be read, for streams."""
        text = None if body is None else json.dumps(body)
        with contextlib.closing(UnixConnection(self.path, self.timeout)) as connection:
            try:
                with contextlib.suppress(BrokenPipeError):  # a refusal can come before the body
                    connection.request(
                        method, resource, text, {"Content-Type": "application/json", **(header or {})}
                    )
                response = connection.getresponse()
            except (OSError, http.client.HTTPException) as error:
                raise NotAnswered(explain(self.path, self.timeout, error)) from None
            with response:
                if response.status >= 400:
                    raise RequestRejected(response.status, error_in(response.read()))
                yield response


def explain(location: str, timeout: float, error: BaseException) -> str:
    """Say why the daemon at a socket or URL has not answered."""
    if isinstance(error, (FileNotFoundError, ConnectionRefusedError)):
        if "://" in location:
            return f"no daemon answers at {location}\n  hint: compare it with `listen` in the block `control`"
        return (
            f"no daemon answers at {location}\n"
            f"  hint: is keepalive-py running? name another socket with --control or ${VARIABLE}"
            "; `keepalive-ctl --checks-only COMMAND` asks one with that option"
        )
    if isinstance(error, PermissionError):
        return f"{location}: permission denied: run this as root or as the daemon's user"
    if isinstance(error, TimeoutError):
        return f"{location}: no response within {timeout:g} s"
    return f"{location}: {error}"


def without_none(values: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in values.items() if value is not None}


def with_query(resource: str, query: Mapping[str, object]) -> str:
    text = urlencode(without_none(query))
    return f"{resource}?{text}" if text else resource


def error_in(data: bytes) -> dict[str, str]:
    try:
        error = json.loads(data)["error"]
    except (ValueError, KeyError, TypeError):
        return {}
    return error if isinstance(error, dict) else {}


def checks_only_socket() -> str:
    """Return the socket of this user's `--checks-only`, and create its directory. Raises OSError."""
    directory = os.path.join(os.environ.get("TMPDIR") or "/tmp", f"keepalive-py-checks-{os.geteuid()}")
    with contextlib.suppress(FileExistsError):
        os.mkdir(directory, 0o700)
    status = os.lstat(directory)
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o022:
        raise OSError(errno.EPERM, "not a private directory of this user", directory)
    return os.path.join(directory, "control.sock")


class UseChecksOnly(argparse.Action):
    def __call__(self, parser: object, namespace: argparse.Namespace, *_: object, **__: object) -> None:
        namespace.control = checks_only_socket()
        namespace.checks_only = True


def control_argument(parser: argparse.ArgumentParser, default: str = argparse.SUPPRESS) -> None:
    """Add --control. It is accepted before the command, where it has a default, and after it."""
    parser.add_argument(
        "--control",
        metavar="PATH",
        default=default,
        help=f"use this control socket (default ${VARIABLE} or {control_name()})",
    )


def asking(work: Callable[[Client, argparse.Namespace], int]) -> Callable[[argparse.Namespace], int]:
    """Return a command that calls `work` with a client for --control."""
    return lambda args: work(Client(args.control, is_checks_only=getattr(args, "checks_only", False)), args)
