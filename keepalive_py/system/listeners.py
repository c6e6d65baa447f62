"""Identify the process at the other end of a Unix socket. Only root and our own user are trusted."""

from __future__ import annotations

import os
import socket
import struct
from typing import Final

__all__ = ["find_listener", "is_trusted", "trusted_peer"]

CREDENTIALS: Final = struct.Struct("3i")  # struct ucred: pid, uid, gid


def find_listener(name: str) -> int | None:
    """Return the pid of the process that listens on a Unix socket, or None without a trusted listener.

    The pid is 0 if the process is not visible in our PID namespace.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        client.settimeout(1.0)
        try:
            client.connect(name)
        except OSError:
            return None
        return trusted_peer(client)


def trusted_peer(connection: socket.socket) -> int | None:
    pid, user, _group = CREDENTIALS.unpack(
        connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
    )
    return pid if is_trusted(user) else None


def is_trusted(user: int) -> bool:
    return user in (0, os.geteuid())
