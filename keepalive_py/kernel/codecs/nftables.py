"""The nf_tables messages for the source addresses of FULLNAT. Pure.

There is one table, `inet keepalive_py`, whose rules do not depend on the number of services. A connection
that IPVS has just assigned to a real server passes `postrouting`, where the original tuple of conntrack still
has the address of the service. One lookup leads to the chain of its pool:

    map tcp4 { 192.0.2.1 . 80 : goto pool4_9c6af206 }       (udp4, sctp4, …; mark4 for firewall marks)
    chain pool4_9c6af206 { snat ip to numgen random mod 2 map { 0 : 10.200.0.1, 1 : 10.200.0.3 } }

Each connection gets a random address, so a busy client uses the whole pool. The name of a pool is a hash of
its addresses, and a pool never changes: a service that gets other addresses moves to another pool in one
transaction. `nft list table inet keepalive_py` shows the table, and `nft -f` can load that output, as boot
scripts that save the rule set do.

Standards: linux/netfilter/nf_tables.h, nfnetlink.h. Integers in attributes are big endian.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING

from keepalive_py.dataclasses import dataclass
from keepalive_py.errors import WireError
from keepalive_py.kernel.codecs.netlink import (
    NLM_F_ACK,
    NLM_F_APPEND,
    NLM_F_CREATE,
    NLM_F_DUMP,
    attribute,
    netfilter_message,
)
from keepalive_py.net import Address, Endpoint, Family, Protocol

if TYPE_CHECKING:
    from keepalive_py.plan.table import ServiceKey

TABLE = "keepalive_py"
SERVICES_TABLE = "keepalive_py_services"  # of the nftables dataplane
ANY_PORT = "_any"  # ends the name of a map for services with port 0
SOURCE = "source"  # the chain at postrouting

GROUP = 7  # NFNLGRP_NFTABLES: notifications of all changes
NFPROTO_INET = 1
NFPROTO = {Family.INET: 2, Family.INET6: 10}
SUBSYSTEM = 10  # NFNL_SUBSYS_NFTABLES
BATCH_BEGIN, BATCH_END = 0x10, 0x11

# enum nf_tables_msg_types
NEW_TABLE, GET_TABLE, DELETE_TABLE, NEW_CHAIN, GET_CHAIN, DELETE_CHAIN = range(6)
NEW_RULE, GET_RULE, _DELETE_RULE, NEW_SET, GET_SET, DELETE_SET = range(6, 12)
NEW_ELEMENT, GET_ELEMENT, DELETE_ELEMENT = range(12, 15)
GET_GENERATION = 16

REGISTER = 8  # NFT_REG32_00, the first register of four bytes
GOTO = -4 & 0xFFFFFFFF
VERDICT = 0xFFFFFF00  # NFT_DATA_VERDICT
SET_ANONYMOUS, SET_CONSTANT, SET_MAP = 0x1, 0x2, 0x8
HOOK_POSTROUTING, PRIORITY_SRCNAT = 4, 100
CT_PROTO_DST, CT_DST_IP, CT_DST_IP6 = 12, 20, 22
META_MARK, META_NFPROTO, META_L4PROTO = 3, 15, 16
NUMGEN_RANDOM = 1
MAX_ELEMENTS = 400  # of one message: an attribute holds at most 64 KiB

# The numbers of nft(8) for data types, six bits for each part of a key. It needs them to list the sets.
_INTEGER, _ADDRESS4, _ADDRESS6, PORT, MARK = 4, 7, 8, 13, 19
ADDRESS = {Family.INET: _ADDRESS4, Family.INET6: _ADDRESS6}
LENGTH = {Family.INET: 4, Family.INET6: 16}
DIGIT = {Family.INET: "4", Family.INET6: "6"}


# ---------------------------------------------------------------- values of the maps


def pool_name(addresses: Sequence[Address], family: Family) -> str:
    """Return the name of a pool. It depends only on the addresses, so a restarted daemon finds the pool
    again."""
    import hashlib  # loads OpenSSL, and VRRP needs this module too

    digest = hashlib.sha256(b"".join(address.packed for address in addresses)).hexdigest()
    return f"pool{DIGIT[family]}_{digest[:16]}"


def is_pool(name: str) -> bool:
    return name.startswith(("pool4_", "pool6_"))


def map_name(key: ServiceKey) -> str:
    """Return the map that has the service."""
    return _map(key.family, key.protocol) + (ANY_PORT if key.endpoint and not key.endpoint.port else "")


def _map(family: Family, protocol: Protocol | None) -> str:
    return (protocol.name.lower() if protocol else "mark") + DIGIT[family]


MAPS: dict[str, tuple[Family, Protocol | None]] = {
    _map(family, protocol): (family, protocol) for family in Family for protocol in (*Protocol, None)
}
# Each is added with its first service.
ANY_PORT_MAPS = {name + ANY_PORT: kind for name, kind in MAPS.items() if kind[1] is not None}


def encode_key(key: ServiceKey) -> bytes:
    """Encode a service as key of its map. Every part is padded to four bytes."""
    if key.endpoint is None:
        return struct.pack("=I", key.fwmark)
    port = key.endpoint.port
    return key.endpoint.address.packed + (struct.pack(">H2x", port) if port else b"")


def decode_key(target: str, raw: bytes) -> ServiceKey:
    """Decode the key of an element in the map `target`. Raises WireError."""
    from keepalive_py.plan.table import (
        ServiceKey,  # with the model of virtual servers, which VRRP does not need
    )

    family, protocol = MAPS[target.removesuffix(ANY_PORT)]
    raw += bytes(4) if target in ANY_PORT_MAPS else b""
    if len(raw) != (LENGTH[family] + 4 if protocol else 4):
        raise WireError(f"a key of {len(raw)} bytes in {target}")
    if protocol is None:
        return ServiceKey(family=family, fwmark=struct.unpack("=I", raw)[0])
    address, port = _address(raw[:-4]), struct.unpack_from(">H", raw, len(raw) - 4)[0]
    return ServiceKey(family=family, protocol=protocol, endpoint=Endpoint(address, port))


def _address(raw: bytes) -> Address:
    return IPv4Address(raw) if len(raw) == 4 else IPv6Address(raw)


@dataclass(frozen=True, slots=True)
class Element:
    """An element of a map: its key, and the value or the chain that it leads to."""

    key: bytes
    value: bytes = b""
    chain: str = ""


def service_element(key: ServiceKey, pool: str) -> Element:
    return Element(encode_key(key), chain=pool)


def pool_addresses(elements: Iterable[Element]) -> tuple[Address, ...]:
    """Return the addresses of a pool in slot order, or () if a slot is missing."""
    slots = {struct.unpack("=I", element.key)[0]: element.value for element in elements}
    if set(slots) != set(range(len(slots))):
        return ()
    return tuple(_address(slots[slot]) for slot in range(len(slots)))


# --------------------------------------------------------------------- building blocks


def nest(kind: int, *parts: bytes) -> bytes:
    return attribute(kind | 0x8000, b"".join(parts))


def text(kind: int, value: str) -> bytes:
    return attribute(kind, value.encode() + b"\0")


def number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack(">I", value))


def message(kind: int, flags: int, body: bytes, family: int = NFPROTO_INET) -> bytes:
    """Encode a message of the nf_tables subsystem with sequence number 0 (see `number_messages`)."""
    return netfilter_message(SUBSYSTEM << 8 | kind, flags, body, family=family)


def number_messages(messages: Sequence[bytes], first: int) -> list[bytes]:
    """Return the messages with sequence numbers from `first` up."""
    return [
        item[:8] + struct.pack("=I", sequence) + item[12:] for sequence, item in enumerate(messages, first)
    ]


def without_acknowledgement(item: bytes) -> bytes:
    """Clear NLM_F_ACK: the answers to thousands of messages would not fit into the receive queue."""
    return item[:6] + struct.pack("=H", struct.unpack_from("=H", item, 6)[0] & ~NLM_F_ACK) + item[8:]


def batch(messages: Iterable[bytes], sequence: int = 0, *, commit: bool = True) -> bytes:
    """Combine the messages into one transaction, which is applied completely or not at all. The kernel undoes
    a transaction without an end: so `nft --check` works."""
    begin, end = (
        netfilter_message(kind, 0, resource=SUBSYSTEM, sequence=sequence) for kind in (BATCH_BEGIN, BATCH_END)
    )
    return begin + b"".join(messages) + (end if commit else b"")


# ------------------------------------------------------------------------ the messages


def skeleton() -> list[bytes]:
    """Encode the table with its maps, its chain and its rules, but without services."""
    built = [message(NEW_TABLE, NLM_F_CREATE | NLM_F_ACK, text(1, TABLE))]
    for name, (family, protocol) in MAPS.items():
        if protocol is None:
            built.append(_new_map(name, 4, MARK, VERDICT, host_order=True))
        else:
            built.append(_new_map(name, LENGTH[family] + 4, (ADDRESS[family] << 6) | PORT, VERDICT))
    hook = nest(4, number(1, HOOK_POSTROUTING), number(2, PRIORITY_SRCNAT))
    built.append(
        message(NEW_CHAIN, NLM_F_CREATE | NLM_F_ACK, text(1, TABLE) + text(3, SOURCE) + hook + text(7, "nat"))
    )
    built += [_rule(SOURCE, _match(family, protocol)) for family, protocol in MAPS.values()]
    return built


RULES = len(MAPS)  # in the chain at postrouting


def new_any_port_map(name: str) -> list[bytes]:
    """Encode one of ANY_PORT_MAPS with its rule."""
    family, protocol = ANY_PORT_MAPS[name]
    *address, _port, _lookup = _match(family, protocol)
    return [
        _new_map(name, LENGTH[family], ADDRESS[family], VERDICT),
        _rule(SOURCE, [*address, _goto_map(name)]),
    ]


def rebuild() -> list[bytes]:
    """Encode the skeleton as replacement of an existing table. It is added first, since only an existing
    table can be deleted."""
    table, *rest = skeleton()
    return [table, delete_table(), table, *rest]


def delete_table() -> bytes:
    return message(DELETE_TABLE, NLM_F_ACK, text(1, TABLE))


def new_pool(addresses: Sequence[Address], family: Family) -> list[bytes]:
    """Encode a pool: its map, its chain with one rule, its addresses."""
    name = pool_name(addresses, family)
    slots = [Element(struct.pack("=I", slot), address.packed) for slot, address in enumerate(addresses)]
    anonymous = "__map%d"  # the kernel replaces %d by a number; until then the set has only its id
    # The id is valid in one transaction, which may create several pools.
    set_id = int(name[-8:], 16)
    choose_address = [
        expression("numgen", number(1, REGISTER), number(2, len(addresses)), number(3, NUMGEN_RANDOM)),
        expression("lookup", text(1, anonymous), number(2, REGISTER), number(3, REGISTER), number(4, set_id)),
        expression("nat", number(1, 0), number(2, NFPROTO[family]), number(3, REGISTER)),
    ]
    anonymous_map = _new_map(
        anonymous, 4, _INTEGER, ADDRESS[family], LENGTH[family],
        flags=SET_ANONYMOUS | SET_CONSTANT, set_id=set_id, host_order=True,
    )  # fmt: skip
    return [
        anonymous_map,
        *change_elements(NEW_ELEMENT, anonymous, slots, set_id),
        message(NEW_CHAIN, NLM_F_CREATE | NLM_F_ACK, text(1, TABLE) + text(3, name)),
        _rule(name, choose_address),
    ]


def delete_pool(name: str) -> bytes:
    """Encode the removal of a pool. The kernel refuses it while a service uses the pool (EBUSY)."""
    return message(DELETE_CHAIN, NLM_F_ACK, text(1, TABLE) + text(3, name))


def change_elements(kind: int, target: str, items: Sequence[Element], set_id: int = 0) -> Iterator[bytes]:
    """Encode the addition (NEW_ELEMENT) or removal (DELETE_ELEMENT) of elements.

    A message has at most MAX_ELEMENTS, since an attribute holds at most 64 KiB. `set_id` is the number of a
    map that the same transaction creates.
    """
    flags = NLM_F_CREATE | NLM_F_ACK if kind == NEW_ELEMENT else NLM_F_ACK
    head = text(1, TABLE) + text(2, target) + (number(4, set_id) if set_id else b"")
    for start in range(0, len(items), MAX_ELEMENTS):
        chosen = (_element(kind, item) for item in items[start : start + MAX_ELEMENTS])
        yield message(kind, flags, head + nest(3, *chosen))


def _element(kind: int, item: Element) -> bytes:
    key = nest(1, attribute(1, item.key))
    if kind == DELETE_ELEMENT:
        return nest(1, key)
    if item.chain:
        return nest(1, key, nest(2, nest(2, number(1, GOTO), text(2, item.chain))))
    return nest(1, key, nest(2, attribute(1, item.value)))


def dump_elements(target: str) -> bytes:
    return message(GET_ELEMENT, NLM_F_DUMP, text(1, TABLE) + text(2, target))


def dump_rules() -> bytes:
    return message(GET_RULE, NLM_F_DUMP, text(1, TABLE))


def _new_map(
    name: str,
    key: int,
    key_type: int,
    value_type: int,
    value: int = 0,
    *,
    flags: int = 0,
    set_id: int = 1,
    host_order: bool = False,
) -> bytes:
    # User data of type 0 (NFTNL_UDATA_SET_KEYBYTEORDER) tells nft how to show the key.
    order = attribute(13, struct.pack("=BBI", 0, 4, 1)) if host_order else b""
    body = (
        text(1, TABLE) + text(2, name) + number(3, SET_MAP | flags) + number(4, key_type) + number(5, key)
        + number(6, value_type) + (number(7, value) if value else b"") + number(10, set_id) + order
    )  # fmt: skip
    return message(NEW_SET, NLM_F_CREATE | NLM_F_ACK, body)


def _rule(chain: str, expressions: Sequence[bytes]) -> bytes:
    body = text(1, TABLE) + text(2, chain) + nest(4, *expressions)
    return message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND | NLM_F_ACK, body)


def expression(name: str, *parts: bytes) -> bytes:
    return nest(1, text(1, name), nest(2, *parts))


def equals(key: int, value: int) -> list[bytes]:
    """Encode the match of packets whose one-byte meta `key` is `value`."""
    expected = nest(3, attribute(1, bytes([value])))
    return [
        expression("meta", number(2, key), number(1, REGISTER)),
        expression("cmp", number(1, REGISTER), number(2, 0), expected),
    ]


def _match(family: Family, protocol: Protocol | None) -> list[bytes]:
    """Encode the rule of one map. It looks up the original destination in conntrack, or the firewall mark."""
    only = equals(META_NFPROTO, NFPROTO[family])
    target = _map(family, protocol)
    if protocol is None:
        return [*only, expression("meta", number(2, META_MARK), number(1, REGISTER)), _goto_map(target)]
    key = CT_DST_IP if family is Family.INET else CT_DST_IP6
    original = attribute(3, b"\0")
    return [
        *only,
        *equals(META_L4PROTO, protocol),
        expression("ct", number(2, key), number(1, REGISTER), original),
        expression("ct", number(2, CT_PROTO_DST), number(1, REGISTER + LENGTH[family] // 4), original),
        _goto_map(target),
    ]


def _goto_map(target: str) -> bytes:
    """The verdict that the map holds for the key in the registers; a miss ends the rule."""
    return expression("lookup", text(1, target), number(2, REGISTER), number(3, 0))


# -------------------------------------------------------------------------- replies


def attributes(raw: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number (without flags) and the payload of each attribute; many are repeated. Raises
    WireError."""
    offset = 0
    while offset + 4 <= len(raw):
        length, kind = struct.unpack_from("=HH", raw, offset)
        if length < 4 or offset + length > len(raw):
            raise WireError("an nf_tables attribute is cut short")
        yield kind & 0x3FFF, raw[offset + 4 : offset + length]
        offset += (length + 3) & ~3


def is_ours(body: bytes, table: str = TABLE) -> bool:
    """Return whether a message is about our table or a part of it. Every message has the table as first
    attribute."""
    try:
        return next(attributes(body), (0, b"")) == (1, table.encode() + b"\0")
    except WireError:
        return False


def decode_elements(body: bytes) -> list[Element]:
    """Return the elements in a reply to `dump_elements`; `body` starts after the nfgenmsg. Raises
    WireError."""
    top = dict(attributes(body))
    return [_decode_element(item) for _, item in attributes(top.get(3, b""))]


def _decode_element(raw: bytes) -> Element:
    parts = dict(attributes(raw))
    key = dict(attributes(parts.get(1, b""))).get(1, b"")
    held = dict(attributes(parts.get(2, b"")))
    verdict = dict(attributes(held.get(2, b"")))
    return Element(key, held.get(1, b""), text_of(verdict.get(2, b"")))


def text_of(raw: bytes) -> str:
    return raw.rstrip(b"\0").decode(errors="replace")


def decode_rule(body: bytes) -> tuple[str, str]:
    """Return the chain of a rule, and the map that it uses."""
    top = dict(attributes(body))
    map_used = ""
    for _, raw in attributes(top.get(4, b"")):
        parts = dict(attributes(raw))
        if text_of(parts.get(1, b"")) == "lookup":
            map_used = text_of(dict(attributes(parts.get(2, b""))).get(1, b""))
    return text_of(top.get(2, b"")), map_used
