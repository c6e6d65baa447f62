"""The expressions of nf_tables rules. Pure.

A rule is the concatenation of what these functions return. They use the registers as nft(8) does, so that it
can list the rules, and load that list again.

Standard: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import struct
from functools import cache, lru_cache
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.netlink import aligned, attribute
from keepalive_py.kernel.codecs.nftables import REGISTER, expression, nest, number, text
from keepalive_py.net import Family, Protocol

NETWORK_HEADER, TRANSPORT_HEADER = 1, 2
ORIGINAL, REPLY = 0, 1  # directions of a connection
JUMP: Final = -3 & 0xFFFFFFFF
DATA_REGISTER: Final = REGISTER + 8  # behind a key of up to 32 bytes
TYPE_DIRECTION: Final = 27  # of nft(8)
STATUS_SNAT: Final = 1 << 4  # IPS_SRC_NAT
STATUS_DNAT: Final = 1 << 5  # IPS_DST_NAT
STATUS_ASSURED: Final = 1 << 2  # IPS_ASSURED: it was established
STATUS_CONFIRMED: Final = 1 << 3  # IPS_CONFIRMED: the connection is in the table
STATE_INVALID, STATE_NEW = 1 << 0, 1 << 3
FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10
OBJECT_TIMEOUTS: Final = 7  # NFT_OBJECT_CT_TIMEOUT


class Field(NamedTuple):
    """A value of a packet or its connection: the expression that loads it, its length, its type in nft(8)."""

    name: str
    arguments: bytes
    length: int
    type: int = 0


def _payload(base: int, offset: int, length: int, kind: int = 0) -> Field:
    return Field("payload", number(2, base) + number(3, offset) + number(4, length), length, kind)


def _tracked(key: int, direction: int, length: int, kind: int) -> Field:
    return Field("ct", number(2, key) + attribute(3, bytes([direction])), length, kind)


def _addresses(ipv4: int, ipv6: int, direction: int | None = None) -> dict[Family, Field]:
    """Return an address in the IP header by its offsets, or one of a connection by its keys."""
    return {
        family: _payload(NETWORK_HEADER, where, nft.LENGTH[family], nft.ADDRESS[family])
        if direction is None
        else _tracked(where, direction, nft.LENGTH[family], nft.ADDRESS[family])
        for family, where in ((Family.INET, ipv4), (Family.INET6, ipv6))
    }


SOURCE, DESTINATION = _addresses(12, 8), _addresses(16, 24)
SOURCE_PORT, DESTINATION_PORT = (_payload(TRANSPORT_HEADER, offset, 2, nft.PORT) for offset in (0, 2))
ENDS: Final = {
    family: (SOURCE[family], SOURCE_PORT, DESTINATION[family], DESTINATION_PORT) for family in Family
}
TCP_FLAGS: Final = _payload(TRANSPORT_HEADER, 13, 1)
MARK: Final = Field("meta", number(2, nft.META_MARK), 4, nft.MARK)
INPUT_INTERFACE: Final = Field("meta", number(2, 4), 4)
# Of the connection, in whichever direction the packet goes.
VIRTUAL, SERVER = _addresses(nft.CT_DST_IP, nft.CT_DST_IP6, ORIGINAL), _addresses(19, 21, REPLY)
CLIENT, CLIENT_PORT = _addresses(19, 21, ORIGINAL), _tracked(11, ORIGINAL, 2, nft.PORT)
VIRTUAL_PORT: Final = _tracked(nft.CT_PROTO_DST, ORIGINAL, 2, nft.PORT)
SERVER_PORT: Final = _tracked(11, REPLY, 2, nft.PORT)
DIRECTION: Final = Field("ct", number(2, 1), 1, TYPE_DIRECTION)
STATUS: Final = Field("ct", number(2, 2), 4)
STATE: Final = Field("ct", number(2, 0), 4)
CONNECTION_MARK: Final = Field("ct", number(2, 3), 4)

DROP: Final = expression("immediate", number(1, 0), nest(2, nest(2, number(1, 0))))
ACCEPT: Final = expression("immediate", number(1, 0), nest(2, nest(2, number(1, 1))))
RESET: Final = expression("reject", number(1, 1))
PORT_UNREACHABLE: Final = expression("reject", number(1, 2), attribute(2, b"\1"))

TRACE: Final = expression("immediate", number(1, REGISTER), nest(2, attribute(1, b"\1"))) + expression(
    "meta", number(2, 12), number(3, REGISTER)
)


def length_of(fields: tuple[Field, ...]) -> int:
    return sum(aligned(field.length) for field in fields)


@cache
def load(*fields: Field, register: int = REGISTER) -> bytes:
    """Load the concatenation of the fields, for the next expression."""
    return b"".join(
        expression(field.name, number(1, register + length_of(fields[:index]) // 4), field.arguments)
        for index, field in enumerate(fields)
    )


@cache
def only(family: Family, protocol: Protocol | None = None) -> bytes:
    """Match the packets of a family, and of a protocol."""
    transport = [] if protocol is None else nft.equals(nft.META_L4PROTO, protocol)
    return b"".join([*nft.equals(nft.META_NFPROTO, nft.NFPROTO[family]), *transport])


def of_protocol(protocol: Protocol) -> bytes:
    """Match the packets of a protocol, in both families."""
    return b"".join(nft.equals(nft.META_L4PROTO, protocol))


def mask(bits: bytes) -> bytes:
    operands = nest(4, attribute(1, bits)) + nest(5, attribute(1, bytes(len(bits))))
    return expression("bitwise", number(1, REGISTER), number(2, REGISTER), number(3, len(bits)), operands)


def compare(value: bytes, *, equal: bool = True) -> bytes:
    return expression("cmp", number(1, REGISTER), number(2, not equal), nest(3, attribute(1, value)))


def has_bits(field: Field, bits: int) -> bytes:
    """Match if a field of four bytes has one of these bits."""
    return load(field) + mask(struct.pack("=I", bits)) + compare(bytes(4), equal=False)


def tcp_flags(value: int, among: int, *, equal: bool = True) -> bytes:
    return load(TCP_FLAGS) + mask(bytes([among])) + compare(bytes([value]), equal=equal)


def is_in(name: str) -> bytes:
    return expression("lookup", text(1, name), number(2, REGISTER))


def look_up(name: str) -> bytes:
    """Replace what was loaded by its value in a map. A miss ends the rule."""
    return expression("lookup", text(1, name), number(2, REGISTER), number(3, REGISTER))


def dispatch(name: str) -> bytes:
    """Follow the verdict that a map has for what was loaded."""
    return expression("lookup", text(1, name), number(2, REGISTER), number(3, 0))


def jump(chain: str) -> bytes:
    return expression("immediate", number(1, 0), nest(2, nest(2, number(1, JUMP), text(2, chain))))


@lru_cache(maxsize=256)
def next_number(modulus: int, offset: int) -> bytes:
    """Load a counter that belongs to this rule."""
    return expression("numgen", number(1, REGISTER), number(2, modulus), number(3, 0), number(4, offset))


def hash_of(fields: tuple[Field, ...], modulus: int, offset: int) -> bytes:
    """Load a hash. Its seed is fixed, so all nodes get the same."""
    registers = number(1, REGISTER) + number(2, REGISTER) + number(3, length_of(fields))
    return load(*fields) + expression("hash", registers, number(4, modulus), number(5, 1), number(6, offset))


@cache
def translate_destination(family: Family, *, with_port: bool) -> bytes:
    port = number(5, REGISTER + nft.LENGTH[family] // 4) if with_port else b""
    return expression("nat", number(1, 1), number(2, nft.NFPROTO[family]), number(3, REGISTER), port)


def count_in(name: str) -> bytes:
    """Count the packet in the element of a set that was loaded, which is added if necessary."""
    return expression("dynset", text(1, name), number(3, 0), number(4, REGISTER), nest(7, text(1, "counter")))


def remember_in(name: str, value: tuple[Field, ...], seconds: int) -> bytes:
    """Add what was loaded to a map, or prolong its element."""
    registers = number(4, REGISTER) + number(5, DATA_REGISTER)
    timeout = attribute(6, struct.pack(">Q", seconds * 1000))
    update = expression("dynset", text(1, name), number(3, 1), registers, timeout)
    return load(*value, register=DATA_REGISTER) + update


def offload_to(flowtable: str) -> bytes:
    return expression("flow_offload", text(1, flowtable))


def lacks_bits(field: Field, bits: int) -> bytes:
    """Match if a field of four bytes has none of these bits."""
    return load(field) + mask(struct.pack("=I", bits)) + compare(bytes(4))


def set_source(family: Family, protocol: Protocol) -> bytes:
    """Give a packet of TCP or UDP the address and port that the client has connected to."""

    def store(field: Field, checksum_offset: int | None) -> bytes:
        # Without an offset, the kernel finds the checksum of the transport header, and knows that of UDP
        # may be 0.
        checksum = b"" if checksum_offset is None else number(6, 1) + number(7, checksum_offset)
        is_tcp_port = field is SOURCE_PORT and protocol is Protocol.TCP
        return expression(
            "payload", number(5, REGISTER), field.arguments, checksum, number(8, not is_tcp_port)
        )

    address = load(VIRTUAL[family]) + store(SOURCE[family], 10 if family is Family.INET else None)
    return address + load(VIRTUAL_PORT) + store(SOURCE_PORT, 16 if protocol is Protocol.TCP else None)


def toggle_tcp_flags(flags: int) -> bytes:
    """Invert these flags, and leave the checksum as it is."""
    # With a byte of the window: nft(8) could not load its listing of the flags alone, and newer kernels
    # refuse to write the byte before them.
    word = _payload(TRANSPORT_HEADER, 13, 2)
    operands = nest(4, attribute(1, b"\xff\xff")) + nest(5, attribute(1, bytes([flags, 0])))
    invert = expression("bitwise", number(1, REGISTER), number(2, REGISTER), number(3, 2), operands)
    return load(word) + invert + expression("payload", number(5, REGISTER), word.arguments)


def set_connection_mark(mark: int) -> bytes:
    value = expression("immediate", number(1, REGISTER), nest(2, attribute(1, struct.pack("=I", mark))))
    return value + expression("ct", CONNECTION_MARK.arguments, number(4, REGISTER))


def set_timeouts(name: str) -> bytes:
    """Give a new connection the timeouts with this name."""
    return expression("objref", number(1, OBJECT_TIMEOUTS), text(2, name))


def keep_in(name: str, seconds: int) -> bytes:
    """Add what was loaded to a set, or prolong its element."""
    timeout = attribute(6, struct.pack(">Q", seconds * 1000))
    return expression("dynset", text(1, name), number(3, 1), number(4, REGISTER), timeout)


def delete_from(name: str) -> bytes:
    return expression("dynset", text(1, name), number(3, 2), number(4, REGISTER))


def _rate(per_second: int, burst: int, *, is_exceeded: bool) -> bytes:
    rate, unit = (attribute(kind, struct.pack(">Q", value)) for kind, value in ((1, per_second), (2, 1)))
    return rate + unit + number(3, burst) + number(4, 0) + number(5, is_exceeded)


def within_rate(per_second: int) -> bytes:
    """Match the packets up to a rate."""
    return expression("limit", _rate(per_second, per_second, is_exceeded=False))


def exceeds_rate(name: str, per_second: int, burst: int = 0) -> bytes:
    """Match the packets beyond a rate, which a set measures for each value that was loaded."""
    limit = nest(7, text(1, "limit"), nest(2, _rate(per_second, burst or per_second, is_exceeded=True)))
    return expression("dynset", text(1, name), number(3, 0), number(4, REGISTER), limit)


def syn_proxy(mss: int, window_scale: int) -> bytes:
    """Answer a SYN with a cookie; connect to the server for an ACK with a valid one; drop other ACKs."""
    options = 0xF  # MSS, window scale, SACK, timestamps
    sizes = attribute(1, struct.pack(">H", mss)) + attribute(2, bytes([window_scale]))
    return expression("synproxy", sizes, number(3, options))
