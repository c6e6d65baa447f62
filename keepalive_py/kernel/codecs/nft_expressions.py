"""The expressions of nf_tables rules. Pure.

A rule is the concatenation of the bytes that these functions return, in the order in which the kernel runs
them. A typical step loads a `Field` into the register, and the next one uses it:

    load(SOURCE[family]) + is_in("denied") + DROP        # ip saddr @denied drop

The registers are used as nft(8) uses them, so that it can list the rules and load that listing again. That
matters because a host may save its whole ruleset, including our tables. "What was loaded" below means the
content of REGISTER.

`expression` encodes one expression from its name and attributes in the kernel. The attribute `sreg` is the
register that the expression reads, and `dreg` the one that it writes.

Standard: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import cache, lru_cache
from ipaddress import IPv4Network, IPv6Network
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.netlink import aligned
from keepalive_py.kernel.codecs.nftables import DATA, EXPRESSION, Nested, Value, expression
from keepalive_py.net import Family, Protocol, family_of
from keepalive_py.text import encode_text

# The headers from which `payload` counts its offset.
NETWORK_HEADER = 1
TRANSPORT_HEADER = 2

# The directions of a connection.
ORIGINAL = 0
REPLY = 1

VERDICT_REGISTER = 0
REGISTER = 8  # NFT_REG32_00, the first of the registers of four bytes
DATA_REGISTER: Final = REGISTER + 8  # behind a key of up to 32 bytes

ADD, UPDATE, DELETE = range(3)  # NFT_DYNSET_OP_*: what a packet does to an element of a set
SNAT = 0
DNAT = 1

# The numbers of nft(8) for data types. It needs them to list the sets.
TYPE_FAMILY = 2
TYPE_INTEGER = 4
TYPE_PORT = 13
TYPE_MARK = 19
TYPE_INTERFACE = 20
TYPE_DIRECTION = 27
TYPE_INTERFACE_NAME: Final = 41
TYPE_ADDRESS: Final = {Family.INET: 7, Family.INET6: 8}

# Bits of the fields STATUS and STATE, which are `ct status` and `ct state` in nft(8).
STATUS_SNAT: Final = 1 << 4  # IPS_SRC_NAT
STATUS_DNAT: Final = 1 << 5  # IPS_DST_NAT
STATUS_ASSURED: Final = 1 << 2  # IPS_ASSURED: it was established
STATUS_CONFIRMED: Final = 1 << 3  # IPS_CONFIRMED: the connection is in the table
STATE_INVALID = 1 << 0
STATE_NEW = 1 << 3

# Bits of the field TCP_FLAGS.
FIN = 0x01
SYN = 0x02
RST = 0x04
ACK = 0x10

# Arguments of single expressions.
OBJECT_TIMEOUTS: Final = 7  # NFT_OBJECT_CT_TIMEOUT
NFT_REJECT_TCP_RST: Final = 1
NFT_REJECT_ICMPX_UNREACH: Final = 2
NFT_LOOKUP_F_INV: Final = 1
NFT_QUEUE_FLAG_BYPASS: Final = 1
NFT_PAYLOAD_CSUM_INET: Final = 1
NFT_PAYLOAD_L4CSUM_PSEUDOHDR: Final = 1
NFT_RT_NEXTHOP4: Final = 1
NFT_RT_NEXTHOP6: Final = 2
NFT_FIB_RESULT_ADDRTYPE: Final = 3
NFTA_FIB_F_SADDR: Final = 1
RTN_LOCAL: Final = 2  # linux/rtnetlink.h
IPV4_CHECKSUM_OFFSET: Final = 10
TCP_CHECKSUM_OFFSET: Final = 16
NO_INDEX: Final = 1 << 30  # a bit that is not set in the index of any interface; see `copy_by`


class _Meta:
    """Values of enum nft_meta_keys."""

    PRIORITY = 2
    MARK = 3
    IIF = 4
    OIF = 5
    IIFNAME = 6
    OIFNAME = 7
    NFTRACE = 12
    NFPROTO = 15
    L4PROTO = 16


class _Ct:
    """Values of enum nft_ct_keys."""

    STATE = 0
    DIRECTION = 1
    STATUS = 2
    MARK = 3
    PROTO_SRC = 11
    PROTO_DST = 12
    LABELS = 13
    ZONE = 17
    EVENTMASK = 18
    SRC_IP = 19
    DST_IP = 20
    SRC_IP6 = 21
    DST_IP6 = 22


class Field(NamedTuple):
    """A value of a packet or its connection: the expression that loads it, its length, its type in nft(8)."""

    name: str
    arguments: tuple[tuple[str, Value], ...]
    length: int
    type: int = 0


def payload(base: int, offset: int, length: int, kind: int = 0) -> Field:
    """Return the field of `length` bytes at `offset` in the header `base`. `kind` is one of TYPE_*."""
    return Field("payload", (("base", base), ("offset", offset), ("len", length)), length, kind)


def _keyed(name: str, key: int, length: int = 4, kind: int = 0) -> Field:
    """Return a field that an expression such as `meta`, `ct` or `rt` selects by its key."""
    return Field(name, (("key", key),), length, kind)


def _tracked(key: int, direction: int, length: int, kind: int) -> Field:
    """Return a field of one direction of the connection's conntrack entry."""
    return Field("ct", (("key", key), ("direction", bytes([direction]))), length, kind)


def _addresses(ipv4: int, ipv6: int, direction: int | None = None) -> dict[Family, Field]:
    """Return the fields of one address for both families.

    Without `direction`, `ipv4` and `ipv6` are offsets in the IP header. With it, they are keys of `ct`.
    """
    fields = {}
    for family, where in ((Family.INET, ipv4), (Family.INET6, ipv6)):
        if direction is None:
            fields[family] = payload(NETWORK_HEADER, where, nft.LENGTH[family], TYPE_ADDRESS[family])
        else:
            fields[family] = _tracked(where, direction, nft.LENGTH[family], TYPE_ADDRESS[family])
    return fields


SOURCE = _addresses(ipv4=12, ipv6=8)
DESTINATION = _addresses(ipv4=16, ipv6=24)
SOURCE_PORT = payload(TRANSPORT_HEADER, offset=0, length=2, kind=TYPE_PORT)
DESTINATION_PORT = payload(TRANSPORT_HEADER, offset=2, length=2, kind=TYPE_PORT)
ENDS: Final = {
    family: (SOURCE[family], SOURCE_PORT, DESTINATION[family], DESTINATION_PORT) for family in Family
}
SEQUENCE = payload(TRANSPORT_HEADER, offset=4, length=4, kind=TYPE_INTEGER)
TCP_FLAGS = payload(TRANSPORT_HEADER, offset=13, length=1)
ACKNOWLEDGEMENT: Final = payload(TRANSPORT_HEADER, offset=8, length=4)
MARK: Final = _keyed("meta", _Meta.MARK, kind=TYPE_MARK)
PRIORITY: Final = _keyed("meta", _Meta.PRIORITY)
INPUT_INTERFACE = _keyed("meta", _Meta.IIF, kind=TYPE_INTERFACE)
OUTPUT_INTERFACE = _keyed("meta", _Meta.OIF, kind=TYPE_INTERFACE)
# Rules match interfaces by these names instead of by index. nft(8) lists an index as a name too, but cannot
# load that listing while the interface does not exist, as at a boot.
INPUT_NAME = _keyed("meta", _Meta.IIFNAME, length=16, kind=TYPE_INTERFACE_NAME)
OUTPUT_NAME = _keyed("meta", _Meta.OIFNAME, length=16, kind=TYPE_INTERFACE_NAME)
IS_TRACED = _keyed("meta", _Meta.NFTRACE, length=1)
FAMILY = _keyed("meta", _Meta.NFPROTO, length=1)
PROTOCOL = _keyed("meta", _Meta.L4PROTO, length=1)
NEXT_HOP: Final = {
    family: _keyed("rt", key, nft.LENGTH[family], TYPE_ADDRESS[family])
    for family, key in ((Family.INET, NFT_RT_NEXTHOP4), (Family.INET6, NFT_RT_NEXTHOP6))
}
# Fields of the connection's conntrack entry. They are the same in whichever direction the packet goes.
VIRTUAL = _addresses(_Ct.DST_IP, _Ct.DST_IP6, ORIGINAL)
SERVER = _addresses(_Ct.SRC_IP, _Ct.SRC_IP6, REPLY)
CLIENT = _addresses(_Ct.SRC_IP, _Ct.SRC_IP6, ORIGINAL)
CLIENT_PORT = _tracked(_Ct.PROTO_SRC, ORIGINAL, 2, TYPE_PORT)
VIRTUAL_PORT = _tracked(_Ct.PROTO_DST, ORIGINAL, 2, TYPE_PORT)
SERVER_PORT = _tracked(_Ct.PROTO_SRC, REPLY, 2, TYPE_PORT)
DIRECTION: Final = _keyed("ct", _Ct.DIRECTION, length=1, kind=TYPE_DIRECTION)
STATE = _keyed("ct", _Ct.STATE)
STATUS = _keyed("ct", _Ct.STATUS)
CONNECTION_MARK = _keyed("ct", _Ct.MARK)
ZONE = _keyed("ct", _Ct.ZONE)
EVENTS = _keyed("ct", _Ct.EVENTMASK)
LABELS: Final = _keyed("ct", _Ct.LABELS, length=16)


def verdict_data(code: int, chain: str | None = None) -> Nested:
    return DATA(verdict=nft.VERDICT(code=code, chain=chain))


DROP = expression("immediate", dreg=VERDICT_REGISTER, data=verdict_data(nft.DROP))
ACCEPT = expression("immediate", dreg=VERDICT_REGISTER, data=verdict_data(nft.ACCEPT))
RETURN = expression("immediate", dreg=VERDICT_REGISTER, data=verdict_data(nft.RETURN))
RESET: Final = expression("reject", type=NFT_REJECT_TCP_RST)
PORT_UNREACHABLE: Final = expression("reject", type=NFT_REJECT_ICMPX_UNREACH, icmp_code=b"\1")
NOTRACK: Final = expression("notrack")
COUNT: Final = expression("counter")


def length_of(fields: tuple[Field, ...]) -> int:
    return sum(aligned(field.length) for field in fields)


@cache
def load(*fields: Field, register: int = REGISTER) -> bytes:
    """Load the concatenation of the fields, for the next expression.

    Each field takes whole registers of four bytes. An IPv6 address and a port go into 8 to 11, and 12.
    """
    return b"".join(
        expression(field.name, dreg=register + length_of(fields[:index]) // 4, **dict(field.arguments))
        for index, field in enumerate(fields)
    )


def store(field: Field, value: bytes | None = None) -> bytes:
    """Give a field this value, or what was loaded."""
    loading = b"" if value is None else expression("immediate", dreg=REGISTER, data=DATA(value=value))
    return loading + expression(field.name, **dict(field.arguments), sreg=REGISTER)


@cache
def only(family: Family, protocol: Protocol | None = None) -> bytes:
    """Match the packets of a family, and of a protocol."""
    return _has_meta(FAMILY, nft.NFPROTO[family]) + (b"" if protocol is None else of_protocol(protocol))


def of_protocol(protocol: int) -> bytes:
    """Match the packets of a protocol, in both families."""
    return _has_meta(PROTOCOL, protocol)


def _has_meta(field: Field, value: int) -> bytes:
    """Match a `meta` field of one byte.

    Unlike `load`, this encodes the key before the register. Do not unify the two: rules are recognized by a
    digest of their bytes, so tables that are already in the kernel would no longer match.
    """
    return expression("meta", **dict(field.arguments), dreg=REGISTER) + compare(bytes([value]))


def mask(bits: bytes, flips: bytes = b"", register: int = REGISTER) -> bytes:
    """Replace the register's value by `(value & bits) ^ flips`."""
    operands = {"mask": DATA(value=bits), "xor": DATA(value=flips or bytes(len(bits)))}
    return expression("bitwise", sreg=register, dreg=register, len=len(bits), **operands)


def compare(value: bytes, *, equal: bool = True) -> bytes:
    return expression("cmp", sreg=REGISTER, op=not equal, data=DATA(value=value))  # NFT_CMP_EQ is 0, NEQ 1


_LOAD_SOURCE_TYPE = expression("fib", dreg=REGISTER, result=NFT_FIB_RESULT_ADDRTYPE, flags=NFTA_FIB_F_SADDR)
FROM_THIS_HOST: Final = _LOAD_SOURCE_TYPE + compare(struct.pack("=I", RTN_LOCAL))  # fib saddr type local


def has_bits(field: Field, bits: int) -> bytes:
    """Match if a field of four bytes has one of these bits."""
    return load(field) + mask(struct.pack("=I", bits)) + compare(bytes(4), equal=False)


def lacks_bits(field: Field, bits: int) -> bytes:
    """Match if a field of four bytes has none of these bits."""
    return load(field) + mask(struct.pack("=I", bits)) + compare(bytes(4))


def tcp_flags(value: int, among: int, *, equal: bool = True) -> bytes:
    """Match if the TCP flags in the mask `among` equal `value`, or without `equal` if they differ."""
    return load(TCP_FLAGS) + mask(bytes([among])) + compare(bytes([value]), equal=equal)


def goes_to(prefix: IPv4Network | IPv6Network) -> bytes:
    return _within(DESTINATION, prefix)


def comes_from(prefix: IPv4Network | IPv6Network) -> bytes:
    return _within(SOURCE, prefix)


def _within(address: Mapping[Family, Field], prefix: IPv4Network | IPv6Network) -> bytes:
    family = family_of(prefix.network_address)
    network = prefix.network_address.packed
    return only(family) + load(address[family]) + mask(prefix.netmask.packed) + compare(network)


def is_in(name: str) -> bytes:
    return expression("lookup", set=name, sreg=REGISTER)


def is_not_in(name: str) -> bytes:
    return expression("lookup", set=name, sreg=REGISTER, flags=NFT_LOOKUP_F_INV)


def look_up(name: str, register: int = REGISTER) -> bytes:
    """Replace what was loaded by its value in a map. A miss ends the rule."""
    return expression("lookup", set=name, sreg=register, dreg=register)


def dispatch(name: str) -> bytes:
    """Follow the verdict that a map has for what was loaded."""
    return expression("lookup", set=name, sreg=REGISTER, dreg=VERDICT_REGISTER)


def jump(chain: str) -> bytes:
    return expression("immediate", dreg=VERDICT_REGISTER, data=verdict_data(nft.JUMP, chain))


@lru_cache(maxsize=256)
def next_number(modulus: int, offset: int, *, is_random: bool = False) -> bytes:
    """Load a counter that belongs to this rule, or a random number, modulo `modulus` and plus `offset`."""
    return expression("numgen", dreg=REGISTER, modulus=modulus, type=is_random, offset=offset)


def hash_of(fields: tuple[Field, ...], modulus: int, offset: int) -> bytes:
    """Load a hash. Its seed is fixed, so all nodes get the same."""
    return load(*fields) + expression(
        "hash", sreg=REGISTER, dreg=REGISTER, len=length_of(fields), modulus=modulus, seed=1, offset=offset
    )


@cache
def translate_destination(family: Family, *, with_port: bool) -> bytes:
    """Apply DNAT to the address that was loaded, and `with_port` to the port in the register after it."""
    port = REGISTER + nft.LENGTH[family] // 4 if with_port else None
    return expression("nat", type=DNAT, family=nft.NFPROTO[family], reg_addr_min=REGISTER, reg_proto_min=port)


def append_port(family: Family, port: bytes) -> bytes:
    """Put a port behind the address that was loaded."""
    return expression("immediate", dreg=REGISTER + nft.LENGTH[family] // 4, data=DATA(value=port))


def translate_source(family: Family) -> bytes:
    return expression("nat", type=SNAT, family=nft.NFPROTO[family], reg_addr_min=REGISTER)


def count_in(name: str, seconds: int = 0) -> bytes:
    """Count the packet in the set `name`, under the key that was loaded. A missing element is added.

    With `seconds`, the element expires that long after its last packet.
    """
    op, timeout = (UPDATE, (seconds * 1000).to_bytes(8)) if seconds else (ADD, None)
    counter = EXPRESSION(name="counter")
    return expression("dynset", set=name, op=op, sreg_key=REGISTER, timeout=timeout, expr=counter)


def remember_in(name: str, value: tuple[Field, ...], seconds: int) -> bytes:
    """Add the key that was loaded to a map with the fields of `value`, or renew the element's timeout.

    nft(8) 1.0.6 aborts when it loads such a rule with a value of more than 16 bytes.
    """
    return load(*value, register=DATA_REGISTER) + keep_in(name, seconds, DATA_REGISTER)


def keep_in(name: str, seconds: float, data: int | None = None) -> bytes:
    """Add the key that was loaded to a set, or renew the element's timeout. `data` is a map value's register.

    An element keeps the timeout with which it was added. No rule may renew it for longer than that, or nft(8)
    cannot load the listing of the set.
    """
    timeout = round(seconds * 1000).to_bytes(8)
    return expression("dynset", set=name, op=UPDATE, sreg_key=REGISTER, sreg_data=data, timeout=timeout)


def add_to(name: str, seconds: float) -> bytes:
    """Like `keep_in`, but leave an existing element as it is. Its time left then tells when it was added."""
    timeout = round(seconds * 1000).to_bytes(8)
    return expression("dynset", set=name, op=ADD, sreg_key=REGISTER, timeout=timeout)


def delete_from(name: str) -> bytes:
    return expression("dynset", set=name, op=DELETE, sreg_key=REGISTER)


def offload_to(flowtable: str) -> bytes:
    return expression("flow_offload", flowtable=flowtable)


def queue_to(number: int) -> bytes:
    """Hand the packet to the program that reads this queue. If no program does, the packet is accepted."""
    return expression("queue", num=number.to_bytes(2), flags=NFT_QUEUE_FLAG_BYPASS.to_bytes(2))


def log_to(group: int) -> bytes:
    return expression("log", group=group.to_bytes(2))


def encode_name(interface: str) -> bytes:
    return encode_text(interface).ljust(OUTPUT_NAME.length, b"\0")


def copy_by(family: Family, own: int, other: int) -> bytes:
    """Send a copy of a packet that leaves by the interface `own` out of the interface `other`.

    The kernel takes only an interface index here. nft(8) would list a constant index as a name, and could not
    load that listing while the interface is missing. So the rule computes the index from the packet's output
    interface, which is `own`: own ^ (own | NO_INDEX) ^ (other | NO_INDEX) == other. Neither constant is an
    index, so nft(8) lists both as numbers.
    """
    register = REGISTER + 4  # behind the destination address, which takes up to four registers
    loading = load(DESTINATION[family]) + load(OUTPUT_INTERFACE, register=register)
    for index in (own, other):
        loading += mask(b"\xff" * 4, struct.pack("=I", index | NO_INDEX), register)
    return loading + expression("dup", sreg_addr=REGISTER, sreg_dev=register)


def _write_payload(field: Field, **checksum: Value) -> bytes:
    return expression("payload", sreg=REGISTER, **dict(field.arguments), **checksum)


def _checksum_at(offset: int) -> dict[str, int]:
    """Return the attributes with which a write updates the checksum at this offset of the written header."""
    return {"csum_type": NFT_PAYLOAD_CSUM_INET, "csum_offset": offset}


def write_source(family: Family) -> bytes:
    """Write what was loaded into the source address."""
    ip_checksum = _checksum_at(IPV4_CHECKSUM_OFFSET) if family is Family.INET else {}
    # With this flag, the kernel finds the checksum of the transport header, and knows that UDP's may be 0.
    return _write_payload(SOURCE[family], **ip_checksum, csum_flags=NFT_PAYLOAD_L4CSUM_PSEUDOHDR)


def set_source(family: Family, protocol: Protocol) -> bytes:
    """Give a packet of TCP or UDP the address and port that the client has connected to."""
    if protocol is Protocol.TCP:
        checksum = {**_checksum_at(TCP_CHECKSUM_OFFSET), "csum_flags": 0}
    else:
        checksum = {"csum_flags": NFT_PAYLOAD_L4CSUM_PSEUDOHDR}
    set_address = load(VIRTUAL[family]) + write_source(family)
    set_port = load(VIRTUAL_PORT) + _write_payload(SOURCE_PORT, **checksum)
    return set_address + set_port


def toggle_tcp_flags(flags: int) -> bytes:
    """Invert these flags. The checksum is not updated, so a later rule must invert them back."""
    # Two bytes are written: the flags, and the first byte of the window, unchanged. nft(8) could not load its
    # own listing of a write to the flags alone, and newer kernels refuse a write to the byte before them.
    word = payload(TRANSPORT_HEADER, offset=13, length=2)
    return load(word) + mask(b"\xff\xff", bytes([flags, 0])) + _write_payload(word)


def has_number(field: Field, value: int, *, equal: bool = True) -> bytes:
    return load(field) + compare(struct.pack("=I", value), equal=equal)


def on_loopback(interface: Field, port: int) -> bytes:
    """Match the datagrams for a port that pass the loopback interface."""
    is_for_port = of_protocol(Protocol.UDP) + load(DESTINATION_PORT) + compare(port.to_bytes(2))
    return has_number(interface, 1) + is_for_port  # loopback always has the index 1


def set_number(field: Field, value: int) -> bytes:
    return store(field, struct.pack("=I", value))


def set_timeouts(name: str) -> bytes:
    """Give a new connection the timeouts with this name."""
    return expression("objref", type=OBJECT_TIMEOUTS, name=name)


def _rate(per_second: int, burst: int, *, is_exceeded: bool) -> Nested:
    rate = per_second.to_bytes(8)
    second = (1).to_bytes(8)
    # Type 0 counts packets, not bytes. Flag 1 is NFT_LIMIT_F_INV, which inverts the match.
    limit = nft.EXPRESSIONS["limit"](rate=rate, unit=second, burst=burst, type=0, flags=is_exceeded)
    return EXPRESSION(name="limit", data=limit)


def within_rate(per_second: int, burst: int = 0) -> bytes:
    """Match the packets up to a rate. Without `burst`, a burst may have the packets of one second."""
    return nft.list_of([_rate(per_second, burst or per_second, is_exceeded=False)])


def over_rate(per_second: int, burst: int) -> bytes:
    """Match the packets beyond a rate."""
    return nft.list_of([_rate(per_second, burst, is_exceeded=True)])


def exceeds_rate(name: str, per_second: int, burst: int = 0) -> bytes:
    """Match the packets beyond a rate, which a set measures for each value that was loaded."""
    limit = _rate(per_second, burst or per_second, is_exceeded=True)
    return expression("dynset", set=name, op=ADD, sreg_key=REGISTER, expr=limit)


def syn_proxy(mss: int, window_scale: int) -> bytes:
    """Answer a SYN with a cookie; connect to the server for an ACK with a valid one; drop other ACKs."""
    options = 0xF  # MSS, window scale, SACK, timestamps
    return expression("synproxy", mss=mss.to_bytes(2), wscale=bytes([window_scale]), flags=options)
