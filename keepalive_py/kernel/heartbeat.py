"""Tell our nftables rules that this process is alive, by datagrams on the loopback interface.

The rules recognise the datagrams by their firewall mark, and drop them. The process could instead renew an
element of a set. But that is an nftables transaction, after which each of our tables would be compared with
the kernel again.
"""

from __future__ import annotations

import contextlib
import socket
import sys
from functools import partial

from keepalive_py.kernel.namespaces import run_in


class Heartbeat:
    """The sender of the datagrams, with one socket for each family.

    Errors are ignored, because the node may lack IPv4 or IPv6. That is safe: the rules expect further
    heartbeats only after they have seen one.
    """

    def __init__(self, mark: int, port: int, namespace: str | None = None) -> None:
        self._senders: dict[tuple[str, int], socket.socket] = {}
        for family, loopback in ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
            with contextlib.suppress(OSError):
                sender = run_in(namespace, partial(socket.socket, family, socket.SOCK_DGRAM))
                self._senders[loopback, port] = sender
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark.to_bytes(4, sys.byteorder))

    def send(self) -> None:
        for destination, sender in self._senders.items():
            with contextlib.suppress(OSError):
                sender.connect(destination)  # a connected socket accepts no datagrams from other hosts
                sender.send(b"", socket.MSG_DONTWAIT)

    def close(self) -> None:
        for sender in self._senders.values():
            sender.close()
