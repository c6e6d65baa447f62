"""Tells the rules that a replicator can ask. Datagrams do that, since a changed set would make every owner of
a table compare it again. The rules know them by their firewall mark, and drop them."""

from __future__ import annotations

import contextlib
import socket

from keepalive_py.config.blocks.session_replication import PORT
from keepalive_py.sessions.replication.rules import HEARTBEAT_MARK


class Heartbeat:
    """Errors are ignored: the node may lack a family, and the rules expect no replicator that they have never
    heard."""

    def __init__(self) -> None:
        self._senders: dict[str, socket.socket] = {}
        for family, loopback in ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
            with contextlib.suppress(OSError):
                self._senders[loopback] = socket.socket(family, socket.SOCK_DGRAM)
                self._senders[loopback].setsockopt(socket.SOL_SOCKET, socket.SO_MARK, HEARTBEAT_MARK)

    def send(self) -> None:
        for loopback, sender in self._senders.items():
            with contextlib.suppress(OSError):
                sender.connect((loopback, PORT))  # so that its port is open to no other host
                sender.send(b"", socket.MSG_DONTWAIT)

    def close(self) -> None:
        for sender in self._senders.values():
            sender.close()
