"""ctnetlink: events of tracked connections. Pure.

Events come by the thousand, so `columns.decode_groups` decodes them in groups that have the same layout. The
functions that *locate* something return the offsets of its bytes in a message.

Standards: linux/netfilter/nfnetlink_conntrack.h, linux/filter.h.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Final

from keepalive_py.kernel.codecs.columns import Layout, decode_groups, expand, locate_attributes
from keepalive_py.kernel.codecs.conntrack import ASSURED, SUBSYSTEM, TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import (
    DELETE,
    LABELS,
    PROTOINFO,
    STATUS,
    TUPLE_ORIG,
    TUPLE_REPLY,
    Record,
)
from keepalive_py.kernel.codecs.netlink import ATTRIBUTE, HEADER, NETFILTER
from keepalive_py.net import Protocol

ADDRESS_SIZES: Final = {52: 4, 76: 16}  # by the length of a tuple with ports
TYPE_OFFSET: Final = 4  # in the netlink header
PORT_OFFSET: Final = 12  # of the sender, in the netlink header
# A byte that is always 0 (the version of nfnetlink). A layout points here for a field that the message lacks.
ZERO_OFFSET: Final = HEADER.size + 1
STATE_OFFSET: Final = 12  # in PROTOINFO: the first attribute in the nest of the protocol
# Loading from this offset makes BPF search for the attribute of type X, beginning at offset A.
FIND_ATTRIBUTE: Final = 0xFFFFF00C  # SKF_AD_OFF + SKF_AD_NLATTR
DELETED: Final = -1


def build_filter(own_port: int) -> list[tuple[int, int, int, int]]:
    """Return a classic BPF program that drops unwanted events in the kernel.

    It drops the events caused by the netlink socket with the port `own_port`, and the events of connections
    that were never established, such as those of a SYN flood.
    """
    port = int.from_bytes(own_port.to_bytes(4, sys.byteorder), "big")  # BPF loads words as big endian
    return [
        (0x20, 0, 0, PORT_OFFSET),  # ld [k]
        (0x15, 8, 0, port),  # jeq k, drop
        (0x00, 0, 0, HEADER.size + NETFILTER.size),  # ld k
        (0x01, 0, 0, STATUS),  # ldx k
        (0x20, 0, 0, FIND_ATTRIBUTE),  # ld nla
        (0x15, 4, 0, 0),  # jeq k, drop
        (0x07, 0, 0, 0),  # tax
        (0x40, 0, 0, ATTRIBUTE.size),  # ld [x + k]
        (0x45, 0, 1, ASSURED),  # jset k, pass, drop
        (0x06, 0, 0, 0xFFFFFFFF),  # pass
        (0x06, 0, 0, 0),  # drop
    ]


def decode_events(events: Iterable[bytes]) -> Iterator[tuple[bool, int, list[Record]]]:
    """Yield groups of connections as (whether they have ended, their TCP state or 0, their records).

    A connection that a program deleted while it was open gets the state DELETED. Two kinds of event are
    skipped: those of connections without ports, and those that only report a change of labels. The kernel
    sends the latter with the connection's next packet.
    """
    for event, records in decode_groups(events, _find_layout):
        _, kind, _, _, sender = HEADER.unpack_from(event)
        is_end = kind == (SUBSYSTEM << 8 | DELETE)
        # All records of a group have the same protocol and state.
        protocol = records[0][0]
        state = records[0][-1]
        if not is_end and not state and LABELS in locate_attributes(event):
            continue
        is_open = protocol == Protocol.UDP or TCP_STATES[state] == "ESTABLISHED"
        if is_end and sender and is_open:  # `sender` is 0 if the kernel itself has ended the entry
            state = DELETED
        yield is_end, state, records


def _find_layout(event: bytes) -> Layout | None:
    attributes = locate_attributes(event)
    record = locate_record(attributes)
    if not record:
        return None
    original, _ = attributes[TUPLE_ORIG]
    details, _ = attributes.get(PROTOINFO, (0, 0))
    headers = expand((TYPE_OFFSET, 2), (PORT_OFFSET, 4), (original, 2), (details, ATTRIBUTE.size))
    return Layout([*headers, record[0], record[-1]], record)


def locate_record(attributes: dict[int, tuple[int, int]]) -> list[int]:
    """Return the offsets of the bytes of a Record, or an empty list for a connection without ports."""
    original, length = attributes.get(TUPLE_ORIG, (0, 0))
    reply, reply_length = attributes.get(TUPLE_REPLY, (0, 0))
    if length not in ADDRESS_SIZES or reply_length != length:
        return []
    protocol, client, virtual = _locate_ends(original, ADDRESS_SIZES[length])
    _, server, local = _locate_ends(reply, ADDRESS_SIZES[length])
    details, details_length = attributes.get(PROTOINFO, (0, 0))
    state = details + STATE_OFFSET if details_length > STATE_OFFSET else ZERO_OFFSET
    return [protocol, *client, *virtual, *local, *server, state]


def _locate_ends(start: int, size: int) -> tuple[int, list[int], list[int]]:
    """Return the offsets of protocol, source and destination of a tuple (see conntrack.TUPLE4)."""
    # Each nest and each attribute has a header of 4 bytes, and a value is padded to 4 bytes.
    source_address = start + 12  # behind three headers
    destination_address = source_address + size + 4
    protocol = destination_address + size + 8  # behind the headers of its nest and of itself
    source = expand((source_address, size), (protocol + 8, 2))
    destination = expand((destination_address, size), (protocol + 16, 2))
    return protocol, source, destination
