"""Requests to the API that block, by the control socket."""

from __future__ import annotations

import contextlib
import http.client
import json
import math
import socket
import struct
from collections.abc import Iterator, Mapping
from typing import Any, Final

from keepalive_py.client.api import (
    REPLY_TIMEOUT,
    VARIABLE,
    NotAnswered,
    RequestRejected,
    decode_reply,
    error_in,
    explain,
    with_query,
    without_none,
)
from keepalive_py.system import waits

SOCKET_HINT: Final = (
    f"name another socket with --control or ${VARIABLE}"
    "; `keepalive-ctl --checks-only COMMAND` asks one with that option"
)


class _Socket(socket.socket):
    def recv_into(self, *arguments: Any, **options: Any) -> int:
        waits.before_read(self)
        return super().recv_into(*arguments, **options)


class UnixConnection(http.client.HTTPConnection):
    """An HTTP connection to the Unix socket at `path`."""

    def __init__(self, path: str, timeout: float) -> None:
        super().__init__("localhost", timeout=timeout)
        self.path = path

    def connect(self) -> None:
        self.sock = _Socket(socket.AF_UNIX, socket.SOCK_STREAM)
        # While the daemon's backlog is full, a socket with Python's timeout (which is non-blocking) fails at
        # once. So connect in blocking mode, and let the kernel limit the wait through SO_SNDTIMEO.
        seconds = math.ceil(self.timeout or 0)
        # The two fields of struct timeval have 32 or 64 bits, whatever the size of a long. Reading the option
        # tells which.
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
        # True if the socket is that of `keepalive-py --checks-only`. `request` then rewrites hints.
        self.is_checks_only = is_checks_only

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
        # Hints in a response suggest commands. Add --checks-only to them, or the user would send them to the
        # real daemon. The history is exempt: it contains users' files, which must stay unchanged.
        if self.is_checks_only and not resource.startswith("/v1/config/history"):
            data = data.replace(b"`keepalive-ctl reload", b"`keepalive-ctl --checks-only reload")
            data = data.replace(b"keepalive-ctl config ", b"keepalive-ctl --checks-only config ")
        return decode_reply(data, response.headers.get_content_type())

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
                # The daemon may reject a request and close before it has read the body. Its response is still
                # there to be read.
                with contextlib.suppress(BrokenPipeError):
                    connection.request(
                        method, resource, text, {"Content-Type": "application/json", **(header or {})}
                    )
                response = connection.getresponse()
            except (OSError, http.client.HTTPException) as error:
                raise NotAnswered(explain(self.path, self.timeout, error, SOCKET_HINT)) from None
            with response:
                if response.status >= 400:
                    raise RequestRejected(response.status, error_in(response.read()))
                yield response
