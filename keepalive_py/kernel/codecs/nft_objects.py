"""The chains, rules, sets and elements of an nf_tables table of the family `inet`, as values. Pure.

`TableCodec.changes` encodes the way from one group of objects to another. The kernel returns a rule in
another form than it got, so each rule has a digest as its comment, by which it is recognized.

Standard: linux/netfilter/nf_tables.h. Comments and `typeof` are user data in the format of libnftnl.
"""

from __future__ import annotations

import struct
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, reduce
from typing import Final, NamedTuple

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.netlink import (
    ATTRIBUTE,
    NLM_F_ACK,
    NLM_F_APPEND,
    NLM_F_CREATE,
    NLM_F_DUMP,
    attribute,
)
from keepalive_py.kernel.codecs.nft_expressions import (
    JUMP,
    MARK,
    OBJECT_TIMEOUTS,
    STATUS,
    STATUS_SNAT,
    Field,
    length_of,
)
from keepalive_py.kernel.codecs.nftables import attributes, nest, number, text, text_of

DELETE_RULE, NEW_OBJECT, NEW_FLOWTABLE, GET_FLOWTABLE = 8, 18, 22, 23
PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING, INGRESS = range(6)
SET_INTERVAL, SET_TIMEOUT, SET_DYNAMIC = 0x4, 0x10, 0x20
TABLE_DORMANT: Final = 0x1
TABLE_OWNER: Final = 0x2
TABLE_PERSIST: Final = 0x4
TABLE_FLAGS, SET_DESCRIPTION, SET_SIZE = 2, 9, 1  # attributes
ELEMENT_KEY, ELEMENT_DATA, ELEMENT_FLAGS, ELEMENT_TIMEOUT, ELEMENT_EXPIRATION = range(1, 6)
SET_NAME, SET_ELEMENTS, LIST_ITEM, DATA_VALUE = 2, 3, 1, 1
MAX_DYNAMIC_ELEMENTS: Final = 1 << 20
MAX_ELEMENTS: Final = 256  # of one message: an attribute holds at most 64 KiB
CREATE: Final = NLM_F_CREATE | NLM_F_ACK
SLOT: Final = Field("numgen", b"", 4, 4)  # the key of a map for `next_number` and `hash_of`
_NESTED_FIRST: Final = 0x8001
_ELEMENT_HEAD: Final = struct.Struct("=6H")  # of the element, its key, and the value in that
_VALUE_HEAD: Final = struct.Struct("=4H")

# What an element has beside its key: the value (bytes), the chain to jump to (str) or b""; and its comment.
Content = tuple[bytes | str, str]
Elements = dict[bytes, Content]
MEMBER: Final[Content] = (b"", "")
INTERVAL_END: Final[Content] = (b"", "end")  # of SET_INTERVAL: the first key behind an interval


class Hook(NamedTuple):
    type: str
    number: int
    priority: int
    device: str = ""  # of INGRESS


class Chain(NamedTuple):
    rules: tuple[bytes, ...]
    hook: Hook | None = None


class Set(NamedTuple):
    """A set, a map (`value`), or a map of verdicts. With SET_DYNAMIC, packets add up to `size` elements,
    and the kernel looks for expired ones every `sweep_interval` seconds (0: its default). Another set can
    have a `capacity`."""

    key: tuple[Field, ...]
    value: tuple[Field, ...] = ()
    has_verdicts: bool = False
    flags: int = 0
    size: int = MAX_DYNAMIC_ELEMENTS
    sweep_interval: int = 0
    capacity: int = 0


class Timeouts(NamedTuple):
    """Seconds by state (linux/netfilter/nfnetlink_cttimeout.h). Other states get the kernel's settings."""

    protocol: int
    seconds: tuple[tuple[int, int], ...]


@dataclass(slots=True)
class Objects:
    """A part of a table, by names. `elements` may be in sets of another part. `timeouts` are never changed
    or removed."""

    chains: dict[str, Chain] = field(default_factory=dict)
    sets: dict[str, Set] = field(default_factory=dict)
    elements: dict[str, Elements] = field(default_factory=dict)
    timeouts: dict[str, Timeouts] = field(default_factory=dict)

    def add(self, other: Objects) -> None:
        self.chains.update(other.chains)
        self.sets.update(other.sets)
        self.timeouts.update(other.timeouts)
        for name, elements in other.elements.items():
            self.elements.setdefault(name, {}).update(elements)


class TableCodec:
    """Encodes the messages for the table with this name."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._table = text(1, name)

    def deletion(self) -> list[bytes]:
        """Encode the removal of the table, whether it exists or not."""
        return [self._message(nft.NEW_TABLE), self._message(nft.DELETE_TABLE, flags=NLM_F_ACK)]

    def replacement(self) -> list[bytes]:
        """Encode an empty table in place of the present one."""
        return [*self.deletion(), self._message(nft.NEW_TABLE)]

    def owned_creation(self, flags: int = 0) -> bytes:
        """Encode a new table that the kernel removes when the sender's socket is closed (Linux 5.13), or
        with TABLE_PERSIST leaves to the next owner (Linux 6.9)."""
        return self._message(nft.NEW_TABLE, number(TABLE_FLAGS, TABLE_OWNER | flags))

    def changes(self, old: Objects, new: Objects) -> Iterator[bytes]:
        """Encode the difference. A set or a hook does not change while it has the same name."""
        for name, elements in old.elements.items():
            kept = new.elements.get(name, {})
            yield from self.delete_elements(name, [key for key in elements if kept.get(key) != elements[key]])
        for name, chain in old.chains.items():
            if new.chains.get(name) != chain:
                yield self._message(DELETE_RULE, text(2, name), NLM_F_ACK)
        for name in old.sets.keys() - new.sets.keys():
            yield self._message(nft.DELETE_SET, text(2, name), NLM_F_ACK)
        for name in old.chains.keys() - new.chains.keys():
            yield self._message(nft.DELETE_CHAIN, text(3, name), NLM_F_ACK)
        yield from self._additions(old, new)

    def _additions(self, old: Objects, new: Objects) -> Iterator[bytes]:
        for name, timeouts in new.timeouts.items():
            if name not in old.timeouts:
                yield self._message(NEW_OBJECT, text(2, name) + _encode_timeouts(timeouts))
        for name, definition in new.sets.items():
            if name not in old.sets:
                yield self._message(nft.NEW_SET, text(2, name) + _encode_set(definition))
        for name, chain in new.chains.items():
            if name not in old.chains:
                yield self._message(nft.NEW_CHAIN, text(3, name) + _encode_hook(chain.hook))
        # Rules come first: for each new rule the kernel checks all elements of its maps.
        for name, chain in new.chains.items():
            for rule in chain.rules if old.chains.get(name) != chain else ():
                body = text(2, name) + nest(4, rule) + attribute(7, _comment(digest(rule)))
                yield self._message(nft.NEW_RULE, body, CREATE | NLM_F_APPEND)
        for name, elements in new.elements.items():
            if known := old.elements.get(name):
                elements = {key: content for key, content in elements.items() if known.get(key) != content}
            yield from self.add_elements(name, elements)

    def add_elements(self, name: str, elements: Mapping[bytes, Content]) -> Iterator[bytes]:
        return self._elements(nft.NEW_ELEMENT, CREATE, name, elements)

    def add_expiring(self, name: str, elements: Sequence[tuple[bytes, bytes, int]]) -> Iterator[bytes]:
        """Encode elements of a map: key, value, and the milliseconds that they last."""
        items = [
            nest(
                LIST_ITEM,
                nest(ELEMENT_KEY, attribute(DATA_VALUE, key)),
                nest(ELEMENT_DATA, attribute(DATA_VALUE, value)),
                attribute(ELEMENT_TIMEOUT, left.to_bytes(8)),
            )
            for key, value, left in elements
        ]
        for start in range(0, len(items), MAX_ELEMENTS):
            body = text(SET_NAME, name) + nest(SET_ELEMENTS, *items[start : start + MAX_ELEMENTS])
            yield self._message(nft.NEW_ELEMENT, body)

    def delete_elements(self, name: str, keys: Iterable[bytes]) -> Iterator[bytes]:
        return self._elements(nft.DELETE_ELEMENT, NLM_F_ACK, name, dict.fromkeys(keys, MEMBER))

    def _elements(
        self, kind: int, flags: int, name: str, elements: Mapping[bytes, Content]
    ) -> Iterator[bytes]:
        items = list(map(bytes.join, elements, map(_around_key, map(len, elements), elements.values())))
        for start in range(0, len(items), MAX_ELEMENTS):
            yield self._message(kind, text(2, name) + nest(3, *items[start : start + MAX_ELEMENTS]), flags)

    def new_flowtable(self, name: str, interfaces: Iterable[str]) -> bytes:
        hook = nest(3, number(1, 0), number(2, 0), nest(3, *(text(1, each) for each in interfaces)))
        return self._message(NEW_FLOWTABLE, text(2, name) + hook)

    def dump(self, kind: int, set_name: str = "") -> bytes:
        """Encode a dump. For tables and chains the kernel also returns those of others."""
        return self._message(kind, text(2, set_name) if set_name else b"", NLM_F_DUMP)

    def _message(self, kind: int, body: bytes = b"", flags: int = CREATE) -> bytes:
        return nft.message(kind, flags, self._table + body)


def digest(rule: bytes) -> str:
    return f"{zlib.crc32(rule):08x}"


def _user_data(kind: int, *parts: bytes | int) -> bytes:
    value = b"".join(struct.pack("=I", part) if isinstance(part, int) else part for part in parts)
    return bytes([kind, len(value)]) + value


def _comment(comment: str) -> bytes:
    return b"\0%c%s\0" % (len(comment) + 1, comment.encode())


@lru_cache(maxsize=1024)
def _around_key(length: int, content: Content) -> tuple[bytes, bytes]:
    """Encode an element without its key, whose length is a multiple of four like that of the value."""
    value, comment = content
    if isinstance(value, str):
        rest = nest(2, nest(2, number(1, JUMP), text(2, value)))
    else:
        rest = (
            _VALUE_HEAD.pack(len(value) + 8, _NESTED_FIRST + 1, len(value) + 4, 1) + value if value else b""
        )
    if content == INTERVAL_END:
        rest = number(ELEMENT_FLAGS, 1)
    elif comment:
        rest += attribute(6, _comment(comment))
    whole = _ELEMENT_HEAD.size + length + len(rest)
    return _ELEMENT_HEAD.pack(whole, _NESTED_FIRST, length + 8, _NESTED_FIRST, length + 4, 1), rest


def _encode_hook(hook: Hook | None) -> bytes:
    if hook is None:
        return b""
    device = text(3, hook.device) if hook.device else b""
    return nest(4, number(1, hook.number), number(2, hook.priority & 0xFFFFFFFF), device) + text(7, hook.type)


def _encode_timeouts(timeouts: Timeouts) -> bytes:
    seconds = nest(3, *(number(state, value) for state, value in timeouts.seconds))
    return number(3, OBJECT_TIMEOUTS) + nest(4, attribute(2, bytes([timeouts.protocol])), seconds)


def _encode_set(definition: Set) -> bytes:
    key, value, has_verdicts, flags, size, sweep_interval, capacity = definition
    body = number(3, flags | (nft.SET_MAP if value or has_verdicts else 0))
    body += number(4, _type_of(key)) + number(5, length_of(key)) + number(10, 1)
    if has_verdicts:
        body += number(6, nft.VERDICT)
    elif value:
        body += number(6, _type_of(value)) + number(7, length_of(value))
    if flags & SET_DYNAMIC or capacity:
        body += nest(SET_DESCRIPTION, number(SET_SIZE, capacity or size))
    if sweep_interval:
        body += number(12, sweep_interval * 1000)
    if key in ((SLOT,), (MARK,)):
        host_order = _user_data(0, 1)
        body += attribute(13, host_order + (_slot_typeof(value) if key == (SLOT,) else b""))
    return body


def _type_of(fields: tuple[Field, ...]) -> int:
    return reduce(lambda types, each: types << 6 | each.type, fields, 0)


def _slot_typeof(value: tuple[Field, ...]) -> bytes:
    """Encode `typeof numgen inc mod 2 : ip daddr . th dport`. nft(8) has no name for the type of the key."""
    payload, concatenation, numgen = 7, 13, 23
    headers = {2: (11, 2), 4: (12, 12), 16: (13, 9)}  # by length: the numbers of a header and of its field

    def typeof(kind: int, *arguments: bytes | int) -> bytes:
        return _user_data(0, kind) + _user_data(1, *(_user_data(*pair) for pair in enumerate(arguments)))

    parts = [typeof(payload, *headers[each.length]) for each in value]
    data = parts[0] if len(parts) == 1 else typeof(concatenation, *parts)
    return _user_data(3, typeof(numgen, 0, 2, 0)) + _user_data(4, data)


# ------------------------------------------------------------------------- replies


def decode_comment(user_data: bytes) -> str:
    return text_of(user_data[2 : 2 + user_data[1]]) if len(user_data) > 2 and user_data[0] == 0 else ""


def decode_offload(expressions: bytes) -> str:
    """Return the flowtable to which a rule adds connections; "" if none, or after `ct status & snat == 0`.
    Raises WireError."""
    parts = (dict(attributes(raw)) for _, raw in attributes(expressions))
    steps = [(text_of(each[1]), dict(attributes(each.get(2, b"")))) for each in parts]
    for (name, load), (_, bitwise), (_, test) in zip(steps, steps[1:], steps[2:], strict=False):
        bits = int.from_bytes(bitwise.get(4, b"")[4:], sys.byteorder)
        is_zero = test.get(2) == bytes(4) and test.get(3, b"")[4:] == bytes(4)
        if name == "ct" and load.get(2) == STATUS.arguments[4:] and bits & STATUS_SNAT and is_zero:
            return ""
    return next((text_of(values[1]) for name, values in steps if name == "flow_offload"), "")


def _split_elements(body: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key of each element, which the kernel puts first, and its other attributes."""
    for _, raw in attributes(dict(attributes(body)).get(3, b"")):
        end = ATTRIBUTE.unpack_from(raw)[0]
        yield raw[8:end], raw[end:]


def decode_elements(body: bytes) -> Elements:
    """Decode a reply to a dump of elements; `body` starts after the nfgenmsg. Raises WireError."""
    return {key: _decode_content(rest) for key, rest in _split_elements(body)}


@lru_cache(maxsize=1024)
def _decode_content(raw: bytes) -> Content:
    parts = dict(attributes(raw))
    data = dict(attributes(parts.get(2, b"")))
    value = text_of(dict(attributes(data[2])).get(2, b"")) if 2 in data else data.get(1, b"")
    return value, decode_comment(parts.get(6, b""))


def decode_expirations(body: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the key of each element in a reply, and the milliseconds that it has left. Raises WireError."""
    for key, rest in _split_elements(body):
        yield key, int.from_bytes(dict(attributes(rest)).get(ELEMENT_EXPIRATION, b""))


def decode_counters(body: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield the key, the packets and the bytes of each element in a reply. Raises WireError."""
    for key, rest in _split_elements(body):
        counter = dict(attributes(dict(attributes(rest)).get(7, b"")))
        values = dict(attributes(counter.get(2, b"")))
        yield key, int.from_bytes(values.get(2, b"")), int.from_bytes(values.get(1, b""))
