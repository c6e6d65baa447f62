"""What the rules of nf_tables do with a packet of which only a part is known. Pure.

A rule whose match depends on something unknown, such as the client's address or a rate, is followed both
ways. A packet counts as dropped only if every way drops it, and as admitted only if none does.

Standard: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import enum
import math
import operator
import sys
import typing
from bisect import bisect, bisect_left
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from keepalive_py.dataclasses import dataclass
from keepalive_py.kernel.codecs import nft_rules
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.nft_rules import BaseChain, Change, Rule, Set, Table, Verdict, rule_name
from keepalive_py.kernel.codecs.nftables import ACCEPT, BREAK, CONTINUE, DROP, GOTO, JUMP, RETURN, Fields
from keepalive_py.net import Address, Family, Protocol
from keepalive_py.text import encode_text

Bytes = list[int | None]  # None: unknown

INVALID, ESTABLISHED, NEW = 1, 2, 8  # states of conntrack, as bits
COMPARISONS: Final = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)
AT_MOST, AT_LEAST = 3, 5  # among them
HARMLESS: Final = frozenset(("counter", "log", "last", "LOG", "NFLOG", "MARK", "CONNMARK", "TCPMSS"))
# These may take a packet elsewhere, or change what later rules see.
DIVERTING: Final = frozenset(
    ("nat", "masq", "redir", "queue", "synproxy", "tproxy", "fwd", "objref", "target")
)
REGISTER_BYTES: Final = 64
UNKNOWN: Final = Verdict(ACCEPT, "?")  # the packet may pass, and it may not
RTN_LOCAL: Final = 2
TO_LOCAL: Final = 1 << RTN_LOCAL  # a `target_type`
TYPE_OF_TARGET: Final = (3, 2)  # NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR
OBJECT_COUNTER: Final = 1  # NFT_OBJECT_COUNTER


class _SourceByte(int):
    """A byte of the source address in a register: its place there, and the bits that masks have left."""

    place: int
    bits: int

    def __new__(cls, value: int, place: int, bits: int = 0xFF) -> _SourceByte:
        byte = super().__new__(cls, value & bits)
        byte.place, byte.bits = place, bits
        return byte


class Hook(enum.IntEnum):
    PREROUTING = 0
    INPUT = 1
    FORWARD = 2
    OUTPUT = 3
    POSTROUTING = 4


class Ruleset(typing.Protocol):
    """See `KernelRuleset`. The content of a set can be unknown."""

    def base_chains(self) -> Sequence[BaseChain]: ...
    def rules(self, table: Table, chain: str) -> Sequence[Rule]: ...
    def set(self, table: Table, name: str) -> Set | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet:
    """None, and 0 for a port, is unknown. Interfaces are index and name."""

    family: Family
    protocol: Protocol | None = None
    source: Address | None = None
    source_port: int = 0
    target: Address | None = None
    target_port: int = 0
    tcp_flags: int | None = None
    state: int | None = None
    status: int | None = None  # of its connection
    target_type: int | None = None  # the bit of the type of its route
    incoming: tuple[int, str] | None = None
    outgoing: tuple[int, str] | None = None

    def header(self, base: int) -> Bytes:
        """Return the network header (1) or the transport header (2)."""
        protocol, source, target = (9, 12, 16) if self.family is Family.INET else (6, 8, 24)
        flags = self.tcp_flags if self.protocol is Protocol.TCP else None
        transport = (0, self.source_port, 2), (2, self.target_port, 2), (13, flags, 1)
        numbers = ((protocol, self.protocol, 1),) if base == 1 else transport
        known = [(at, value.to_bytes(size)) for at, value, size in numbers if value]
        if base == 1:
            known += [(at, end.packed) for at, end in ((source, self.source), (target, self.target)) if end]
        header: Bytes = [None] * REGISTER_BYTES
        for offset, value in known:
            header[offset : offset + len(value)] = value
        for place, byte in enumerate(self.source.packed) if base == 1 and self.source else ():
            header[source + place] = _SourceByte(byte, place)
        return header

    def meta(self, key: int) -> bytes | None:
        link = self.incoming if key in (4, 6) else self.outgoing
        if key in (4, 5) and link:
            return link[0].to_bytes(4, sys.byteorder)
        if key in (6, 7) and link:
            return encode_text(link[1]).ljust(16, b"\0")
        if key == 15:
            return bytes([nft.NFPROTO[self.family], 0, 0, 0])
        return bytes([self.protocol, 0, 0, 0]) if key == 16 and self.protocol else None


class Drop(NamedTuple):
    """The base chain that drops a packet, and the name of the rule or policy that does it."""

    base: BaseChain
    rule: str


def dropping(ruleset: Ruleset, hook: Hook, packet: Packet, before: int = sys.maxsize) -> Drop | None:
    """Return what certainly drops a packet at a hook, of the chains with a priority below `before`."""
    return Inquiry(ruleset).drop(hook, packet, before)


class Inquiry:
    """Questions about packets from one source. The answers also hold for all higher addresses below
    `next_source`, and without `has_read_interface` for all incoming interfaces."""

    def __init__(self, ruleset: Ruleset) -> None:
        self.ruleset = ruleset
        self.next_source: float = math.inf
        self.has_read_interface = False

    def drop(self, hook: Hook, packet: Packet, before: int = sys.maxsize) -> Drop | None:
        """See `dropping`."""
        for base in chains_at(self.ruleset, hook, packet):
            if base.priority < before and not base.is_nat:
                ways = _Walk(self, base.table, packet).chain(base.name)
                if not ways.may_accept and (base.policy == DROP or not ways.may_return):
                    return Drop(base, rule_name(base.table, base.name, 0) if ways.may_return else ways.rule)
        return None

    def possible_drop(self, hook: Hook, packet: Packet) -> str:
        """Return the name of a rule or policy that may drop a packet; "" if it is certainly admitted."""
        for base in chains_at(self.ruleset, hook, packet):
            ways = _Walk(self, base.table, packet, is_thorough=True).chain(base.name)
            if ways.rule or (ways.may_return and base.policy == DROP):
                return ways.rule or rule_name(base.table, base.name, 0)
        return ""

    def note_test(self, source: Address, held: Bytes, values: Sequence[bytes]) -> None:
        """Lower `next_source` for a comparison of what a register holds with these sorted values."""
        own = [(at, byte) for at, byte in enumerate(held) if isinstance(byte, _SourceByte)]
        if not own:
            return
        start, size, present = own[0][0], len(source.packed), int(source)
        bits = sum(byte.bits << 8 * (size - 1 - byte.place) for _, byte in own)
        step = bits & -bits  # so many addresses in a row look the same to the test
        following: float = present - present % step + step
        if bits + step == 1 << 8 * size and all(byte.place == at - start for at, byte in own):  # a prefix
            key = bytes(byte or 0 for byte in held[: start + len(own)])
            index = bisect_left(values, key)
            if index == len(values) or not values[index].startswith(key[:start]):
                return
            following = max(following, int.from_bytes(values[index][start : len(key)].ljust(size, b"\0")))
        self.next_source = min(self.next_source, following)


def possible_changes(ruleset: Ruleset, hook: Hook, packet: Packet) -> Iterator[tuple[Change, str]]:
    """Yield the rules at a hook that may change a packet, each with its name."""
    for base in chains_at(ruleset, hook, packet):
        walk = _Walk(Inquiry(ruleset), base.table, packet)
        walk.chain(base.name)
        for chain, rule in walk.matching:
            if change := nft_rules.change_of(rule):
                yield change, rule_name(base.table, chain, rule.handle)


def chains_at(ruleset: Ruleset, hook: Hook, packet: Packet) -> Iterator[BaseChain]:
    families = (1, nft.NFPROTO[packet.family])
    return (base for base in ruleset.base_chains() if base.hook == hook and base.table.family in families)


class _Ways(NamedTuple):
    """How a packet can leave a chain, other than by a drop. `rule` is the last that can drop it."""

    may_accept: bool = False
    may_return: bool = False
    rule: str = ""


class _Walk:
    """Unless it `is_thorough`, it ends at the first way that may accept the packet."""

    def __init__(self, inquiry: Inquiry, table: Table, packet: Packet, *, is_thorough: bool = False) -> None:
        self._inquiry, self._ruleset, self._table, self._packet = inquiry, inquiry.ruleset, table, packet
        self._is_thorough = is_thorough
        self._headers = {base: packet.header(base) for base in (1, 2)}
        self._known: dict[str, _Ways] = {}
        self._registers: Bytes = []
        self.matching: list[tuple[str, Rule]] = []  # those that may, with their chain

    def chain(self, name: str) -> _Ways:
        if name not in self._known:
            self._known[name] = _Ways(may_accept=True)  # ends a loop, which a change while reading can make
            self._known[name] = self._follow(name)
        return self._known[name]

    def _follow(self, name: str) -> _Ways:
        may_accept, may_return, dropper = False, False, ""
        for rule in self._ruleset.rules(self._table, name):
            verdict, is_certain = self._run(rule)
            self.matching += [(name, rule)] if verdict.code != BREAK else []
            if verdict.code in (CONTINUE, BREAK):
                continue
            if verdict.code in (JUMP, GOTO):
                ways = self.chain(verdict.chain)
            elif verdict.code == DROP or verdict is UNKNOWN:
                ways = _Ways(may_accept=verdict is UNKNOWN, rule=rule_name(self._table, name, rule.handle))
            else:
                ways = _Ways(may_accept=verdict.code != RETURN, may_return=verdict.code == RETURN)
            if ways.may_accept and not self._is_thorough:
                return ways
            may_accept |= ways.may_accept
            dropper = ways.rule or dropper
            if verdict.code == JUMP and ways.may_return:
                continue
            may_return |= ways.may_return
            if is_certain:
                return _Ways(may_accept, may_return, dropper)
        return _Ways(may_accept, may_return=True, rule=dropper)

    def _run(self, rule: Rule) -> tuple[Verdict, bool]:
        """Return the verdict that a rule can give, and whether it certainly does."""
        self._registers, is_certain = [None] * REGISTER_BYTES, True
        for name, fields in rule.expressions:
            result = self._execute(name, fields)
            if isinstance(result, Verdict):
                return result, is_certain
            if result is False:
                return Verdict(BREAK), True
            is_certain &= result is not None
        return Verdict(CONTINUE), is_certain

    def _execute(self, name: str, fields: Fields) -> Verdict | bool | None:
        """Return a verdict, or whether the rule goes on; None if that is unknown."""
        target = nft_rules.name_of(name, fields)
        if target in ("reject", "REJECT"):
            return Verdict(DROP)
        if target in HARMLESS or (name == "objref" and nft.number_in(fields, "type") == OBJECT_COUNTER):
            return True
        if name in DIVERTING or (name == "payload" and "sreg" in fields):
            return UNKNOWN
        if name in ("payload", "meta", "ct", "fib", "bitwise"):
            self._load(name, fields)
            return True
        if name == "immediate" and (verdict := nft_rules.decode_verdict(fields["data"])):
            return verdict
        if name == "cmp":
            return self._compare(fields, nft.number_in(fields, "op"), "data")
        if name == "range":
            low, high = self._compare(fields, AT_LEAST, "first"), self._compare(fields, AT_MOST, "last")
            return None if None in (low, high) else (low and high) != bool(nft.number_in(fields, "op"))
        if name == "lookup":
            return self._look_up(fields)
        if name == "match":
            tests = nft_rules.decode_match(fields)
            results = [each.passes(getattr(self._packet, each.subject, 0) or None) for each in tests or ()]
            return False if False in results else None if tests is None or None in results else True
        self._registers = [None] * REGISTER_BYTES
        return None

    def _load(self, name: str, fields: Fields) -> None:
        value: Sequence[int | None] | None
        register = fields.get("dreg")
        if register is None:  # a statement that sets a mark or the like
            return
        if name == "payload":
            offset, length = nft.number_in(fields, "offset"), nft.number_in(fields, "len")
            known = self._headers.get(nft.number_in(fields, "base"), [])[offset : offset + length]
            value = [*known, *[None] * (length - len(known)), *bytes(-length % 4)]
        elif name == "meta":
            value = self._packet.meta(key := nft.number_in(fields, "key"))
            self._inquiry.has_read_interface |= key in (4, 6)
        elif name == "ct":
            bits = {0: self._packet.state, 2: self._packet.status}.get(nft.number_in(fields, "key"))
            value = None if bits is None else bits.to_bytes(4, sys.byteorder)
        elif name == "fib":
            is_type = (nft.number_in(fields, "result"), nft.number_in(fields, "flags")) == TYPE_OF_TARGET
            is_local = is_type and self._packet.target_type == TO_LOCAL
            value = RTN_LOCAL.to_bytes(4, sys.byteorder) if is_local else None
        elif nft.number_in(fields, "op"):  # a shift, or an operation with a second register
            value = None
        else:
            masks, flips = nft.value_in(fields, "mask"), nft.value_in(fields, "xor")
            value = list(map(_masked, self._read(fields, len(masks)), masks, flips))
        start = _offset(register)
        value = [None] * (REGISTER_BYTES - start) if value is None else value
        self._registers[start : start + len(value)] = value

    def _read(self, fields: Fields, length: int) -> Bytes:
        return self._registers[_offset(fields["sreg"]) :][:length]

    def _compare(self, fields: Fields, operation: int, operand: str) -> bool | None:
        held = self._read(fields, len(value := nft.value_in(fields, operand)))
        self._note_test(held, [value])
        known = bytes(byte for byte in held if byte is not None)
        return bool(COMPARISONS[operation](known, value)) if len(known) == len(value) else None

    def _note_test(self, held: Bytes, values: Sequence[bytes]) -> None:
        if self._packet.source is not None and None not in held:
            self._inquiry.note_test(self._packet.source, held, values)

    def _look_up(self, fields: Fields) -> Verdict | bool | None:
        is_verdict_map, is_map = fields.get("dreg") == bytes(4), "dreg" in fields
        # A set of blocked clients can be large, and is not read for an unknown address.
        is_unknown = None in self._read(fields, 1) or (is_map and not is_verdict_map)
        found = None if is_unknown else self._ruleset.set(self._table, nft.text_of(fields["set"]))
        key = bytes(byte for byte in self._read(fields, found.key_length if found else 0) if byte is not None)
        if found is None or len(key) < found.key_length:
            self._registers = [None] * REGISTER_BYTES
            return UNKNOWN if is_verdict_map else None
        self._note_test(self._read(fields, found.key_length), found.keys)
        if found.bounds:
            index = bisect(found.bounds, (key, True))
            key, is_member = found.bounds[index - 1] if index else (b"", False)
        else:
            is_member = key in found.elements
        if is_verdict_map and is_member:
            return found.elements[key]
        return is_member != bool(nft.number_in(fields, "flags") & 1)


def _masked(byte: int | None, mask: int, flip: int) -> int | None:
    if not mask or byte is None:
        return None if mask else flip
    if isinstance(byte, _SourceByte) and byte.bits & mask:
        return None if flip else _SourceByte(byte, byte.place, byte.bits & mask)
    return byte & mask ^ flip


def _offset(register: bytes) -> int:
    """Registers 1 to 4 have 16 bytes; those from 8 are the same memory in pieces of 4."""
    number = int.from_bytes(register)
    return (number - 1) * 16 if number < 8 else (number - 8) * 4
