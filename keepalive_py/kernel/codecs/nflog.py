"""nfnetlink_log: the kernel's copies of packets that a `log group` rule of nftables selects. Pure.

Standards: linux/netfilter/nfnetlink_log.h.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from keepalive_py.kernel.codecs.columns import Layout, decode_groups, expand, locate_attributes, split
from keepalive_py.kernel.codecs.conntrack_changes import Ends
from keepalive_py.kernel.codecs.netlink import (
    ATTRIBUTE,
    HEADER,
    NLM_F_ACK,
    aligned,
    attribute,
    netfilter_message,
)
from keepalive_py.net import Protocol

SUBSYSTEM: Final = 4  # NFNL_SUBSYS_ULOG
PACKET, CONFIG = SUBSYSTEM << 8, SUBSYSTEM << 8 | 1
COMMAND, MODE, FLUSH_TIME, QUEUE_THRESHOLD = 1, 2, 4, 5  # enum nfulnl_attr_config
BIND, UNBIND = 1, 2  # enum nfulnl_msg_config_cmds
COPY_PACKET: Final = 2  # NFULNL_COPY_PACKET
PAYLOAD: Final = 9  # NFULA_PAYLOAD
# An IPv6 header, the ports and the sequence number, or an IPv4 header with options for 20 bytes. A segment of
# TCP has as many with its timestamps, so that most messages are alike.
COPIED_BYTES: Final = 48
MIN_PACKET_BYTES: Final = 24  # an IPv4 header and the ports
DONE_BYTES: Final = 20  # the NLMSG_DONE after several packets


def bind(group: int, *, threshold: int, delay: int, sequence: int) -> bytes:
    """Encode the request for the packets of a group: `threshold` in one datagram, or fewer after `delay`
    hundredths of a second."""
    body = (
        attribute(COMMAND, bytes([BIND]))
        + attribute(MODE, struct.pack(">IBx", COPIED_BYTES, COPY_PACKET))
        + attribute(FLUSH_TIME, struct.pack(">I", delay))
        + attribute(QUEUE_THRESHOLD, struct.pack(">I", threshold))
    )
    return netfilter_message(CONFIG, NLM_F_ACK, body, resource=group, sequence=sequence)


def unbind(group: int) -> bytes:
    """Encode the end of `bind`, at which the kernel sends the packets that it has held back."""
    return netfilter_message(CONFIG, 0, attribute(COMMAND, bytes([UNBIND])), resource=group)


def decode_ends(datagrams: Iterable[bytes], *, reverse: bool = False) -> list[Ends]:
    """Return the ends of the packets with ports, in any order. `reverse`: the destination comes first."""
    return _decode(datagrams, partial(_find_layout, reverse=reverse))


def decode_sequences(datagrams: Iterable[bytes]) -> dict[Ends, int]:
    """Return the sequence numbers of segments of TCP by their ends."""
    segments = _decode(datagrams, partial(_find_layout, reverse=False, more=4))
    return {each[:-4]: int.from_bytes(each[-4:], "big") for each in segments}


def _decode(datagrams: Iterable[bytes], find_layout: Callable[[bytes], Layout | None]) -> list[bytes]:
    messages: list[bytes] = []
    for datagram in datagrams:
        messages += _split_messages(datagram)
    packets: list[bytes] = []
    for _, group in decode_groups(messages, find_layout):
        packets += group
    return packets


def _split_messages(datagram: bytes) -> list[bytes]:
    """Return the messages about packets. Most often all of them have the same length."""
    length = aligned(HEADER.unpack_from(datagram)[0])
    count, rest = divmod(len(datagram), length)
    table = datagram[: count * length]
    if rest in (0, DONE_BYTES) and all(table[i::length].count(table[i]) == count for i in range(4)):
        return split(table, length)
    messages, offset = [], 0
    while len(datagram) - offset > DONE_BYTES:
        length = aligned(HEADER.unpack_from(datagram, offset)[0])
        messages.append(datagram[offset : offset + length])
        offset += length
    return messages


def _find_layout(message: bytes, *, reverse: bool, more: int = 0) -> Layout | None:
    """Locate the ends, and so many `more` bytes after the ports."""
    start, length = locate_attributes(message).get(PAYLOAD, (0, 0))
    packet, end = start + ATTRIBUTE.size, start + length
    if end - packet < MIN_PACKET_BYTES:
        return None
    if message[packet] >> 4 == 4:
        protocol, addresses, size, ports = packet + 9, packet + 12, 4, packet + (message[packet] & 15) * 4
    else:
        protocol, addresses, size, ports = packet + 6, packet + 8, 16, packet + 40
    if message[protocol] not in (Protocol.TCP, Protocol.UDP) or ports + 4 + more > end:
        return None
    source = expand((addresses, size), (ports, 2))
    destination = expand((addresses + size, size), (ports + 2, 2))
    ends = destination + source if reverse else source + destination
    return Layout([*range(start, packet + 1), protocol], [protocol, *ends, *expand((ports + 4, more))])
