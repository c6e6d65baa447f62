"""ctnetlink: the offsets of a connection that the SYN proxy has opened. Pure.

The SYN proxy answers the client before the server is contacted. So the client takes the proxy's SYN cookie
for the server's first sequence number, and has seen the proxy's TCP timestamp. The server later chooses other
values, and the kernel corrects each packet by the differences, the *offsets*. A replicated copy of the
connection on another node needs the same offsets.

Standard: linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import struct
from typing import Final

from keepalive_py.kernel.codecs.conntrack_changes import NEW, FiveTuple, find
from keepalive_py.kernel.codecs.netlink import HEADER
from keepalive_py.kernel.codecs.nftables import attributes, nest, number

# enum ctattr_type
SEQ_ADJ_REPLY: Final = 16
SYNPROXY: Final = 24
# enum ctattr_seqadj
CORRECTION_POSITION: Final = 1
OFFSET_BEFORE: Final = 2
OFFSET_AFTER: Final = 3
# enum ctattr_synproxy
COOKIE: Final = 1  # CTA_SYNPROXY_ISN
FIRST_TIMESTAMP: Final = 2
TIMESTAMP_OFFSET: Final = 3

SUBSYSTEM_MASK: Final = 0xFF00  # in the type of a message
OFFSETS: Final = struct.Struct("!III")  # the offset of sequence numbers, the cookie, the offset of timestamps


def decode(entry: bytes) -> bytes:
    """Return the OFFSETS of an entry, or b"" if it has none. Raises WireError."""
    top = dict(attributes(entry))
    if SEQ_ADJ_REPLY not in top or SYNPROXY not in top:
        return b""
    adjustment = dict(attributes(top[SEQ_ADJ_REPLY]))
    proxy = dict(attributes(top[SYNPROXY]))
    return adjustment[OFFSET_AFTER] + proxy[COOKIE] + proxy[TIMESTAMP_OFFSET]


def assign(ends: FiveTuple, offsets: bytes, size: int, sequence: int) -> bytes:
    """Encode the request that gives an existing entry these offsets. `size` is the length of an address."""
    shift, cookie, timestamp = OFFSETS.unpack(offsets)
    # A change identifies its entry in the same way as a lookup. So take the lookup request, append the
    # offsets, and replace its command by NEW.
    lookup = find(ends, size, sequence)
    _, kind, *rest = HEADER.unpack_from(lookup)
    body = lookup[HEADER.size :]
    body += nest(
        SEQ_ADJ_REPLY,
        number(CORRECTION_POSITION, 0),
        number(OFFSET_BEFORE, shift),
        number(OFFSET_AFTER, shift),
    )
    body += nest(
        SYNPROXY, number(COOKIE, cookie), number(FIRST_TIMESTAMP, 0), number(TIMESTAMP_OFFSET, timestamp)
    )
    return HEADER.pack(HEADER.size + len(body), kind & SUBSYSTEM_MASK | NEW, *rest) + body
