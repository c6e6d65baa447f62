"""Netlink messages and attributes as values. Pure.

Standards: linux/netlink.h, linux/genetlink.h, RFC 3549 section 2.3. Integers are in the byte order of the
machine, and everything is aligned to four bytes.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from keepalive_py.errors import WireError
from keepalive_py.text import decode_text

HEADER: Final = struct.Struct("=IHHII")  # length, type, flags, sequence, port
GENERIC: Final = struct.Struct("=BBH")  # command, version, reserved
NETFILTER: Final = struct.Struct(">BBH")  # struct nfgenmsg: family, version, resource
ATTRIBUTE: Final = struct.Struct("=HH")  # length, type
ATTRIBUTE_TYPE: Final = 0x3FFF  # without NLA_F_NESTED and NLA_F_NET_BYTEORDER

NLMSG_ERROR: Final = 2
NLMSG_DONE: Final = 3
NLM_F_REQUEST: Final = 0x01
NLM_F_ACK: Final = 0x04
NLM_F_DUMP: Final = 0x300
NLM_F_REPLACE: Final = 0x100
NLM_F_EXCL: Final = 0x200
NLM_F_CREATE: Final = 0x400
NLM_F_APPEND: Final = 0x800
NLM_F_CAPPED: Final = 0x100  # an error echoes only the header of the request
NLM_F_ACK_TLVS: Final = 0x200  # an error has attributes

NLMSGERR_ATTR_MSG: Final = 1
GENL_ID_CTRL: Final = 0x10
CTRL_CMD_GETFAMILY: Final = 3
CTRL_ATTR_FAMILY_ID: Final = 1
CTRL_ATTR_FAMILY_NAME: Final = 2
CTRL_ATTR_OPS: Final = 6
CTRL_ATTR_OP_ID: Final = 1

# Opcodes of classic BPF. An instruction is: opcode, jump if true, jump if false, constant.
BPF_LOAD_WORD: Final = 0x20
BPF_JUMP_IF_EQUAL: Final = 0x15
BPF_RETURN: Final = 0x06

_ORDER: Final = sys.byteorder

Attributes = dict[int, memoryview]


class Message(NamedTuple):
    """A netlink message. `port` identifies the socket whose request it answers, or whose request caused the
    notification."""

    type: int
    flags: int
    sequence: int
    payload: memoryview
    port: int = 0


class Outcome(NamedTuple):
    """The kernel's answer to a request. `errno` is 0 for success; few commands give a `text`."""

    errno: int
    text: str


def aligned(length: int) -> int:
    return (length + 3) & ~3


def attribute(kind: int, value: bytes) -> bytes:
    """Encode an attribute with its padding. Raises struct.error if `value` has more than 65,531 bytes."""
    length = len(value) + ATTRIBUTE.size
    return ATTRIBUTE.pack(length, kind) + value + bytes(-length & 3)


def request(
    family: int, command: int, payload: bytes, *, sequence: int, flags: int = 0, version: int = 1
) -> bytes:
    """Encode a generic netlink request to the family with this number; `payload` has its attributes."""
    length = HEADER.size + GENERIC.size + len(payload)
    header = HEADER.pack(length, family, NLM_F_REQUEST | flags, sequence, 0)
    return header + GENERIC.pack(command, version, 0) + payload


def netfilter_message(
    kind: int, flags: int, body: bytes = b"", *, family: int = 0, resource: int = 0, sequence: int = 0
) -> bytes:
    """Encode a message of netfilter. The high byte of `kind` is the subsystem, `family` an AF_* number."""
    length = HEADER.size + NETFILTER.size + len(body)
    header = HEADER.pack(length, kind, NLM_F_REQUEST | flags, sequence, 0)
    return header + NETFILTER.pack(family, 0, resource) + body


def family_request(name: str, *, sequence: int) -> bytes:
    """Encode the question for the number of the generic netlink family `name`."""
    payload = attribute(CTRL_ATTR_FAMILY_NAME, name.encode() + b"\0")
    return request(GENL_ID_CTRL, CTRL_CMD_GETFAMILY, payload, sequence=sequence)


def with_sequence(message: bytes, sequence: int, flags: int = 0) -> bytes:
    """Return a message with this sequence number, and with these flags in addition to its own."""
    length, kind, own_flags, _sequence, port = HEADER.unpack_from(message)
    return HEADER.pack(length, kind, own_flags | flags, sequence, port) + message[HEADER.size :]


def filter_out_ports(ports: Sequence[int]) -> list[tuple[int, int, int, int]]:
    """Return a classic BPF program that drops the notifications which these sockets have caused."""
    # The port in the header is in the host's byte order, but BPF loads words as big endian.
    loaded = [int.from_bytes(port.to_bytes(4, _ORDER), "big") for port in ports]
    return [
        (BPF_LOAD_WORD, 0, 0, HEADER.size - 4),  # the port
        *((BPF_JUMP_IF_EQUAL, len(ports) - index, 0, port) for index, port in enumerate(loaded)),  # to "drop"
        (BPF_RETURN, 0, 0, 0xFFFFFFFF),  # pass
        (BPF_RETURN, 0, 0, 0),  # drop
    ]


def messages(datagram: memoryview) -> Iterator[Message]:
    """Yield the messages of a datagram. Raises WireError."""
    offset = 0
    end = len(datagram)
    while offset < end:
        if offset + HEADER.size > end:
            raise WireError("netlink: a message header is cut short")
        length, kind, flags, sequence, port = HEADER.unpack_from(datagram, offset)
        if not HEADER.size <= length <= end - offset:
            raise WireError(f"netlink: message length {length} does not fit")
        yield Message(kind, flags, sequence, datagram[offset + HEADER.size : offset + length], port)
        offset += aligned(length)


def attributes(payload: memoryview) -> Attributes:
    """Return the attributes by number. Of a repeated attribute the last one counts. Raises WireError."""
    attrs: Attributes = {}
    offset = 0
    end = len(payload)
    while offset < end:
        if offset + 4 > end:
            raise WireError("netlink: an attribute header is cut short")
        length, kind = ATTRIBUTE.unpack_from(payload, offset)
        if not 4 <= length <= end - offset:
            raise WireError(f"netlink: attribute length {length} does not fit")
        attrs[kind & ATTRIBUTE_TYPE] = payload[offset + 4 : offset + length]
        offset += (length + 3) & ~3
    return attrs


def generic_attributes(payload: memoryview) -> Attributes:
    """Return the attributes of a generic netlink message, which follow its own header. Raises WireError."""
    if len(payload) < GENERIC.size:
        raise WireError("netlink: a generic header is cut short")
    return attributes(payload[GENERIC.size :])


def family_commands(operations: memoryview) -> set[int]:
    """Return the commands in the CTRL_ATTR_OPS of a family: nested attributes, numbered from 1."""
    entries = (attributes(entry) for entry in attributes(operations).values())
    return {number(entry[CTRL_ATTR_OP_ID]) for entry in entries if CTRL_ATTR_OP_ID in entry}


def outcome(message: Message) -> Outcome:
    """Decode an NLMSG_ERROR or NLMSG_DONE message with its extended acknowledgement. Raises WireError."""
    payload = message.payload
    if len(payload) < 4:
        # A dump may end with a bare NLMSG_DONE.
        if message.type == NLMSG_DONE:
            return Outcome(0, "")
        raise WireError("netlink: an error message is cut short")
    errno = -int.from_bytes(payload[:4], _ORDER, signed=True)
    if not message.flags & NLM_F_ACK_TLVS:
        return Outcome(errno, "")
    text = attributes(payload[_echo_end(message) :]).get(NLMSGERR_ATTR_MSG, b"")
    return Outcome(errno, bytes(text).rstrip(b"\0").decode(errors="replace"))


def _echo_end(message: Message) -> int:
    """Return the offset of the attributes. They follow the 4 bytes of the errno and the echoed request."""
    if message.type == NLMSG_DONE:
        return 4
    if len(message.payload) < 4 + HEADER.size:
        raise WireError("netlink: an error message is cut short")
    length = HEADER.size
    if not message.flags & NLM_F_CAPPED:
        length = int.from_bytes(message.payload[4:8], _ORDER)
    return 4 + aligned(length)


def number(value: memoryview) -> int:
    """Decode an unsigned integer of one, two, four or eight bytes. Raises WireError."""
    if len(value) not in (1, 2, 4, 8):
        raise WireError(f"netlink: an integer of {len(value)} bytes")
    return int.from_bytes(value, _ORDER)


def text(value: memoryview) -> str:
    """Decode a string up to its first NUL byte. Undecodable bytes become surrogate escapes."""
    return decode_text(bytes(value).split(b"\0", 1)[0])
