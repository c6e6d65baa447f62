"""Serve an `HttpApplication` on a listening socket. Importing this module imports aiohttp."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from typing import Any, Final

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from keepalive_py.control.backend import Backend
from keepalive_py.control.http.application import Api, HttpApplication, error_response
from keepalive_py.control.http.caller import Caller, peer_of
from keepalive_py.control.http.connection_limits import Connection
from keepalive_py.control.http.errors import ApiError, ErrorFunction
from keepalive_py.control.resources import RESOURCES as RESOURCES
from keepalive_py.net import Endpoint, Family

# The length of the listen queue. It is long enough for a burst of connections: a client that finds the queue
# full has to retry after one and three seconds.
BACKLOG: Final = 512
KEEPALIVE_TIMEOUT: Final = 15.0  # seconds between two requests of a connection
MAX_LINE_LENGTH: Final = 8190  # bytes of one header field
MAX_REQUEST_LINE: Final = 80 * 1024  # bytes, for a DELETE that names a thousand servers with IPv6 and ports
MAX_HEAD_BYTES: Final = 8192
SHUTDOWN_TIMEOUT: Final = 0.2  # seconds for requests in progress
CHANGE_TIMEOUT: Final = 5.0  # seconds for those of them that have begun a change

Handler = Callable[[Any], Awaitable[web.StreamResponse]]


class Server:
    """A running HTTP server."""

    def __init__(
        self, runner: web.AppRunner, application: HttpApplication, listener: asyncio.Server, port: int
    ) -> None:
        self.runner = runner
        self.limiter = application.limiter
        self._accepted = application.accepted
        self.listener = listener
        self.port = port  # 0 for a unix socket

    async def close(self) -> None:
        self.listener.close()
        self.limiter.close()
        await self.runner.cleanup()
        await self._accepted.wait(CHANGE_TIMEOUT)


async def serve(application: HttpApplication, channel: socket.socket) -> Server:
    """Serve on a listening socket, with limits on its connections. Raises OSError."""
    runner = web.AppRunner(
        application.aiohttp_application(),
        access_log=None,
        keepalive_timeout=KEEPALIVE_TIMEOUT,
        max_line_size=MAX_REQUEST_LINE,
        max_field_size=MAX_LINE_LENGTH,
        lingering_time=0.0,  # do not wait for the rest of a body that the handler has left unread
        shutdown_timeout=SHUTDOWN_TIMEOUT,
        handler_cancellation=True,  # ends reads and waits; `Api` shields the changes
        logger=error_logger(application.internal_error),
    )
    await runner.setup()
    assert runner.server is not None
    runner.server.request_handler = screened(runner.server.request_handler)
    limiter = application.limiter
    # Each `Connection` applies the limits, and passes its data to a protocol that `runner.server` creates.
    limiter.create_protocol = runner.server
    try:
        # asyncio calls accept() up to `backlog` times in a row. When no file descriptor is free, each call
        # fails, is logged and is retried a second later, which soon means thousands of calls a second. So
        # asyncio gets a backlog of 1, and the real length of the queue is set afterwards.
        listener = await asyncio.get_running_loop().create_server(
            lambda: Connection(limiter), sock=channel, backlog=1
        )
        channel.listen(BACKLOG)
    except BaseException:
        await runner.cleanup()
        raise
    address = channel.getsockname()
    return Server(runner, application, listener, address[1] if isinstance(address, tuple) else 0)


def screened(handle: Handler) -> Handler:
    """Wrap a handler so that it refuses too large request heads and unknown values of `Expect`.

    aiohttp limits only the size of each field, and fails at some values of `Expect`.
    """

    async def handle_screened(request: web.BaseRequest) -> web.StreamResponse:
        # Each field has four more bytes: ": " and CRLF.
        size = sum(len(name) + len(value) + 4 for name, value in request.raw_headers)
        size += 0 if request.method == "DELETE" else len(request.raw_path)
        if size > MAX_HEAD_BYTES:
            error = ApiError(431, "too-large", f"a head may have at most {MAX_HEAD_BYTES} bytes")
        elif request.headers.get("Expect", "").lower() not in ("", "100-continue"):
            error = ApiError(417, "bad-expect", "`Expect` must be 100-continue")
        else:
            return await handle(request)
        response = error_response(error)
        response.force_close()
        return response

    return handle_screened


async def serve_unix(channel: socket.socket, host: Backend, internal_error: ErrorFunction) -> Server:
    return await serve(Api(host, RESOURCES, identify_peer, internal_error), channel)


async def serve_tcp(application: HttpApplication, address: Endpoint) -> Server:
    """Raises OSError."""
    family = socket.AF_INET6 if address.family is Family.INET6 else socket.AF_INET
    channel = socket.create_server((str(address.address), address.port), family=family)
    channel.setblocking(False)
    return await serve(application, channel)


def identify_peer(request: web.Request) -> Caller:
    """Return the user at the other end of a unix socket."""
    channel = None if request.transport is None else request.transport.get_extra_info("socket")
    if channel is None:
        raise ApiError(401, "unknown-caller", "the connection was closed")
    return peer_of(channel)


class ErrorLog(logging.Handler):
    """Passes aiohttp's own errors to the daemon's log."""

    def __init__(self, internal_error: ErrorFunction) -> None:
        super().__init__(logging.ERROR)
        self.internal_error = internal_error

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if isinstance(error, (HttpProcessingError, web.RequestPayloadError)):
            return  # an invalid request, which was answered
        self.internal_error(
            "aiohttp", error if isinstance(error, Exception) else RuntimeError(record.getMessage())
        )


def error_logger(internal_error: ErrorFunction) -> logging.Logger:
    """Return a logger of its own, without a parent, so that other handlers do not see its records."""
    logger = logging.Logger("keepalive_py.control", logging.ERROR)
    logger.addHandler(ErrorLog(internal_error))
    return logger
