"""The authentication trailer of keepalived 2.4 (`auth_hmac`), as values. Pure.

28 bytes follow the VRRP packet: type, ID of the key, two zero bytes, a sequence number of 64 bits, and the
first 128 bits of an HMAC-SHA256. The sequence number is the time of the sender: seconds since 1970 in the
upper half, then the fraction in 1/65536 s, then a counter.

The HMAC covers IP version, VRRP version, virtual router ID, source address, packet and trailer. The VRRP
checksum counts as 0, because with IPv6 the kernel writes it after the HMAC was computed.
"""

from __future__ import annotations

import hmac
import struct
from dataclasses import dataclass
from typing import Final

from keepalive_py.errors import WireError
from keepalive_py.net import Address

__all__ = ["TRAILER_LENGTH", "Trailer", "decode_trailer", "encode_trailer", "is_valid"]

TRAILER: Final = struct.Struct("!BBHQ16s")
TRAILER_LENGTH: Final = TRAILER.size
HMAC_SHA256: Final = 1  # the only type
VALUE_LENGTH: Final = 16
CHECKSUM: Final = slice(6, 8)  # of the VRRP header


@dataclass(frozen=True, slots=True)
class Trailer:
    key_id: int
    sequence: int
    value: bytes


def encode_trailer(packet: bytes, source: Address, key_id: int, key: bytes, sequence: int) -> bytes:
    """Return the trailer for a VRRP packet."""
    start = TRAILER.pack(HMAC_SHA256, key_id, 0, sequence, b"")[:-VALUE_LENGTH]
    return start + _compute(packet, source, start, key)


def decode_trailer(data: bytes) -> Trailer:
    """Read the trailer. Raises WireError."""
    kind, key_id, reserved, sequence, value = TRAILER.unpack(data)
    if kind != HMAC_SHA256 or reserved:
        raise WireError(f"unknown type {kind} of authentication trailer")
    return Trailer(key_id, sequence, value)


def is_valid(packet: bytes, source: Address, trailer: bytes, key: bytes) -> bool:
    """Tell whether the trailer was made with this key."""
    start = trailer[:-VALUE_LENGTH]
    value = trailer[-VALUE_LENGTH:]
    return hmac.compare_digest(value, _compute(packet, source, start, key))


def _compute(packet: bytes, source: Address, start: bytes, key: bytes) -> bytes:
    """Return the truncated HMAC. `start` is the trailer up to the HMAC, which itself counts as zeros."""
    vrrp_version = packet[0] >> 4
    router_id = packet[1]
    prefix = bytes((source.version, vrrp_version, router_id, 0)) + source.packed.ljust(16, b"\0")
    parts = (prefix, packet[: CHECKSUM.start], b"\0\0", packet[CHECKSUM.stop :], start, bytes(VALUE_LENGTH))
    return hmac.digest(key, b"".join(parts), "sha256")[:VALUE_LENGTH]
