"""The server's side of DNS: reads queries, and makes the shortest answers."""

from __future__ import annotations

import struct
from typing import NamedTuple

from keepalive_py.errors import WireError
from keepalive_py.wire.dns import HEADER, MAX_LABEL_LENGTH, QR, RD, TAIL, Query, RecordType

TC = 0x0200


class Header(NamedTuple):
    identifier: int
    is_response: bool
    rcode: int
    truncated: bool = False


def decode_query(message: bytes) -> Query:
    """Decode a query with one question. Raises WireError."""
    if len(message) < HEADER.size:
        raise WireError("shorter than a DNS header")
    identifier, flags, questions, *_ = HEADER.unpack_from(message)
    if flags & QR or questions != 1:
        raise WireError("not a message with one question")
    name, offset = _decode_name(message, HEADER.size)
    try:
        kind, _class = TAIL.unpack_from(message, offset)
        return Query(identifier, name, RecordType(kind))
    except (struct.error, ValueError) as error:
        raise WireError(str(error)) from None


def _decode_name(message: bytes, offset: int) -> tuple[str, int]:
    labels: list[str] = []
    while True:
        length = message[offset] if offset < len(message) else -1
        label = message[offset + 1 : offset + 1 + length]
        if length == 0:
            return ".".join(labels) + ".", offset + 1
        if not 0 < length <= MAX_LABEL_LENGTH or len(label) < length:
            raise WireError("bad label")
        labels.append(label.decode("utf-8", "replace"))
        offset += 1 + length


def encode_header(header: Header) -> bytes:
    """Encode a header without sections, which is the shortest answer."""
    flags = (QR if header.is_response else 0) | (TC if header.truncated else 0) | RD | header.rcode
    return HEADER.pack(header.identifier, flags, 0, 0, 0, 0)
