"""ctnetlink: many entries of the table at once, with their times. Pure.

Session replication reads the whole table with it. `columns.decode_groups` cuts one *row* of bytes out of each
entry: its `Record`, then DETAILS, then LABEL. `_find_layout` says where an entry has those bytes.

Standards: linux/netfilter/nfnetlink_conntrack.h, nf_conntrack_tcp.h.
"""

from __future__ import annotations

import struct
from collections.abc import Container, Iterable, Iterator
from typing import Final

from keepalive_py.kernel.codecs.columns import Layout, decode_groups, expand, locate_attributes
from keepalive_py.kernel.codecs.conntrack import ASSURED
from keepalive_py.kernel.codecs.conntrack_changes import (
    LABEL,
    LABELS,
    PROTOINFO,
    SIZES,
    STATUS,
    TIMEOUT,
    Record,
)
from keepalive_py.kernel.codecs.conntrack_events import ZERO_OFFSET, locate_record
from keepalive_py.kernel.codecs.netlink import ATTRIBUTE, HEADER, NETFILTER
from keepalive_py.net import Protocol

TIMESTAMP: Final = 20  # ctattr_type
# The offsets of conntrack's TCP flags in the attribute PROTOINFO. They follow the state and the window
# scales.
FLAGS_ORIGINAL: Final = 36
FLAGS_REPLY: Final = 44
NO_HEADERS: Final = bytes(HEADER.size + NETFILTER.size)
PROTOCOLS: Final = frozenset(map(int, Protocol))
DETAILS: Final = struct.Struct("!IIBBQ")  # status, timeout, both flags, start

# The result for one entry. A value that the entry lacks is 0.
# - the connection
# - the seconds until the entry expires
# - conntrack's TCP flags for the client's direction, and for the server's
# - the start of the connection in ns since 1970
# - the expiry and the timestamp from LABEL (see `conntrack_changes`)
# - whether it is a session: its destination is translated, and it was established
Row = tuple[Record, int, int, int, int, int, float, bool]


def decode_entries(
    entries: Iterable[bytes | memoryview], states: Container[int], *, attempts_too: bool = False
) -> Iterator[Row]:
    """Yield the sessions that have one of these `states`, in any order.

    Each of `entries` is the attributes of one entry, without netlink headers. With `attempts_too`,
    connections that are not translated or were never established are yielded as well.
    """
    # `decode_groups` expects whole messages, so prepend headers of zeros.
    messages = [NO_HEADERS + entry for entry in entries]
    for _, rows in decode_groups(messages, _find_layout):
        protocol = rows[0][0]  # the same in all rows of a group
        if protocol not in PROTOCOLS:
            continue
        length = len(rows[0]) - DETAILS.size - LABEL.size  # of the Record, whose last byte is the state
        width = SIZES[length] + 2  # of an address with its port
        # A Record has one byte for the protocol, and then the client, virtual, local and server endpoints.
        virtual = slice(1 + width, 1 + 2 * width)
        server = slice(1 + 3 * width, 1 + 4 * width)
        for row in rows:
            if row[length - 1] in states:
                status, left, client_flags, server_flags, start = DETAILS.unpack_from(row, length)
                is_session = bool(status & ASSURED) and row[virtual] != row[server]
                if is_session or attempts_too:
                    expiry, timestamp = LABEL.unpack_from(row, -LABEL.size)
                    yield row[:length], left, client_flags, server_flags, start, expiry, timestamp, is_session


def _find_layout(entry: bytes) -> Layout | None:
    attributes = locate_attributes(entry)
    record = locate_record(attributes)
    if not record:
        return None

    def locate(kind: int, offset: int, size: int) -> list[int]:
        """Return the offsets of a field's bytes, or those of zeros if the entry lacks it. A negative `offset`
        counts from the end of the attribute."""
        start, length = attributes.get(kind, (0, 0))
        is_there = length >= max(offset, 0) + size
        return expand((start + offset % length, size)) if is_there else [ZERO_OFFSET] * size

    details = (
        *locate(STATUS, ATTRIBUTE.size, 4),
        *locate(TIMEOUT, ATTRIBUTE.size, 4),
        *locate(PROTOINFO, FLAGS_ORIGINAL, 1),
        *locate(PROTOINFO, FLAGS_REPLY, 1),
        # The start time is read as the last 8 bytes of its nest, because padding may precede it. That works
        # because an entry that is still in the table has no stop time after it.
        *locate(TIMESTAMP, -8, 8),
        *locate(LABELS, ATTRIBUTE.size, LABEL.size),
    )
    headers = expand(*((start, ATTRIBUTE.size) for start, _ in attributes.values()))
    # Entries form a group if they have the same attribute headers and the same protocol (`record[0]`).
    return Layout(signature=[*headers, record[0]], record=[*record, *details])
