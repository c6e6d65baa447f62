"""ICMP and ICMPv6 echo (RFC 792, RFC 4443 section 4) as values. Pure.

Three kinds of socket handle the bytes differently, see `icmp(7)` and `raw(7)`:

- an unprivileged ICMP socket (SOCK_DGRAM): the kernel sets its own identifier and the
  checksum, and returns the ICMP message alone;
- a raw IPv4 socket: we compute the checksum, and every reply begins with its IP header;
- a raw IPv6 socket: the kernel computes the checksum, replies have no IP header.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from keepalive_py.net import Family

__all__ = ["HEADER", "REPLY", "Echo", "checksum", "echo_encoder", "parse_echo"]

HEADER: Final = struct.Struct("!BBHHH")  # type, code, checksum, identifier, sequence
REQUEST: Final = {Family.INET: 8, Family.INET6: 128}
REPLY: Final = {Family.INET: 0, Family.INET6: 129}


@dataclass(frozen=True, slots=True)
class Echo:
    """An echo request or reply. `identifier` and `sequence` have 16 bits."""

    identifier: int
    sequence: int
    payload: bytes = b""


def checksum(packet: bytes) -> int:
    """Compute the Internet checksum (RFC 1071). It is 0 for data that includes a correct one."""
    if len(packet) % 2:
        packet += b"\0"
    total: int = sum(struct.unpack(f"!{len(packet) // 2}H", packet))
    while total > 0xFFFF:
        total = (total >> 16) + (total & 0xFFFF)
    return ~total & 0xFFFF


def echo_encoder(family: Family, identifier: int, payload: bytes) -> Callable[[int], bytes]:
    """Return a function that encodes the echo request with a sequence number.

    The payload is summed only once, and each call adds the sequence number to that sum (RFC 1624). For IPv6
    the checksum stays zero: it covers addresses that only the kernel knows, so the kernel computes it (RFC
    3542 section 3.1).
    """
    kind = REQUEST[family]
    has_checksum = family is Family.INET
    sum_without_sequence = ~checksum(HEADER.pack(kind, 0, 0, identifier, 0) + payload) & 0xFFFF

    def encode(sequence: int) -> bytes:
        total = sum_without_sequence + sequence
        check = ~(total + (total >> 16)) & 0xFFFF if has_checksum else 0
        return HEADER.pack(kind, 0, check, identifier, sequence) + payload

    return encode


def parse_echo(family: Family, packet: bytes) -> Echo | None:
    """Decode an echo request, or return None for any other message.

    The kernel's error queue returns our own request with each ICMP error, which shows whose error it is.
    """
    if len(packet) < HEADER.size:
        return None
    received_kind, code, _checksum, identifier, sequence = HEADER.unpack_from(packet)
    if received_kind != REQUEST[family] or code != 0:
        return None
    return Echo(identifier, sequence, packet[HEADER.size :])
