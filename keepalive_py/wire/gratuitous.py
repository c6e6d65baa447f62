"""Frames that tell neighbours which hardware address an IP address has now. Pure.

The frames are the same that keepalived sends: a gratuitous ARP request (RFC 5227 section 3), and an
unsolicited neighbour advertisement (RFC 4861 section 7.2.6).
"""

from __future__ import annotations

import struct
from ipaddress import IPv6Address
from typing import Final

from keepalive_py.net import Address
from keepalive_py.wire.icmp import checksum

__all__ = ["encode_gratuitous"]

BROADCAST: Final = b"\xff" * 6
ALL_NODES: Final = IPv6Address("ff02::1").packed
ALL_NODES_HARDWARE: Final = bytes.fromhex("333300000001")  # RFC 2464 section 7
ETH_P_ARP: Final = b"\x08\x06"
ETH_P_IPV6: Final = b"\x86\xdd"
ICMPV6: Final = 58
ADVERTISEMENT_LENGTH: Final = 32  # bytes of ICMPv6
ADVERTISEMENT: Final = bytes((136, 0))  # type and code
ARP_REQUEST: Final = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)  # Ethernet, IPv4, lengths, request
IPV6_HEADER: Final = struct.pack("!IHBB", 6 << 28, ADVERTISEMENT_LENGTH, ICMPV6, 255)  # hop limit 255
ROUTER: Final = 0x80  # flags of the advertisement
OVERRIDE: Final = 0x20
TARGET_LINK_LAYER_ADDRESS: Final = b"\x02\x01"  # option type 2, with a length of one unit of 8 bytes


def encode_gratuitous(address: Address, hardware_address: bytes, *, is_router: bool = False) -> bytes:
    """Encode the Ethernet frame for an address. `is_router`: this host forwards IPv6."""
    if address.version == 4:
        sender = hardware_address + address.packed
        target = BROADCAST + address.packed
        return BROADCAST + hardware_address + ETH_P_ARP + ARP_REQUEST + sender + target
    flags = OVERRIDE | (ROUTER if is_router else 0)
    body = bytes([flags, 0, 0, 0]) + address.packed + TARGET_LINK_LAYER_ADDRESS + hardware_address
    addresses = address.packed + ALL_NODES
    pseudo_header = addresses + struct.pack("!II", ADVERTISEMENT_LENGTH, ICMPV6)
    total = checksum(pseudo_header + ADVERTISEMENT + b"\0\0" + body)
    message = ADVERTISEMENT + struct.pack("!H", total) + body
    return ALL_NODES_HARDWARE + hardware_address + ETH_P_IPV6 + IPV6_HEADER + addresses + message
