"""DNS queries and the headers of their answers (RFC 1035 section 4) as values. Pure.

A check needs one question and the header of the reply: keepalived ignores the answer section and the TC bit,
so a truncated NOERROR answer passes. Names are absolute, with or without the last dot; `.` is the root.
"""

from __future__ import annotations

import enum
import struct
from dataclasses import dataclass
from typing import Final

from keepalive_py.errors import WireError
from keepalive_py.text import encode_text

__all__ = [
    "Query",
    "Rcode",
    "RecordType",
    "encode_query",
    "response_code",
]

HEADER: Final = struct.Struct("!HHHHHH")  # id, flags, then the counts of the four sections
TAIL: Final = struct.Struct("!HH")  # type, class
CLASS_IN: Final = 1
QR: Final = 0x8000  # flag: the message is a response
RD: Final = 0x0100  # flag: recursion desired
MAX_LABEL_LENGTH: Final = 63
MAX_NAME_LENGTH: Final = 255


class RecordType(enum.IntEnum):
    """The types that DNS_CHECK supports (RFC 1035, 3596, 4034)."""

    A = 1
    NS = 2
    CNAME = 5
    SOA = 6
    MX = 15
    TXT = 16
    AAAA = 28
    RRSIG = 46
    DNSKEY = 48


class Rcode(enum.IntEnum):
    """Response codes of RFC 1035 4.1.1 and RFC 2136."""

    NOERROR = 0
    FORMERR = 1
    SERVFAIL = 2
    NXDOMAIN = 3
    NOTIMP = 4
    REFUSED = 5
    YXDOMAIN = 6
    YXRRSET = 7
    NXRRSET = 8
    NOTAUTH = 9
    NOTZONE = 10


@dataclass(frozen=True, slots=True)
class Query:
    """A question of class IN with recursion desired. `identifier` has 16 bits."""

    identifier: int
    name: str
    type: RecordType


def encode_name(name: str) -> bytes:
    """Encode a name as labels. Raises WireError if a label is empty or over 63 bytes, or the name
    over 255."""
    absolute = name.removesuffix(".")
    labels = [encode_text(label) for label in absolute.split(".")] if absolute else []
    for label in labels:
        if not 0 < len(label) <= MAX_LABEL_LENGTH:
            raise WireError(
                f"a label of {name!r} has {len(label)} bytes, 1 to {MAX_LABEL_LENGTH} are possible"
            )
    encoded = b"".join(bytes((len(label),)) + label for label in labels) + b"\0"
    if len(encoded) > MAX_NAME_LENGTH:
        raise WireError(f"the name needs {len(encoded)} bytes, {MAX_NAME_LENGTH} are possible")
    return encoded


def encode_query(query: Query) -> bytes:
    """Encode a query as UDP payload, without EDNS."""
    head = HEADER.pack(query.identifier, RD, 1, 0, 0, 0)
    return head + encode_name(query.name) + TAIL.pack(query.type, CLASS_IN)


def response_code(message: bytes, identifier: bytes) -> int | None:
    """Return the RCODE of a response, or None if `message` is not a response with this two-byte ID."""
    # Bytes 2 and 3 are the flags. QR is in the first, and the code is the low half of the second.
    if len(message) < HEADER.size or message[:2] != identifier or not message[2] & (QR >> 8):
        return None
    return message[3] & 0x0F
