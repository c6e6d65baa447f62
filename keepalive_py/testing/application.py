"""A server that passes its requests to an aiohttp application of the test."""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final

from aiohttp import web

from keepalive_py.testing.dialogues import read_request
from keepalive_py.testing.servers import Server

__all__ = ["ApplicationServer"]

CHUNK_SIZE: Final = 65536


class ApplicationServer(Server):
    """It has the behaviours of a scripted server, so that one of several servers with the same application
    can fail. `handlers` is that of a runner that was set up."""

    def __init__(self, handlers: web.Server, name: str) -> None:
        super().__init__(kind="http", name=name)
        self._handlers = handlers

    async def _converse(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.behaviour == "fail":
            await super()._converse(reader, writer)
            return
        if (request := await read_request(self, reader, writer)) is None:
            return
        # A Unix socket delivers at once. So when the loop is idle, the application waits for time to pass.
        ours, theirs = socket.socketpair()
        end = _ApplicationEnd(theirs, writer)
        await asyncio.get_running_loop().connect_accepted_socket(self._handlers, end)
        response, to_application = await asyncio.open_connection(sock=ours)
        try:
            to_application.write(request)
            async with asyncio.TaskGroup() as group:
                copying = group.create_task(self._copy(response, writer))
                await _wait_closed(reader)
                copying.cancel()
        finally:
            to_application.close()

    async def _copy(self, response: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with self._keeping_waiting(writer):
            data = await response.read(CHUNK_SIZE)
        while data and not writer.is_closing():
            writer.write(data)
            data = await response.read(CHUNK_SIZE)
        writer.close()


async def _wait_closed(reader: asyncio.StreamReader) -> None:
    try:
        await reader.read(-1)
    except OSError:
        return


class _ApplicationEnd(socket.socket):
    """Shows the application the addresses of the check's TCP connection."""

    def __init__(self, end: socket.socket, client: asyncio.StreamWriter) -> None:
        super().__init__(fileno=end.detach())
        self._client = client

    def getpeername(self) -> Any:
        return self._client.get_extra_info("peername")

    def getsockname(self) -> Any:
        return self._client.get_extra_info("sockname")
