"""Connections to the sockets of other programs, whose paths may be on a disk that does not answer."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from typing import Final

from keepalive_py.system import disk

__all__ = ["connect_unix"]

DEFAULT_LIMIT: Final = 1 << 16  # bytes of a line, as in asyncio


async def connect_unix(
    path: str, *, limit: int = DEFAULT_LIMIT
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Do what `asyncio.open_unix_connection` does. Raises OSError."""
    channel = await disk.run(path, partial(_connect, path))
    return await asyncio.open_unix_connection(sock=channel, limit=limit)


def _connect(path: str) -> socket.socket:
    """Connect without blocking, except for the lookup of the path on the disk.

    A listener with a full backlog causes EAGAIN instead of a wait (connect(2)).
    """
    channel = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        channel.setblocking(False)
        channel.connect(path)
    except OSError:
        channel.close()
        raise
    return channel
