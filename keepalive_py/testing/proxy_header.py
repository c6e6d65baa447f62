"""Read the PROXY protocol header (v1 or v2) from a connection, for the kit's servers."""

from __future__ import annotations

import asyncio
import socket
from typing import Final

from keepalive_py.wire.proxy import LOCAL_V2

__all__ = ["read_header"]

# The first six bytes of a header, which tell its version. LOCAL_V2 is a complete v2 header without addresses,
# and so has the length of the fixed part.
V1 = b"PROXY "
V2 = LOCAL_V2[:6]
MAX_LINE: Final = 107  # bytes


async def read_header(connection: socket.socket) -> None:
    """Read the header and no further byte, which may belong to TLS. Raises ConnectionError if there is
    none."""

    async def read(count: int) -> bytes:
        data = b""
        while len(data) < count:
            more = await asyncio.get_running_loop().sock_recv(connection, count - len(data))
            if not more:
                raise ConnectionResetError
            data += more
        return data

    header = await read(len(V1))
    if header == V2:
        fixed_part = await read(len(LOCAL_V2) - len(V2))
        length = int.from_bytes(fixed_part[-2:])  # of the rest of the header
        await read(length)
        return
    # Version 1 is one line. Read it byte by byte, so as not to read past its end.
    while not (header.startswith(V1) and header.endswith(b"\r\n")):
        if not header.startswith(V1) or len(header) >= MAX_LINE:
            raise ConnectionAbortedError
        header += await read(1)
