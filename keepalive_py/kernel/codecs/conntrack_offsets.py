"""ctnetlink: the offsets of a connection that the SYN proxy has opened. Pure.

The client knows the cookie as the server's first sequence number, and a timestamp of the proxy. The kernel
adds the differences to each packet, so a copy of the connection needs them.

Standard: linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import struct
from typing import Final

from keepalive_py.kernel.codecs.conntrack_changes import NEW, Ends, find
from keepalive_py.kernel.codecs.netlink import HEADER
from keepalive_py.kernel.codecs.nftables import attributes, nest, number

SEQ_ADJ_REPLY, SYNPROXY = 16, 24  # ctattr_type
OFFSETS: Final = struct.Struct("!III")  # of sequence numbers, the cookie, of timestamps


def decode(entry: bytes) -> bytes:
    """Return the OFFSETS of an entry, or b"" if it has none. Raises WireError."""
    top = dict(attributes(entry))
    if SEQ_ADJ_REPLY not in top or SYNPROXY not in top:
        return b""
    sequence, proxy = (dict(attributes(top[kind])) for kind in (SEQ_ADJ_REPLY, SYNPROXY))
    return sequence[3] + proxy[1] + proxy[3]


def assign(ends: Ends, offsets: bytes, size: int, sequence: int) -> bytes:
    """Encode the change of an existing entry. `size` is that of an address."""
    shift, cookie, timestamp = OFFSETS.unpack(offsets)
    lookup = find(ends, size, sequence)
    _, kind, *rest = HEADER.unpack_from(lookup)
    body = lookup[HEADER.size :]
    body += nest(SEQ_ADJ_REPLY, number(1, 0), number(2, shift), number(3, shift))
    body += nest(SYNPROXY, number(1, cookie), number(2, 0), number(3, timestamp))
    return HEADER.pack(HEADER.size + len(body), kind & 0xFF00 | NEW, *rest) + body
