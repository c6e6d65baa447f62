"""The PROXY header, as a server reads it."""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from keepalive_py.wire.proxy import LOCAL_V2

__all__ = ["read_header"]

V1, V2 = b"PROXY ", LOCAL_V2[:6]
MAX_LINE: Final = 107  # bytes


async def read_header(connection: socket.socket) -> None:
    """Read the header and no further byte, which may belong to TLS. Raises ConnectionError if there is
    none."""

    async def read(count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not (more := await asyncio.get_running_loop().sock_recv(connection, count - len(data))):
                raise ConnectionResetError
            data += more
        return data

    header = await read(len(V1))
    if header == V2:
        await read(int.from_bytes((await read(len(LOCAL_V2) - len(V2)))[-2:]))
        return
    while not (header.startswith(V1) and header.endswith(b"\r\n")):
        if not header.startswith(V1) or len(header) >= MAX_LINE:
            raise ConnectionAbortedError
        header += await read(1)
