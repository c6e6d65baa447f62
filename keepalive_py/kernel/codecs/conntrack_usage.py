"""ctnetlink: entries with their times and counters, from answers and from the events of their end. Pure.

`columns.decode_groups` cuts one *row* of bytes out of each message: its `Record`, then DETAILS.
`_find_layout` says where a message has those bytes.

Standards: linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.columns import Layout, decode_groups, expand, locate_attributes
from keepalive_py.kernel.codecs.conntrack_changes import PROTOINFO, STATUS, Record
from keepalive_py.kernel.codecs.conntrack_entries import FLAGS_ORIGINAL, TIMESTAMP
from keepalive_py.kernel.codecs.conntrack_events import PORT_OFFSET, ZERO_OFFSET, locate_record
from keepalive_py.kernel.codecs.netlink import ATTRIBUTE, ATTRIBUTE_TYPE, aligned

COUNTERS_ORIGINAL: Final = 9  # ctattr_type
COUNTERS_REPLY: Final = 10
BYTES: Final = 2  # ctattr_counters
START: Final = 1  # ctattr_tstamp
STOP: Final = 2
DETAILS: Final = struct.Struct("!IBIQQQQ")  # the fields of Usage after `record`


class Usage(NamedTuple):
    """The usage of one connection. A field that the entry lacks is 0.

    Times are in ns since 1970, and the byte counts include the IP headers.
    """

    record: Record
    status: int
    client_flags: int  # conntrack's TCP flags for the client's direction
    sender: int  # the netlink port of the program that caused the event, or 0 for the kernel
    bytes_in: int
    bytes_out: int
    start: int
    stop: int


def decode_usage(messages: Iterable[bytes]) -> Iterator[Usage]:
    """Yield the entries with ports, in any order. The messages have their netlink headers."""
    for _, rows in decode_groups(messages, _find_layout):
        length = len(rows[0]) - DETAILS.size
        for row in rows:
            yield Usage(row[:length], *DETAILS.unpack_from(row, length))


def _find_layout(message: bytes) -> Layout | None:
    """Return the offsets of the bytes of a row, or None for an entry without ports or status.

    The layout serves all messages of this length with the same *signature*: the headers of the attributes,
    and the protocol.
    """
    attributes = locate_attributes(message)
    record = locate_record(attributes)
    if not record or STATUS not in attributes:
        return None
    headers = [start for start, _ in attributes.values()]

    def locate_number(nest: int, wanted: int) -> list[int]:
        """Return the offsets of the 64-bit attribute `wanted` inside `nest`, or of zeros if it is missing.

        Padding may precede the attribute, so the nest is searched. The position of the attribute's header is
        also added to `headers`, which makes it part of the layout's signature.
        """
        start, length = attributes.get(nest, (0, 0))
        offset = start + ATTRIBUTE.size
        while offset + ATTRIBUTE.size + 8 <= start + length:
            size, kind = ATTRIBUTE.unpack_from(message, offset)
            if kind & ATTRIBUTE_TYPE == wanted:
                headers.append(offset)
                return expand((offset + ATTRIBUTE.size, 8))
            offset += aligned(max(size, ATTRIBUTE.size))
        return [ZERO_OFFSET] * 8

    protoinfo_start, protoinfo_length = attributes.get(PROTOINFO, (0, 0))
    # In the order of `Usage`. A missing field is read from ZERO_OFFSET, a byte that is always 0.
    details = [
        *expand((attributes[STATUS][0] + ATTRIBUTE.size, 4)),
        protoinfo_start + FLAGS_ORIGINAL if protoinfo_length > FLAGS_ORIGINAL else ZERO_OFFSET,
        *expand((PORT_OFFSET, 4)),  # `sender`, from the netlink header
        *locate_number(COUNTERS_ORIGINAL, BYTES),
        *locate_number(COUNTERS_REPLY, BYTES),
        *locate_number(TIMESTAMP, START),
        *locate_number(TIMESTAMP, STOP),
    ]
    signature = expand(*((start, ATTRIBUTE.size) for start in headers))
    protocol_offset = record[0]
    return Layout([*signature, protocol_offset], [*record, *details])
