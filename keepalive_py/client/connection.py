"""Requests to the API with aiohttp, by the control socket or by HTTPS."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import weakref
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from keepalive_py.client.api import (
    NotAnswered,
    RequestRejected,
    decode_reply,
    error_in,
    explain,
    with_query,
    without_none,
)
from keepalive_py.errors import KeepaliveError
from keepalive_py.system.tls import create_context

if TYPE_CHECKING:  # a program that only reads files need not wait for this import
    import aiohttp

__all__ = ["Connection"]

SOCKET_HINT: Final = (
    "give `Control` the path of its socket, or `checks_only=True` for one with `--checks-only`"
)
BACKLOG_PAUSE: Final = 0.05  # seconds until the next attempt at a socket whose backlog is full
# The daemon admits 32 connections from one address. Half of them are left for streams and other programs.
MAX_REQUESTS: Final = 16

# The free slots for requests, by event loop and daemon. An entry lasts while a request uses or awaits it.
_slots: weakref.WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Semaphore] = (
    weakref.WeakValueDictionary()
)


class Connection:
    """An HTTP client for one daemon. `address` is the path of its control socket, or its URL.

    Each request has its own aiohttp session, so nothing has to be closed and any event loop can use the
    object. A request waits while MAX_REQUESTS others of its loop are running for the same daemon, and its
    timeout begins after that.

    All methods raise NotAnswered and RequestRejected, and leave out parameters that are None."""

    def __init__(self, address: str, timeout: float, token: str | None, ca_file: str | None) -> None:
        self.address = address
        self._shown_address = _without_password(address)
        self.timeout = timeout
        self._is_socket = not address.startswith(("https://", "http://"))
        self._base = "http://localhost" if self._is_socket else address.rstrip("/")
        self._headers = {} if token is None else {"Authorization": f"Bearer {token.strip()}"}
        self._tls = None
        if address.startswith("http://") and not _is_loopback(urlsplit(address).hostname):
            raise ValueError(f"{self._shown_address} would get the token in clear text: use https://")
        if address.startswith("https://"):
            try:
                self._tls = create_context(authority=ca_file or "")
            except OSError as error:
                raise KeepaliveError(f"cannot use {ca_file} as the authority: {error.strerror}") from None

    async def get(self, resource: str, **query: object) -> Any:
        return await self._request("GET", with_query(resource, query))

    async def post(self, resource: str, **body: object) -> Any:
        return await self._request("POST", resource, without_none(body))

    async def delete(self, resource: str, **query: object) -> Any:
        return await self._request("DELETE", with_query(resource, query))

    async def _request(self, method: str, resource: str, body: Mapping[str, object] | None = None) -> Any:
        """Return the response, decoded if it is JSON."""
        if not resource.startswith("/"):
            raise ValueError(f"a resource begins with a slash, as in /v1/status, and not `{resource}`")
        slots = _slots.setdefault((asyncio.get_running_loop(), self.address), asyncio.Semaphore(MAX_REQUESTS))
        async with slots, self.open(method, resource, body) as response, asyncio.timeout(self.timeout):
            data = await response.read()
        return decode_reply(data, response.content_type)

    @contextlib.asynccontextmanager
    async def open(
        self,
        method: str,
        resource: str,
        body: Mapping[str, object] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield a response whose body is still to be read."""
        import aiohttp

        connector: aiohttp.BaseConnector
        if self._is_socket:
            connector = aiohttp.UnixConnector(self.address, force_close=True)
        else:
            connector = aiohttp.TCPConnector(ssl=self._tls or True, force_close=True)
        # The empty `ClientTimeout` turns off aiohttp's own limit, which would end a stream of events.
        session = aiohttp.ClientSession(
            connector=connector, headers={**self._headers, **(headers or {})}, timeout=aiohttp.ClientTimeout()
        )
        try:
            async with session:
                async with asyncio.timeout(self.timeout):
                    response = await self._send(session, method, resource, body)
                    if response.status >= 300:
                        raise RequestRejected(response.status, error_in(await response.read()))
                async with response:
                    yield response
        except (aiohttp.ClientError, OSError) as error:
            cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
            raise NotAnswered(explain(self._shown_address, self.timeout, cause, SOCKET_HINT)) from None

    async def _send(
        self, session: aiohttp.ClientSession, method: str, resource: str, body: Mapping[str, object] | None
    ) -> aiohttp.ClientResponse:
        """Send the request, and retry while the control socket's backlog is full.

        A Unix socket then refuses at once instead of waiting. Nothing has been sent at that point, so a retry
        is safe. The caller's timeout ends the loop.
        """
        while True:
            try:
                return await session.request(method, self._base + resource, json=body, allow_redirects=False)
            except OSError as error:
                # The refusal is EAGAIN. asyncio can mistake that for a connection in progress, and the first
                # write or read then fails with ENOTCONN or EINVAL.
                if not self._is_socket or error.errno not in (errno.EAGAIN, errno.ENOTCONN, errno.EINVAL):
                    raise
            await asyncio.sleep(BACKLOG_PAUSE)


def _without_password(address: str) -> str:
    credentials, _, host = urlsplit(address).netloc.rpartition("@")
    return address.replace(f"{credentials}@{host}", host, 1)


def _is_loopback(host: str | None) -> bool:
    try:
        return host == "localhost" or ipaddress.ip_address(host or "").is_loopback
    except ValueError:
        return False
