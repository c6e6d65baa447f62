"""Notice at once that the kernel cannot reach a neighbour any more.

The neighbour table of a load balancer changes with every idle real server, so only the state and the address
of a message are decoded. pyroute2 would decode all of it, on the event loop.

Standards: rtnetlink(7), linux/neighbour.h.
"""

from __future__ import annotations

import struct
from collections.abc import Collection
from typing import Final

from keepalive_py.kernel.codecs.netlink import Message, attributes
from keepalive_py.kernel.links import NUD_FAILED, Rtnetlink
from keepalive_py.net import Address

NEIGHBOUR_GROUP: Final = 0x4  # RTMGRP_NEIGH
RTM_NEWNEIGH: Final = 28
NDA_DST: Final = 1
NDMSG: Final = struct.Struct("=BxxxiHBB")  # family, interface, state, flags, type


class NeighbourListener:
    """A netlink socket with the changes of the neighbour table, for the event loop to watch."""

    def __init__(self, kernel: Rtnetlink) -> None:
        """Raise OSError."""
        self._socket = kernel.subscribe(NEIGHBOUR_GROUP)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def read_failure(self, addresses: Collection[Address]) -> bool:
        """Read all notifications. Return whether one of the addresses failed, or may have because
        notifications were lost."""
        packed = {address.packed for address in addresses}
        # None stands for lost notifications. This is a list, because `any` would stop a generator before all
        # notifications are read.
        failures = [
            message is None or _failed_address(message) in packed for message in self._socket.notifications()
        ]
        return any(failures)


def _failed_address(message: Message) -> bytes:
    """Return the address of a failed entry, or nothing for other messages."""
    if message.type != RTM_NEWNEIGH:
        return b""
    _, _, state, _, _ = NDMSG.unpack_from(message.payload)
    if not state & NUD_FAILED:
        return b""
    return bytes(attributes(message.payload[NDMSG.size :]).get(NDA_DST, b""))
