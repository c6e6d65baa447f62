"""Tells the neighbours on a link that this host has an address, by gratuitous ARP or an advertisement."""

from __future__ import annotations

import socket
from collections.abc import Collection
from typing import Final

from keepalive_py.kernel import sysctls
from keepalive_py.kernel.links import Link
from keepalive_py.net import Address
from keepalive_py.wire.gratuitous import encode_gratuitous

ETHERTYPE: Final = slice(12, 14)  # of an Ethernet frame
ROUNDS: Final = 3  # how often each frame is sent, because nothing confirms that it has arrived
SEND_TIMEOUT: Final = 1.0  # s


def announce(link: Link, addresses: Collection[Address]) -> None:
    """Send the frames for these addresses on a link. Blocks. Raises OSError."""
    if addresses:
        is_router = is_router_on(link.name)
        frames = [encode_gratuitous(address, link.mac, is_router=is_router) for address in addresses]
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as channel:
            channel.settimeout(SEND_TIMEOUT)
            for frame in frames * ROUNDS:
                send_frame(channel, link.name, frame)


def send_frame(channel: socket.socket, interface: str, frame: bytes) -> None:
    channel.sendto(frame, (interface, int.from_bytes(frame[ETHERTYPE], "big")))


def is_router_on(interface: str) -> bool:
    """Tell whether this host is a router for the neighbours on the interface (RFC 4861 section 4.4)."""
    return sysctls.read(f"ipv6/conf/{interface}/forwarding") == "1"
