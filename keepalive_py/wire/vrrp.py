"""VRRP packets as values. Pure.

Version 2 is RFC 3768, with the authentication of RFC 2338; version 3 is RFC 9568. Functions take and return
the packet after the IP header, unless their name says otherwise. `decode` raises WireError for every packet
that cannot be used at all; what depends on the receiver's settings is for the caller to check.

    IP header | AH header, if used | VRRP header, 8 bytes | addresses | password, 8 bytes (version 2, IPv4)
"""

from __future__ import annotations

import hmac
import struct
from dataclasses import dataclass
from functools import cache
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from keepalive_py.errors import WireError
from keepalive_py.net import Address

__all__ = [
    "AH_LENGTH", "GROUP_IPV4", "GROUP_IPV6", "PROTOCOL_AH", "PROTOCOL_VRRP", "Advert",
    "authentication_header", "checksum", "decode", "encode", "ipv4_header", "read_authentication_header",
]  # fmt: skip

PROTOCOL_VRRP: Final = 112
PROTOCOL_AH: Final = 51
GROUP_IPV4: Final = IPv4Address("224.0.0.18")
GROUP_IPV6: Final = IPv6Address("ff02::12")
TYPE_ADVERTISEMENT: Final = 1

# The fields: version and type, router ID, priority, number of addresses, interval, checksum. In version 2 the
# high byte of the interval field is the type of authentication.
HEADER: Final = struct.Struct("!BBBBHH")
# Version and header length, TOS, length, identification, fragment, TTL, protocol, checksum, addresses.
IPV4: Final = struct.Struct("!BBHHHBBH4s4s")
AH: Final = struct.Struct("!BBHII12s")  # next header, length, reserved, SPI, sequence number, integrity value
AH_LENGTH: Final = AH.size
ICV_LENGTH: Final = 12
AUTHENTICATION_LENGTH: Final = 8
INTERNETWORK_CONTROL: Final = 0xC0  # type of service


@dataclass(frozen=True, slots=True, kw_only=True)
class Advert:
    """An advertisement.

    `interval` is in seconds in version 2, and in centiseconds in version 3. Only version 2 has
    `authentication` (the type of authentication) and `password` (8 bytes).
    """

    version: int
    virtual_router_id: int
    priority: int
    interval: int
    addresses: tuple[Address, ...] = ()
    authentication: int = 0
    password: bytes = b""
    type: int = TYPE_ADVERTISEMENT


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071). It is 0 for data that has a correct one."""
    if len(data) % 2:
        data += b"\0"
    total: int = sum(_words(len(data) // 2).unpack(data))
    total = (total & 0xFFFF) + (total >> 16)
    return ~((total & 0xFFFF) + (total >> 16)) & 0xFFFF


@cache
def _words(count: int) -> struct.Struct:
    return struct.Struct(f"!{count}H")


def pseudo_header(source: Address, destination: Address, length: int) -> bytes:
    """Return the pseudo header of the checksum (RFC 9568 section 5.2.8)."""
    ends = source.packed + destination.packed
    if source.version == 4:
        return ends + struct.pack("!HH", PROTOCOL_VRRP, length)
    return ends + struct.pack("!II", length, PROTOCOL_VRRP)


def encode(advert: Advert, pseudo: bytes = b"") -> bytes:
    """Encode the packet. Its checksum covers the pseudo header `pseudo` and the packet.

    For IPv6 the kernel overwrites the checksum with its own."""
    version_and_type = advert.version << 4 | advert.type
    timing = advert.interval & 0x0FFF
    if advert.version == 2:
        timing = advert.authentication << 8 | advert.interval & 0xFF
    header = HEADER.pack(
        version_and_type, advert.virtual_router_id, advert.priority, len(advert.addresses), timing, 0
    )  # fmt: skip
    rest = b"".join(address.packed for address in advert.addresses)
    if has_password(advert):
        rest += advert.password[:AUTHENTICATION_LENGTH].ljust(AUTHENTICATION_LENGTH, b"\0")
    return header[:6] + checksum(pseudo + header + rest).to_bytes(2, "big") + rest


def has_password(advert: Advert) -> bool:
    """Tell whether the packet ends with authentication data: IPv6 never has it, as in keepalived."""
    return advert.version == 2 and not any(address.version == 6 for address in advert.addresses)


def decode(packet: bytes, family: int) -> Advert:
    """Read a packet of IP version `family`. Bytes after its end are ignored: Ethernet pads short frames.

    Raises WireError if it is too short or has an unknown version."""
    if len(packet) < HEADER.size:
        raise WireError(f"packet too short ({len(packet)} bytes)")
    version_and_type, router, priority, count, timing, _checksum = HEADER.unpack_from(packet)
    version = version_and_type >> 4
    if version not in (2, 3):
        raise WireError(f"unknown version {version}")
    size = 4 if family == 4 else 16
    address_class = IPv4Address if family == 4 else IPv6Address
    end = HEADER.size + count * size  # of the addresses
    password_length = AUTHENTICATION_LENGTH if version == 2 and family == 4 else 0
    if len(packet) < end + password_length:
        raise WireError(f"packet too short ({len(packet)} bytes for {count} addresses)")
    return Advert(
        version=version,
        type=version_and_type & 0x0F,
        virtual_router_id=router,
        priority=priority,
        interval=timing & (0xFF if version == 2 else 0x0FFF),
        addresses=tuple(address_class(packet[at : at + size]) for at in range(HEADER.size, end, size)),
        authentication=timing >> 8 if version == 2 else 0,
        password=packet[end : end + password_length],
    )


def length_of(advert: Advert, family: int) -> int:
    """Return the length that the packet must have."""
    addresses = len(advert.addresses) * (4 if family == 4 else 16)
    return HEADER.size + addresses + (AUTHENTICATION_LENGTH if advert.version == 2 and family == 4 else 0)


def ipv4_header(
    source: IPv4Address, destination: IPv4Address, length: int, identification: int, ttl: int, protocol: int
) -> bytes:
    """Return the IPv4 header for `length` bytes after it. The kernel fills its checksum."""
    return IPV4.pack(
        0x45, INTERNETWORK_CONTROL, IPV4.size + length, identification, 0, ttl, protocol, 0,
        source.packed, destination.packed,
    )  # fmt: skip


def authentication_header(header: bytes, packet: bytes, sequence: int, password: bytes) -> bytes:
    """Return the AH header (RFC 4302) between the IPv4 header and the VRRP packet. The SPI is the source
    address, as in keepalived."""
    spi = int.from_bytes(header[12:16], "big")
    # 4 is the length of the AH header in 32-bit words, minus 2.
    unsigned_ah = AH.pack(PROTOCOL_VRRP, 4, 0, spi, sequence, bytes(ICV_LENGTH))
    return unsigned_ah[:-ICV_LENGTH] + integrity_value(header, unsigned_ah, packet, password)


def integrity_value(header: bytes, unsigned_ah: bytes, packet: bytes, password: bytes) -> bytes:
    """Compute the integrity check value (ICV) of AH: the first 96 bits of HMAC-MD5 (RFC 2403).

    `header` is the IPv4 header, and `unsigned_ah` the AH header with an ICV of zeros. The fields that may
    change in transit count as 0: TOS, fragment, checksum, and for unicast also the TTL.
    """
    is_multicast = header[16] >> 4 == 0xE  # the destination is in 224.0.0.0/4
    ttl = header[8] if is_multicast else 0
    # Version, TOS, length and identification, fragment, TTL, protocol, checksum, addresses.
    immutable_fields = bytes((header[0], 0, *header[2:6], 0, 0, ttl, header[9], 0, 0, *header[12:20]))
    key = password[:AUTHENTICATION_LENGTH].ljust(AUTHENTICATION_LENGTH, b"\0")
    return hmac.digest(key, immutable_fields + unsigned_ah + packet, "md5")[:ICV_LENGTH]


def read_authentication_header(header: bytes, content: bytes, password: bytes) -> tuple[int, bytes]:
    """Return sequence number and VRRP packet. Raises WireError for a wrong SPI or integrity value."""
    if len(content) < AH_LENGTH:
        raise WireError("AH header too short")
    next_header, length, _reserved, spi, sequence, received = AH.unpack_from(content)
    packet = content[AH_LENGTH:]
    if next_header != PROTOCOL_VRRP or length != 4:
        raise WireError("invalid AH header")
    if spi != int.from_bytes(header[12:16], "big"):
        raise WireError("AH: the SPI is not the source address")
    unsigned_ah = content[: AH_LENGTH - ICV_LENGTH] + bytes(ICV_LENGTH)
    if not hmac.compare_digest(received, integrity_value(header, unsigned_ah, packet, password)):
        raise WireError("AH: wrong integrity value (another password?)")
    return sequence, packet
