"""The authentication section of BFD control packets (RFC 5880 sections 4.2 to 4.4, 6.7.2 to 6.7.4). Pure.

The digest is the MD5 or SHA1 of the whole packet, with the zero-padded password in the place of the digest.
It is not an HMAC.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.blocks.bfd_instance import Authentication
from keepalive_py.errors import WireError
from keepalive_py.wire.bfd import AUTHENTICATED, PACKET

__all__ = ["Section", "add_section", "check_section"]

FLAGS_OFFSET: Final = 1
LENGTH_OFFSET: Final = 3
HEADER: Final = struct.Struct("!BBB")  # type, length, key ID
SEQUENCED_HEADER: Final = struct.Struct("!BBBxI")  # type, length, key ID, sequence number
DIGEST_SIZES: Final = {
    Authentication.KEYED_MD5: 16,
    Authentication.METICULOUS_KEYED_MD5: 16,
    Authentication.KEYED_SHA1: 20,
    Authentication.METICULOUS_KEYED_SHA1: 20,
}


@dataclass(frozen=True, slots=True)
class Section:
    """The values of the section that a receiver needs. `sequence` is 0 for a simple password."""

    key_id: int
    sequence: int = 0


def add_section(
    packet: bytes, method: Authentication, key_id: int, password: bytes, sequence: int = 0
) -> bytes:
    """Append the authentication section to a packet from `wire.bfd.encode`, and return the result."""
    size = DIGEST_SIZES.get(method)
    if size is None:  # a simple password, which is sent in clear text
        section = HEADER.pack(method, HEADER.size + len(password), key_id) + password
        return _with_length(packet, len(section)) + section
    length = SEQUENCED_HEADER.size + size
    start = _with_length(packet, length) + SEQUENCED_HEADER.pack(method, length, key_id, sequence)
    return start + _digest(start, size, password)


def check_section(data: bytes, method: Authentication, passwords: Mapping[int, bytes]) -> Section:
    """Authenticate a packet and return the values of its section. Raises WireError.

    `passwords` has the valid passwords by key ID. `data` must already have passed `wire.bfd.decode`. The
    caller checks the sequence number.
    """
    data = data[: data[LENGTH_OFFSET]]
    if len(data) < PACKET.size + HEADER.size:
        raise WireError("authentication section is too short")
    kind, length, key_id = HEADER.unpack_from(data, PACKET.size)
    if kind != method:
        raise WireError("another authentication type")
    password = passwords.get(key_id)
    if password is None:
        raise WireError("unknown key ID")
    size = DIGEST_SIZES.get(method)  # None for a simple password
    expected = HEADER.size + len(password) if size is None else SEQUENCED_HEADER.size + size
    # The length of a simple password is in every packet, so comparing it need not take constant time.
    if length != expected or len(data) != PACKET.size + expected:
        raise WireError("wrong password" if size is None else "wrong authentication length")
    if size is None:
        proof = password
        received = data[PACKET.size + HEADER.size :]
        sequence = 0
    else:
        proof = _digest(data[:-size], size, password)
        received = data[-size:]
        _kind, _length, _key_id, sequence = SEQUENCED_HEADER.unpack_from(data, PACKET.size)
    if not hmac.compare_digest(proof, received):
        raise WireError("wrong password")
    return Section(key_id, sequence)


def _with_length(packet: bytes, more: int) -> bytes:
    """Return the mandatory section with the A (authenticated) bit set and its length increased by `more`."""
    changed = bytearray(packet)
    changed[FLAGS_OFFSET] |= AUTHENTICATED
    changed[LENGTH_OFFSET] += more
    return bytes(changed)


def _digest(start: bytes, size: int, password: bytes) -> bytes:
    algorithm = hashlib.md5 if size == DIGEST_SIZES[Authentication.KEYED_MD5] else hashlib.sha1
    # RFC 5880 allows no other algorithms. `usedforsecurity=False` lets a host in FIPS mode compute these.
    return algorithm(start + password.ljust(size, b"\0"), usedforsecurity=False).digest()
