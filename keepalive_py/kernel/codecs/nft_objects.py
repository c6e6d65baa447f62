"""The chains, rules, sets and elements of an nf_tables table, as values. Pure.

`Objects` is a table or a part of one. `TableCodec.changes` encodes the netlink messages that turn one such
value into another, and the functions at the end decode the kernel's replies. The kernel returns a rule in
another form than it was sent, so each rule has a digest as its comment, by which it is recognized.

Names such as `nft.SET`, `ELEMENT` and `DATA` are layouts of netlink attributes: `nft.SET(name="a")` encodes
the attribute NFTA_SET_NAME, and `nft.SET.read(raw)` returns the raw attributes by name (`Fields`). A `Field`
is something else: a value of a packet or connection, such as the source address, as a part of a set's key.

Standard: linux/netfilter/nf_tables.h. A comment is *user data*: bytes in the format of libnftnl,
which the kernel only stores, and which nft(8) reads when it lists the table.
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, reduce
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.netlink import ATTRIBUTE, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP
from keepalive_py.kernel.codecs.nft_expressions import TYPE_INTEGER, Field, length_of, verdict_data
from keepalive_py.kernel.codecs.nft_set_hints import listing_hints
from keepalive_py.kernel.codecs.nftables import DATA, ELEMENT, Fields, Nested, Value, list_of, text_of
from keepalive_py.kernel_resources import Hook
from keepalive_py.text import encode_text

# The flags of sets and tables.
SET_ANONYMOUS = 0x1
SET_CONSTANT = 0x2
SET_INTERVAL = 0x4
SET_MAP = 0x8
SET_TIMEOUT = 0x10
SET_DYNAMIC = 0x20
SET_CONCATENATION = 0x80
TABLE_DORMANT = 0x1
TABLE_OWNER = 0x2
TABLE_PERSIST = 0x4
TYPE_VERDICT: Final = 0xFFFFFF00  # NFT_DATA_VERDICT
MAX_DYNAMIC_ELEMENTS: Final = 1 << 20
MAX_ELEMENTS: Final = 256  # in one message, because an attribute holds at most 64 KiB
CREATE: Final = NLM_F_CREATE | NLM_F_ACK
SLOT: Final = Field("numgen", (), 4, TYPE_INTEGER)  # a map's key that a rule gets by counting or hashing

# The content of an element, apart from its key: (data, comment). The data is the value of a map (bytes), the
# chain to jump to in a verdict map (str), or b"" in a plain set.
Content = tuple[bytes | str, str]
Elements = dict[bytes, Content]
Ranges = dict[tuple[bytes, bytes], bytes]  # of a map with SET_CONCATENATION: values by first and last key
MEMBER: Final[Content] = (b"", "")
# In a set with SET_INTERVAL, this content marks the first key after an interval.
INTERVAL_END: Final[Content] = (b"", "end")


class Chain(NamedTuple):
    rules: tuple[bytes, ...]
    hook: Hook | None = None


class Set(NamedTuple):
    """The declaration of a set, a map (with `value`), or a map of verdicts.

    With SET_DYNAMIC, packets add up to `size` elements, and the kernel looks for expired ones every
    `sweep_interval` seconds (0: its default). Any other set can declare its number of elements as `capacity`,
    for which the kernel chooses a faster table. A set with SET_ANONYMOUS never changes, and is deleted with
    its rule.
    """

    key: tuple[Field, ...]
    value: tuple[Field, ...] = ()
    has_verdicts: bool = False
    flags: int = 0
    size: int = MAX_DYNAMIC_ELEMENTS
    sweep_interval: float = 0
    capacity: int = 0
    has_counters: bool = False


class Timeouts(NamedTuple):
    """Seconds by state (linux/netfilter/nfnetlink_cttimeout.h). Other states get the kernel's settings."""

    protocol: int
    seconds: tuple[tuple[int, int], ...]


@dataclass(slots=True)
class Objects:
    """A table or a part of one. Each dictionary is keyed by the name of the object.

    - `elements` and `ranges` are by set. The set may be declared in another part.
    - `timeouts` are added and removed, but never changed in place.
    - `flowtables` has the interfaces of each flowtable. A flowtable is never changed or removed.
    """

    chains: dict[str, Chain] = field(default_factory=dict)
    sets: dict[str, Set] = field(default_factory=dict)
    elements: dict[str, Elements] = field(default_factory=dict)
    timeouts: dict[str, Timeouts] = field(default_factory=dict)
    ranges: dict[str, Ranges] = field(default_factory=dict)
    flowtables: dict[str, set[str]] = field(default_factory=dict)

    def add(self, other: Objects) -> None:
        """Add the chains, sets, elements and timeouts."""
        self.chains.update(other.chains)
        self.sets.update(other.sets)
        self.timeouts.update(other.timeouts)
        for name, elements in other.elements.items():
            self.elements.setdefault(name, {}).update(elements)


class TableCodec:
    """Encodes the messages for the table with this name.

    `suffix` is appended to the name of each set in the kernel. `NamedTable` sets it after a flush of the
    ruleset, because the host may next load a saved ruleset with an old copy of our table. That whole file
    would fail to load if it gave a key in one of our maps another value.
    """

    def __init__(self, name: str, family: int = nft.NFPROTO_INET) -> None:
        self.name = name
        self._family = family
        self.suffix = ""
        self._table = nft.TABLE_OF(table=name)

    def deletion(self) -> list[bytes]:
        """Encode the removal of the table. It is created first, so that a missing table is no error."""
        return [self.creation(), self._message(nft.DELETE_TABLE, flags=NLM_F_ACK)]

    def replacement(self) -> list[bytes]:
        """Encode an empty table in place of the present one."""
        return [*self.deletion(), self.creation()]

    def creation(self, flags: int | None = None) -> bytes:
        """Encode the creation of the table.

        With the flag TABLE_OWNER (Linux 5.13), the kernel removes the table when the sender's socket is
        closed.
        """
        return self._message(nft.NEW_TABLE, nft.TABLE_OF(flags=flags))

    def changes(self, old: Objects, new: Objects) -> Iterator[bytes]:
        """Encode the messages that turn `old` into `new`: first the deletions, then the additions.

        A set's declaration and a chain's hook are not compared. To change either, give the object a new name.
        """
        added = dict(new.elements)
        for name, old_elements in old.elements.items():
            deleted = old_elements
            if name in new.elements:
                deleted, added[name] = _without_common(old_elements, new.elements[name])
            yield from self.delete_elements(name, deleted)
        yield from self._ranges(nft.DELETE_ELEMENT, having=old, lacking=new)
        yield from self._deletions(old, new)
        yield from self._additions(old, new, added)
        yield from self._ranges(nft.NEW_ELEMENT, having=new, lacking=old)

    def _deletions(self, old: Objects, new: Objects) -> Iterator[bytes]:
        """Delete the rules of changed chains, and then the objects that `new` lacks."""
        for name, chain in old.chains.items():
            if new.chains.get(name) != chain:
                yield self._message(nft.DELETE_RULE, nft.RULE(chain=name), NLM_F_ACK)
        for name in old.sets.keys() - new.sets.keys():
            yield self._message(nft.DELETE_SET, nft.SET(name=name + self.suffix), NLM_F_ACK)
        for name in old.chains.keys() - new.chains.keys():
            yield self._message(nft.DELETE_CHAIN, nft.CHAIN(name=name), NLM_F_ACK)
        for name in old.timeouts.keys() - new.timeouts.keys():
            yield self._message(
                nft.DELETE_OBJECT, nft.OBJECT(name=name, type=rule.OBJECT_TIMEOUTS), NLM_F_ACK
            )

    def _additions(self, old: Objects, new: Objects, added: dict[str, Elements]) -> Iterator[bytes]:
        """Create the objects that `old` lacks, the rules of changed chains, and the `added` elements."""
        after_rules = dict(added)
        for name in new.timeouts.keys() - old.timeouts.keys():
            yield self._message(nft.NEW_OBJECT, _encode_timeouts(name, new.timeouts[name]))
        for name in new.flowtables.keys() - old.flowtables.keys():
            # Hook 0 is NF_NETDEV_INGRESS.
            hook = nft.HOOK(number=0, priority=0, device=list_of(sorted(new.flowtables[name])))
            yield self._message(nft.NEW_FLOWTABLE, nft.FLOWTABLE(name=name, hook=hook))
        for name, definition in new.sets.items():
            if name not in old.sets:
                yield self._message(nft.NEW_SET, nft.SET(name=name + self.suffix) + _encode_set(definition))
                if definition.flags & SET_ANONYMOUS:
                    # An anonymous set cannot change once a rule uses it, so fill it before the rules.
                    del after_rules[name]
                    yield from self.add_elements(name, new.elements[name])
        for name, chain in new.chains.items():
            if name not in old.chains:
                yield self._message(nft.NEW_CHAIN, nft.CHAIN(name=name) + _encode_hook(chain.hook))
        # Add the rules before the elements. For each new rule the kernel validates all elements of its maps,
        # which is cheap while the maps are still empty.
        for name, chain in new.chains.items():
            if old.chains.get(name) == chain:
                continue
            for encoded in chain.rules:
                expressions = Nested(_with_suffix(encoded, self.suffix) if self.suffix else encoded)
                body = nft.RULE(chain=name, expressions=expressions, userdata=_comment(digest(encoded)))
                yield self._message(nft.NEW_RULE, body, CREATE | NLM_F_APPEND)
        for name, elements in after_rules.items():
            yield from self.add_elements(name, elements)

    def _ranges(self, kind: int, having: Objects, lacking: Objects) -> Iterator[bytes]:
        """Encode a message of this `kind` for the ranges that are in `having` and not in `lacking`."""
        for name, ranges in having.ranges.items():
            items = ranges.items() - lacking.ranges.get(name, {}).items()
            yield from self._element_messages(
                kind, name, [_element(first, value, last) for (first, last), value in items]
            )

    def add_elements(self, name: str, elements: Mapping[bytes, Content]) -> Iterator[bytes]:
        return self._elements(nft.NEW_ELEMENT, name, elements)

    def add_expiring(
        self, name: str, elements: Sequence[tuple[bytes, bytes, int]], seconds: int
    ) -> Iterator[bytes]:
        """Encode elements of a map that expire, each given as (key, value, milliseconds left).

        `seconds` must be the timeout of the rule that renews them. If the rule renewed them for longer,
        nft(8) could not load its own listing of the map.
        """
        timeout_ms = seconds * 1000
        items = [
            _element(
                key, value, timeout=timeout_ms.to_bytes(8), expiration=min(ms_left, timeout_ms).to_bytes(8)
            )
            for key, value, ms_left in elements
        ]
        return self._element_messages(nft.NEW_ELEMENT, name, items)

    def add_for(self, name: str, seconds: Mapping[bytes, float]) -> Iterator[bytes]:
        """Encode elements of a set, each of which expires after its seconds."""
        items = [
            _element(key, b"", timeout=math.ceil(1000 * time).to_bytes(8)) for key, time in seconds.items()
        ]
        return self._element_messages(nft.NEW_ELEMENT, name, items)

    def add_counters(self, name: str, counters: Mapping[bytes, Sequence[int]]) -> Iterator[bytes]:
        """Encode elements of a set with their packets and bytes."""
        items = []
        for key, (packets, octets) in counters.items():
            values = nft.EXPRESSIONS["counter"](packets=packets.to_bytes(8), bytes=octets.to_bytes(8))
            items.append(_element(key, b"", expr=nft.EXPRESSION(name="counter", data=values)))
        return self._element_messages(nft.NEW_ELEMENT, name, items)

    def delete_elements(self, name: str, keys: Iterable[bytes]) -> Iterator[bytes]:
        return self._elements(nft.DELETE_ELEMENT, name, dict.fromkeys(keys, MEMBER))

    def flush(self, name: str) -> bytes:
        """Encode the removal of all elements of a set."""
        return self._message(nft.DELETE_ELEMENT, nft.ELEMENTS(set=name + self.suffix), NLM_F_ACK)

    def _elements(self, kind: int, name: str, elements: Mapping[bytes, Content]) -> Iterator[bytes]:
        # Each element is `head + key + tail`, which equals `key.join((head, tail))`. `_around_key` caches the
        # head and the tail, so with `map` a cached element needs no Python call.
        heads_and_tails = map(_around_key, map(len, elements), elements.values())
        return self._element_messages(kind, name, list(map(bytes.join, elements, heads_and_tails)))

    def _element_messages(self, kind: int, name: str, items: Sequence[bytes]) -> Iterator[bytes]:
        for start in range(0, len(items), MAX_ELEMENTS):
            elements = Nested(b"".join(items[start : start + MAX_ELEMENTS]))
            body = nft.ELEMENTS(set=name + self.suffix, elements=elements)
            yield self._message(kind, body, CREATE if kind == nft.NEW_ELEMENT else NLM_F_ACK)

    def query(self, name: str, key: bytes) -> bytes:
        """Encode the request for one element."""
        return next(self._elements(nft.GET_ELEMENT, name, {key: MEMBER}))

    def dump(self, kind: int, set_name: str | None = None) -> bytes:
        """Encode a dump request. For tables and chains, the kernel also returns those of other tables.

        `set_name` is the name in the kernel: here the caller appends the suffix.
        """
        return self._message(kind, nft.ELEMENTS(set=set_name), NLM_F_DUMP)

    def _message(self, kind: int, body: bytes = b"", flags: int = CREATE) -> bytes:
        return nft.message(kind, flags, self._table + body, self._family)


def _without_common(old: Elements, new: Elements) -> tuple[Elements, Elements]:
    """Return the elements to delete and those to add. Both keep their order, which intervals need."""
    if old is new:
        return {}, {}
    differing = {key for key, _ in old.items() ^ new.items()}

    def part_of(elements: Elements) -> Elements:
        keys = [key for key in differing if key in elements]
        # `differing` is unordered. Ordering takes a pass over all elements, so skip it for one key.
        if len(keys) > 1:
            keys = [key for key in elements if key in differing]
        return {key: elements[key] for key in keys}

    return part_of(old), part_of(new)


def digest(expressions: bytes) -> str:
    return f"{zlib.crc32(expressions):08x}"


def _with_suffix(expressions: bytes, suffix: str) -> bytes:
    """Add a suffix to the names of the sets in a rule."""
    return b"".join(_expression_with_suffix(raw, suffix) for _, raw in nft.attributes(expressions))


@lru_cache(maxsize=256)
def _expression_with_suffix(raw: bytes, suffix: str) -> bytes:
    fields = nft.EXPRESSION.read(raw)
    name = text_of(fields["name"])
    if name not in ("lookup", "dynset"):
        return nft.nest(1, raw)  # it names no set; 1 is NFTA_LIST_ELEM
    arguments = nft.EXPRESSIONS[name].read(fields["data"])
    return nft.expression(name, set=text_of(arguments.pop("set")) + suffix, **arguments)


def _comment(comment: str) -> bytes:
    """Encode a comment as user data: type 0, the length, and the text with a final NUL byte."""
    content = encode_text(comment)
    return b"\0%c%s\0" % (len(content) + 1, content)


def _element(key: bytes, value: bytes | str, last: bytes = b"", **more: Value) -> bytes:
    """Encode one element. A `value` that is a str names a chain to jump to. `last` ends a range of keys."""
    data: Nested | None
    if isinstance(value, str):
        data = verdict_data(nft.JUMP, value)
    else:
        data = DATA(value=value) if value else None
    return list_of(
        [ELEMENT(key=DATA(value=key), key_end=DATA(value=last) if last else None, data=data, **more)]
    )


@lru_cache(maxsize=1024)
def _around_key(length: int, content: Content) -> tuple[bytes, bytes]:
    """Return the encoded bytes of an element before and after its key, whose length is a multiple of four.

    | header: list item | header: key | header: value | KEY | attributes: data, flags or comment |
    """
    value, comment = content
    # A value without comment or padding is the very end of the element. So take the cached encoding of a
    # value of zeros, and replace that end. The zeros themselves fail `any(value)`, which ends the recursion.
    if isinstance(value, bytes) and any(value) and not comment and len(value) % 4 == 0:
        head, tail = _around_key(length, (bytes(len(value)), ""))
        return head, tail[: -len(value)] + value
    more: dict[str, Value] = {}
    if content == INTERVAL_END:
        more["flags"] = 1  # NFT_SET_ELEM_INTERVAL_END
    elif comment:
        more["userdata"] = _comment(comment)
    whole = _element(bytes(length), value, b"", **more)
    start = 3 * ATTRIBUTE.size  # the heads of the element, its key, and the value in that
    return whole[:start], whole[start + length :]


def _encode_hook(hook: Hook | None) -> bytes:
    if hook is None:
        return b""
    encoded = nft.HOOK(number=hook.number, priority=hook.priority, device=hook.device or None)
    return nft.CHAIN(hook=encoded, type=hook.type)


def _encode_timeouts(name: str, timeouts: Timeouts) -> bytes:
    seconds = Nested(b"".join(nft.number(state, value) for state, value in timeouts.seconds))
    data = nft.TIMEOUTS(l4proto=bytes([timeouts.protocol]), data=seconds)
    return nft.OBJECT(name=name, type=rule.OBJECT_TIMEOUTS, data=data)


def _encode_set(definition: Set) -> bytes:
    key, value, has_verdicts, flags, size, sweep_interval, capacity, has_counters = definition
    lengths = (nft.SET_FIELD(len=field.length) for field in key)
    description = nft.SET_DESCRIPTION(
        size=capacity or (size if flags & SET_DYNAMIC else None),
        concat=list_of(lengths) if flags & SET_CONCATENATION else None,
    )
    hints = listing_hints(key, value, has_verdicts=has_verdicts, is_anonymous=bool(flags & SET_ANONYMOUS))
    return nft.SET(  # None leaves an attribute out
        flags=flags | (SET_MAP if value or has_verdicts else 0),
        key_type=_type_of(key),
        key_len=length_of(key),
        id=1,  # the kernel demands an id, but our messages refer to sets by name
        data_type=TYPE_VERDICT if has_verdicts else _type_of(value) or None,
        # `length_of` pads each field to four bytes, but a single value keeps its exact length.
        data_len=value[0].length if len(value) == 1 else length_of(value) or None,
        desc=description or None,
        gc_interval=round(sweep_interval * 1000) or None,
        userdata=hints or None,
        expr=nft.EXPRESSION(name="counter") if has_counters else None,
    )


def _type_of(fields: tuple[Field, ...]) -> int:
    """Return nft(8)'s number for the type of a concatenation, which has six bits for each field."""
    return reduce(lambda types, part: (types << 6) | part.type, fields, 0)


# ------------------------------------------------------------------------- replies


# For the fast paths, which compare bytes instead of parsing attributes. ATTRIBUTE is the header of an
# attribute: its length, including these 4 bytes, and its type.
NFTA_SET_ELEM_DATA: Final = 2
NFTA_DATA_VALUE: Final = 1
NFTA_EXPR_DATA: Final = 2
NFTA_COUNTER_BYTES: Final = 1
VALUE_OFFSET: Final = 2 * ATTRIBUTE.size  # in an element's key or data: its header, then that of the value
# A counter that the kernel has written without padding. COUNTER_HEAD is its first 16 bytes:
#   | name (8) | header: data (4) | header: bytes (4) | BYTES (8) | header: packets (4) | PACKETS (8) |
COUNTER_HEAD: Final = (
    b"counter\0" + ATTRIBUTE.pack(28, NFTA_EXPR_DATA) + ATTRIBUTE.pack(12, NFTA_COUNTER_BYTES)
)
COUNTER: Final = struct.Struct(">16xQ4xQ")


def decode_comment(fields: Fields) -> str:
    """Return the text that `_comment` has encoded, or "" if the user data does not begin with a comment."""
    user_data = fields.get("userdata", b"")
    if len(user_data) <= 2 or user_data[0] != 0:
        return ""
    length = user_data[1]
    return text_of(user_data[2 : 2 + length])


def decode_hook(chain: Fields) -> Hook | None:
    """Return the hook of a chain, without its device."""
    if "hook" not in chain:
        return None
    hook = nft.HOOK.read(chain["hook"])
    priority = int.from_bytes(hook["priority"], signed=True)
    return Hook(text_of(chain["type"]), nft.number_in(hook, "number"), priority)


def split_elements(body: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key of each element, which the kernel puts first, and its other attributes. `body` is a reply
    to a dump, and starts after the nfgenmsg. Raises WireError."""
    for _, raw in nft.attributes(nft.ELEMENTS.read(body).get("elements", b"")):
        key_end = ATTRIBUTE.unpack_from(raw)[0]
        yield raw[VALUE_OFFSET:key_end], raw[key_end:]


@lru_cache(maxsize=1024)
def decode_content(raw: bytes) -> Content:
    """Decode the attributes that follow the key of an element, as `split_elements` yields them."""
    size = len(raw)
    if size > VALUE_OFFSET:
        # Fast path: the element has only a plain value, like the many slots in the maps of servers.
        data_header = ATTRIBUTE.pack(size, NFTA_SET_ELEM_DATA)
        value_header = ATTRIBUTE.pack(size - ATTRIBUTE.size, NFTA_DATA_VALUE)
        if raw[:VALUE_OFFSET] == data_header + value_header:
            return raw[VALUE_OFFSET:], ""
    fields = ELEMENT.read(raw)
    data = DATA.read(fields["data"]) if "data" in fields else {}
    if "verdict" in data:
        return text_of(nft.VERDICT.read(data["verdict"]).get("chain", b"")), decode_comment(fields)
    return data.get("value", b""), decode_comment(fields)


def decode_counter(raw: bytes) -> tuple[int, int]:
    """Return the packets and bytes of an element."""
    start = raw.find(COUNTER_HEAD)
    if start >= 0 and len(raw) >= start + COUNTER.size:
        octets, packets = COUNTER.unpack_from(raw, start)
        return packets, octets
    counter = nft.EXPRESSION.read(ELEMENT.read(raw).get("expr", b""))
    values = nft.EXPRESSIONS["counter"].read(counter.get("data", b""))
    return nft.number_in(values, "packets"), nft.number_in(values, "bytes")
