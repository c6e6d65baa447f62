"""Simulates what the rules of nf_tables do with a packet of which only a part is known. Pure.

The doctor describes a `Packet`, and asks `dropping`, `possible_changes` or a `Simulation` about it.

In the kernel, a `Rule` is a list of expressions. Each has a name and `Fields`, its raw netlink attributes.
Values pass from one to the next in registers: `dreg` names the one to write, and `sreg` the one to read. For
example, `ip saddr 10.16.0.0/12 drop` is:

    payload    load 4 bytes at offset 12 of the network header into register 1
    bitwise    register 1 = register 1 & 255.240.0.0 ^ 0
    cmp        go on only if register 1 == 10.16.0.0
    immediate  the verdict is DROP

`_Interpreter` runs the expressions of each rule as the kernel does, with registers whose bytes may be unknown
(None). A rule whose match depends on something unknown, such as the client's address or a rate, is followed
both ways. A packet counts as dropped only if every way drops it, and as admitted only if none does.

Standard: linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import enum
import math
import operator
import sys
import typing
from bisect import bisect, bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs import nft_rules
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.nft_rules import BaseChain, Change, Rule, Set, Table, Verdict, rule_name
from keepalive_py.kernel.codecs.nftables import ACCEPT, BREAK, CONTINUE, DROP, GOTO, JUMP, RETURN, Fields
from keepalive_py.net import Address, Family, Protocol
from keepalive_py.text import encode_text

Bytes = list[int | None]  # None: unknown

# The states of conntrack, as bits.
INVALID: Final = 1
ESTABLISHED: Final = 2
NEW: Final = 8

# The bases of a `payload` expression.
NETWORK_HEADER: Final = 1
TRANSPORT_HEADER: Final = 2

# The keys of a `meta` expression.
META_IIF: Final = 4
META_OIF: Final = 5
META_IIFNAME: Final = 6
META_OIFNAME: Final = 7
META_NFPROTO: Final = 15
META_L4PROTO: Final = 16
META_IIFGROUP: Final = 21
META_OIFGROUP: Final = 22

# The keys of a `ct` expression.
CT_STATE: Final = 0
CT_STATUS: Final = 2
CT_SOURCES: Final = (8, 19, 21)  # NFT_CT_SRC, NFT_CT_SRC_IP, NFT_CT_SRC_IP6

LOOKUP_INVERTED: Final = 1  # a flag of a `lookup` expression
LIMIT_INVERTED: Final = 1  # a flag of a `limit` expression
INTERFACE_NAME_SIZE: Final = 16

# The operations of a `cmp` expression, by their number.
COMPARISONS: Final = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)
AT_MOST: Final = COMPARISONS.index(operator.le)
AT_LEAST: Final = COMPARISONS.index(operator.ge)
# Expressions and iptables targets that do not decide a packet's fate, and are skipped.
HARMLESS: Final = frozenset(("counter", "log", "last", "LOG", "NFLOG", "MARK", "CONNMARK", "TCPMSS"))
# These may take a packet elsewhere, or change what later rules see. "target" is any other iptables target.
DIVERTING: Final = frozenset(
    ("nat", "masq", "redir", "queue", "synproxy", "tproxy", "fwd", "objref", "target")
)
# The matches of iptables that usually choose clients by their address.
ADDRESS_MATCHES: Final = frozenset(("set", "iprange", "recent", "hashlimit", "connlimit", "geoip"))
# Expressions and matches of iptables that choose clients by how many have come.
LIMITS: Final = frozenset(("limit", "connlimit", "quota"))
# Where the network header has the protocol, the source and the destination.
HEADER_OFFSETS: Final = {Family.INET: (9, 12, 16), Family.INET6: (6, 8, 24)}
REGISTER_BYTES: Final = 64
UNKNOWN_VERDICT: Final = Verdict(ACCEPT, "?")  # the packet may pass, and it may not
RTN_LOCAL: Final = 2
TO_LOCAL: Final = 1 << RTN_LOCAL  # the `Packet.target_type` of a packet for this host
TYPE_OF_TARGET: Final = (3, 2)  # NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR
OBJECT_COUNTER: Final = 1  # NFT_OBJECT_COUNTER


class _SourceByte(int):
    """A byte of the source address in a register. It remembers its index in the address (`position`) and the
    bits that masks have left, so that `Simulation.record_comparison` can tell which other addresses a rule
    treats alike.
    """

    position: int
    bits: int

    def __new__(cls, value: int, position: int, bits: int = 0xFF) -> _SourceByte:
        byte = super().__new__(cls, value & bits)
        byte.position = position
        byte.bits = bits
        return byte


class Hook(enum.IntEnum):
    PREROUTING = 0
    INPUT = 1
    FORWARD = 2
    OUTPUT = 3
    POSTROUTING = 4


class Ruleset(typing.Protocol):
    """The rules to simulate, as `KernelRuleset` reads them. `set` returns None if the content is unknown."""

    def base_chains(self) -> Sequence[BaseChain]: ...
    def rules(self, table: Table, chain: str) -> Sequence[Rule]: ...
    def set(self, table: Table, name: str) -> Set | None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Packet:
    """What is known of a packet. None, and 0 for a port, is unknown. An interface is its index and its
    name. `target` is the destination address."""

    family: Family
    protocol: Protocol | None = None
    source: Address | None = None
    source_port: int = 0
    target: Address | None = None
    target_port: int = 0
    tcp_flags: int | None = None
    state: int | None = None  # conntrack's state: INVALID, ESTABLISHED or NEW
    status: int | None = None  # conntrack's status bits of the connection
    target_type: int | None = None  # 1 << the route type (RTN_*) of the destination
    incoming: tuple[int, str] | None = None
    outgoing: tuple[int, str] | None = None

    def header(self, base: int) -> Bytes:
        """Return the bytes of the NETWORK_HEADER or the TRANSPORT_HEADER."""
        header: Bytes = [None] * REGISTER_BYTES

        def put_number(offset: int, size: int, value: int | None) -> None:
            if value:
                header[offset : offset + size] = value.to_bytes(size)

        if base != NETWORK_HEADER:
            put_number(offset=0, size=2, value=self.source_port)
            put_number(offset=2, size=2, value=self.target_port)
            if self.protocol is Protocol.TCP:
                put_number(offset=13, size=1, value=self.tcp_flags)
            return header
        protocol_offset, source_offset, target_offset = HEADER_OFFSETS[self.family]
        put_number(offset=protocol_offset, size=1, value=self.protocol)
        if self.target:
            header[target_offset : target_offset + len(self.target.packed)] = self.target.packed
        if self.source:
            for index, byte in enumerate(self.source.packed):
                header[source_offset + index] = _SourceByte(byte, index)
        return header

    def meta(self, key: int) -> bytes | None:
        """Return what a `meta` expression loads, or None if that is unknown."""
        link = self.incoming if key in (META_IIF, META_IIFNAME) else self.outgoing
        if link:
            index, name = link
            if key in (META_IIF, META_OIF):
                return index.to_bytes(4, sys.byteorder)
            if key in (META_IIFNAME, META_OIFNAME):
                return encode_text(name).ljust(INTERFACE_NAME_SIZE, b"\0")
        if key == META_NFPROTO:
            return bytes([nft.NFPROTO[self.family], 0, 0, 0])
        if key == META_L4PROTO and self.protocol:
            return bytes([self.protocol, 0, 0, 0])
        return None


class Drop(NamedTuple):
    """The base chain that drops a packet, and the name of the rule or policy that does it."""

    base: BaseChain
    rule: str
    packet: Packet


class Decision(NamedTuple):
    """A rule that may give a verdict for a packet.

    It `is_final` if it certainly matches, and the packet never gets to the next rule. It `may_deny` if it may
    lead to a drop, or take the packet past the rest of its chain. It `may_admit` if it may lead to an accept,
    or past the rest of its chain. It `tests_client` if it looks at the client's address,
    `tests_interface` if it looks at the interface towards the client, and `has_limit` if it counts packets.
    """

    handle: int
    verdict: Verdict
    is_final: bool
    may_deny: bool
    may_admit: bool
    tests_client: bool
    tests_interface: bool
    has_limit: bool


def decisions(
    ruleset: Ruleset, table: Table, chains: Sequence[str], packet: Packet
) -> dict[str, list[Decision]]:
    """Return the decisions of these chains, and of all to which they may send a packet, by chain."""
    interpreter = _Interpreter(Simulation(ruleset), table, packet, explores_all=True)
    for chain in chains:
        interpreter.chain(chain)
    return interpreter.decisions


def later_choice(ruleset: Ruleset, table: Table, chain: str, handle: int, packet: Packet) -> str:
    """Return the name of a rule that chooses among the clients after they have passed this one, or ""."""
    rules = list(dropwhile(lambda rule: rule.handle != handle, ruleset.rules(table, chain)))
    interpreter = _Interpreter(Simulation(ruleset), table, packet, explores_all=True)
    interpreter.run_rules(chain, rules[1:])
    for name, of_chain in interpreter.decisions.items():
        for decision in of_chain:
            if decision.tests_client or decision.has_limit:
                return rule_name(table, name, decision.handle)
    return ""


def dropping(ruleset: Ruleset, hook: Hook, packet: Packet, before: int = sys.maxsize) -> Drop | None:
    """Return what certainly drops a packet at a hook, of the chains with a priority below `before`."""
    return Simulation(ruleset).drop(hook, packet, before)


class Simulation:
    """A series of questions about packets from one source address.

    It records for which other packets the answers would be the same, so that a caller need not try every
    client. They are the same for all sources from this address up to, but excluding, `next_source`. They are
    also the same for all incoming interfaces, unless `has_read_interface` is set.
    """

    def __init__(self, ruleset: Ruleset) -> None:
        self.ruleset = ruleset
        self.next_source: float = math.inf
        self.has_read_interface = False

    def drop(self, hook: Hook, packet: Packet, before: int = sys.maxsize) -> Drop | None:
        """Return what certainly drops a packet, of the chains with a priority below `before`."""
        for base in chains_at(self.ruleset, hook, packet):
            # A NAT chain is skipped, because not every packet passes it.
            if base.priority < before and not base.is_nat:
                outcomes = _Interpreter(self, base.table, packet).chain(base.name)
                # A packet that reaches the end of the chain meets its policy, which has the handle 0.
                may_pass = outcomes.may_accept or (base.policy != DROP and outcomes.may_return)
                if not may_pass:
                    return Drop(
                        base,
                        rule_name(base.table, base.name, handle=0) if outcomes.may_return else outcomes.rule,
                        packet,
                    )
        return None

    def possible_drop(self, hook: Hook, packet: Packet) -> str:
        """Return the name of a rule or policy that may drop a packet; "" if it is certainly admitted."""
        for base in chains_at(self.ruleset, hook, packet):
            outcomes = _Interpreter(self, base.table, packet, explores_all=True).chain(base.name)
            if outcomes.rule or (outcomes.may_return and base.policy == DROP):
                return outcomes.rule or rule_name(base.table, base.name, handle=0)
        return ""

    def record_comparison(self, source: Address, register: Bytes, values: Sequence[bytes]) -> None:
        """Lower `next_source` to the next address for which a test may have another result.

        The test compares the bytes in `register` with the sorted `values`. Take a test for 10.1.0.0/16:

        - From source 1.0.0.0, the result is the same until 10.1.0.0.
        - From source 10.1.0.0, it is the same until 10.2.0.0.
        - From source 10.2.0.0, it never changes again, so `next_source` is left alone.
        """
        source_bytes = [
            (offset, byte) for offset, byte in enumerate(register) if isinstance(byte, _SourceByte)
        ]
        if not source_bytes:
            return
        start, _ = source_bytes[0]  # above 0 in a concatenation, such as `tcp dport . ip saddr`
        size = len(source.packed)
        current = int(source)
        # In the example, the tested bits are 0xFFFF0000, and a block has 0x10000 addresses.
        tested_bits = sum(byte.bits << 8 * (size - 1 - byte.position) for _, byte in source_bytes)
        # The value of the lowest tested bit. Aligned blocks of this many addresses look the same to the test,
        # so the result cannot change before the next block.
        block_size = tested_bits & -tested_bits
        boundary: float = current - current % block_size + block_size
        address_count = 1 << (8 * size)
        is_prefix_mask = tested_bits == address_count - block_size
        is_in_order = all(byte.position == offset - start for offset, byte in source_bytes)
        if is_prefix_mask and is_in_order:
            # The test is of a prefix, so its result stays the same up to the next of the values.
            # In a concatenation, `key[:start]` are the fields before the address, which must be equal too.
            key = bytes(byte or 0 for byte in register[: start + len(source_bytes)])
            index = bisect_left(values, key)
            if index == len(values) or not values[index].startswith(key[:start]):
                return
            next_value = values[index][start : len(key)].ljust(size, b"\0")
            boundary = max(boundary, int.from_bytes(next_value))
        self.next_source = min(self.next_source, boundary)


def possible_changes(ruleset: Ruleset, hook: Hook, packet: Packet) -> Iterator[tuple[Change, str]]:
    """Yield the rules at a hook that may change a packet, each with its name."""
    for base in chains_at(ruleset, hook, packet):
        interpreter = _Interpreter(Simulation(ruleset), base.table, packet)
        interpreter.chain(base.name)  # fills `matching`
        for chain, rule in interpreter.matching:
            if change := nft_rules.change_of(rule):
                yield change, rule_name(base.table, chain, rule.handle)


def translating_rule(ruleset: Ruleset, packet: Packet) -> str:
    """Return the name of a rule that may translate the destination of a packet that arrives, or ""."""
    changes = possible_changes(ruleset, Hook.PREROUTING, packet)
    return next((name for change, name in changes if change is Change.DNAT), "")


def chains_at(ruleset: Ruleset, hook: Hook, packet: Packet) -> Iterator[BaseChain]:
    families = (nft.NFPROTO_INET, nft.NFPROTO[packet.family])
    return (base for base in ruleset.base_chains() if base.hook == hook and base.table.family in families)


class _Match(enum.Enum):
    """Whether a packet satisfies an expression. One that tests nothing, such as a load, is satisfied."""

    YES = enum.auto()
    NO = enum.auto()
    MAYBE = enum.auto()


class _Outcomes(NamedTuple):
    """The possible outcomes of a chain for a packet. If both flags are false, it is certainly dropped.

    `may_return` means that it may reach a `return` or the end of the chain. `rule` names the last rule that
    may drop it, or is "".
    """

    may_accept: bool = False
    may_return: bool = False
    rule: str = ""


class _Interpreter:
    """Simulates the passage of one packet through the chains of one table.

    By default it stops as soon as the packet may be accepted, which rules out a certain drop. With
    `explores_all` it goes on, to find the rules that may drop the packet.
    """

    def __init__(
        self, simulation: Simulation, table: Table, packet: Packet, *, explores_all: bool = False
    ) -> None:
        self._simulation = simulation
        self._ruleset = simulation.ruleset
        self._table = table
        self._packet = packet
        self._explores_all = explores_all
        self._headers = {base: packet.header(base) for base in (NETWORK_HEADER, TRANSPORT_HEADER)}
        self._chain_outcomes: dict[str, _Outcomes] = {}
        self._registers: Bytes = []
        self.matching: list[tuple[str, Rule]] = []  # the rules that may match, each with its chain
        self.decisions: dict[str, list[Decision]] = {}  # by chain; filled only with `explores_all`

    def chain(self, name: str) -> _Outcomes:
        if name not in self._chain_outcomes:
            # A placeholder that ends the recursion if chains jump in a circle. They can seem to, if the rules
            # have changed while they were read.
            self._chain_outcomes[name] = _Outcomes(may_accept=True)
            self._chain_outcomes[name] = self.run_rules(name, self._ruleset.rules(self._table, name))
        return self._chain_outcomes[name]

    def run_rules(self, name: str, rules: Iterable[Rule]) -> _Outcomes:
        """Return the outcomes of these rules of the chain `name`."""
        may_accept = False
        may_return = False
        dropping_rule = ""
        self.decisions[name] = []
        for rule in rules:
            verdict, is_certain = self._run_rule(rule)
            if verdict.code != BREAK:
                self.matching.append((name, rule))
            if verdict.code in (CONTINUE, BREAK):
                continue
            outcomes = self._follow_verdict(verdict, name, rule)
            if outcomes.may_accept and not self._explores_all:
                return outcomes
            may_come_back = verdict.code == JUMP and outcomes.may_return
            if self._explores_all:
                self.decisions[name].append(self._decision(rule, verdict, outcomes))
            may_accept |= outcomes.may_accept
            dropping_rule = outcomes.rule or dropping_rule
            if may_come_back:
                continue  # the packet may come back from the other chain, to the next rule
            may_return |= outcomes.may_return
            if is_certain:  # the packet cannot reach the later rules
                return _Outcomes(may_accept, may_return, dropping_rule)
        return _Outcomes(may_accept, may_return=True, rule=dropping_rule)

    def _decision(self, rule: Rule, verdict: Verdict, outcomes: _Outcomes) -> Decision:
        if verdict.code == DROP:  # `limit rate 5/second reject` limits the errors, and not the clients
            rule = Rule(rule.handle, [each for each in rule.expressions if not _is_within_rate(*each)])
        _, is_certain = self._run_rule(rule)
        may_come_back = verdict.code == JUMP and outcomes.may_return
        may_skip_rest = outcomes.may_return and not may_come_back
        return Decision(
            rule.handle,
            verdict,
            is_final=is_certain and not may_come_back,
            may_deny=bool(outcomes.rule) or may_skip_rest,
            may_admit=outcomes.may_accept or may_skip_rest,
            tests_client=any(_reads_client(*each, self._packet) for each in rule.expressions),
            tests_interface=any(_reads_interface(*each, self._packet) for each in rule.expressions),
            has_limit=any(_test_name(*each) in LIMITS for each in rule.expressions),
        )

    def _follow_verdict(self, verdict: Verdict, chain: str, rule: Rule) -> _Outcomes:
        """Return what can become of the packet if this rule of `chain` gives its verdict."""
        if verdict.code in (JUMP, GOTO):
            return self.chain(verdict.chain)
        if verdict is UNKNOWN_VERDICT:
            return _Outcomes(may_accept=True, rule=rule_name(self._table, chain, rule.handle))
        if verdict.code == DROP:
            return _Outcomes(rule=rule_name(self._table, chain, rule.handle))
        if verdict.code == RETURN:
            return _Outcomes(may_return=True)
        return _Outcomes(may_accept=True)

    def _run_rule(self, rule: Rule) -> tuple[Verdict, bool]:
        """Return the verdict that a rule can give, and whether it certainly does.

        BREAK means that the rule does not match, and CONTINUE that it has no verdict.
        """
        self._registers = [None] * REGISTER_BYTES
        is_certain = True
        for name, fields in rule.expressions:
            result = self._execute(name, fields)
            if isinstance(result, Verdict):
                return result, is_certain
            if result is _Match.NO:
                return Verdict(BREAK), True
            is_certain &= result is _Match.YES
        return Verdict(CONTINUE), is_certain

    def _execute(self, name: str, fields: Fields) -> Verdict | _Match:
        """Execute one expression of a rule. Return its verdict, or else whether the rule goes on."""
        action = nft_rules.name_of(name, fields)  # `name`, or that of the iptables target which it wraps
        if action in ("reject", "REJECT"):
            return Verdict(DROP)
        if action in HARMLESS or (name == "objref" and nft.number_in(fields, "type") == OBJECT_COUNTER):
            return _Match.YES
        # A `payload` with a source register writes to the packet.
        if name in DIVERTING or (name == "payload" and "sreg" in fields):
            return UNKNOWN_VERDICT
        if name in ("payload", "meta", "ct", "fib", "bitwise"):
            self._load(name, fields)
            return _Match.YES
        if name == "immediate" and (verdict := nft_rules.decode_verdict(fields["data"])):
            return verdict
        if name == "cmp":
            return self._compare(fields, nft.number_in(fields, "op"), "data")
        if name == "range":
            return self._compare_range(fields)
        if name == "lookup":
            return self._look_up(fields)
        if name == "match":
            return self._iptables_match(fields)
        # An unknown expression may have written to any register.
        self._registers = [None] * REGISTER_BYTES
        return _Match.MAYBE

    def _iptables_match(self, fields: Fields) -> _Match:
        """Execute a match of iptables-nft. The `subject` of each test names a field of `Packet`."""
        tests = nft_rules.decode_match(fields)
        if tests is None:
            return _Match.MAYBE
        # A field that is 0, or that `Packet` does not have, is unknown.
        results = [test.passes(getattr(self._packet, test.subject, 0) or None) for test in tests]
        if False in results:
            return _Match.NO
        return _Match.MAYBE if None in results else _Match.YES

    def _load(self, name: str, fields: Fields) -> None:
        """Execute an expression that writes to a register. What is not known of the packet is written as
        None.
        """
        register = fields.get("dreg")
        if register is None:  # a statement that sets a mark or the like
            return
        value = self._value_to_load(name, fields)
        start = _offset(register)
        # The length of an unknown value is unknown too, so it invalidates all following bytes.
        value = [None] * (REGISTER_BYTES - start) if value is None else value
        self._registers[start : start + len(value)] = value

    def _value_to_load(self, name: str, fields: Fields) -> Sequence[int | None] | None:
        """Return the bytes that an expression writes to its register, or None if nothing is known of them."""
        if name == "payload":
            offset = nft.number_in(fields, "offset")
            length = nft.number_in(fields, "len")
            known = self._headers.get(nft.number_in(fields, "base"), [])[offset : offset + length]
            unknown = [None] * (length - len(known))
            padding = bytes(-length % 4)
            return [*known, *unknown, *padding]
        if name == "meta":
            key = nft.number_in(fields, "key")
            value = self._packet.meta(key)
            self._simulation.has_read_interface |= key in (META_IIF, META_IIFNAME)
            return value
        if name == "ct":
            bits_by_key = {CT_STATE: self._packet.state, CT_STATUS: self._packet.status}
            bits = bits_by_key.get(nft.number_in(fields, "key"))
            return None if bits is None else bits.to_bytes(4, sys.byteorder)
        if name == "fib":  # only `fib daddr type` of a packet for this host is known
            is_type = (nft.number_in(fields, "result"), nft.number_in(fields, "flags")) == TYPE_OF_TARGET
            is_local = is_type and self._packet.target_type == TO_LOCAL
            return RTN_LOCAL.to_bytes(4, sys.byteorder) if is_local else None
        # What remains is `bitwise`.
        if nft.number_in(fields, "op"):  # a shift, or an operation with a second register
            return None
        masks = nft.value_in(fields, "mask")
        flips = nft.value_in(fields, "xor")
        return list(map(_masked, self._read(fields, len(masks)), masks, flips))

    def _read(self, fields: Fields, length: int) -> Bytes:
        return self._registers[_offset(fields["sreg"]) :][:length]

    def _compare(self, fields: Fields, operation: int, operand_field: str) -> _Match:
        value = nft.value_in(fields, operand_field)
        register = self._read(fields, len(value))
        self._record_comparison(register, [value])
        known = bytes(byte for byte in register if byte is not None)
        if len(known) != len(value):
            return _Match.MAYBE
        return _Match.YES if COMPARISONS[operation](known, value) else _Match.NO

    def _compare_range(self, fields: Fields) -> _Match:
        low = self._compare(fields, AT_LEAST, "first")
        high = self._compare(fields, AT_MOST, "last")
        if _Match.MAYBE in (low, high):
            return _Match.MAYBE
        is_within = low is _Match.YES and high is _Match.YES
        is_inverted = bool(nft.number_in(fields, "op"))
        return _Match.YES if is_within != is_inverted else _Match.NO

    def _record_comparison(self, register: Bytes, values: Sequence[bytes]) -> None:
        if self._packet.source is not None and None not in register:
            self._simulation.record_comparison(self._packet.source, register, values)

    def _look_up(self, fields: Fields) -> Verdict | _Match:
        """Execute a lookup in a set or map. The result is as that of `_execute`."""
        is_verdict_map = fields.get("dreg") == bytes(4)  # register 0 holds the verdict
        is_map = "dreg" in fields
        # A set of blocked clients can be large, and is not read for an unknown address.
        is_unknown = None in self._read(fields, 1) or (is_map and not is_verdict_map)
        nft_set = None if is_unknown else self._ruleset.set(self._table, nft.text_of(fields["set"]))
        register = self._read(fields, nft_set.key_length if nft_set else 0)
        key = bytes(byte for byte in register if byte is not None)
        if nft_set is None or len(key) < nft_set.key_length:
            self._registers = [None] * REGISTER_BYTES
            return UNKNOWN_VERDICT if is_verdict_map else _Match.MAYBE
        self._record_comparison(self._read(fields, nft_set.key_length), nft_set.keys)
        # A set of intervals has sorted `bounds`: (key, True) for a start, and (key, False) for an end. The
        # key is a member if the nearest bound at or below it is a start.
        if nft_set.bounds:
            index = bisect(nft_set.bounds, (key, True))
            key, is_member = nft_set.bounds[index - 1] if index else (b"", False)
        else:
            is_member = key in nft_set.elements
        if is_verdict_map and is_member:
            return nft_set.elements[key] or _Match.MAYBE
        is_inverted = bool(nft.number_in(fields, "flags") & LOOKUP_INVERTED)
        return _Match.YES if is_member != is_inverted else _Match.NO


def _reads_client(name: str, fields: Fields, packet: Packet) -> bool:
    """Return whether an expression reads the client's address. A packet with a known source is an answer."""
    if name == "payload":
        _, source_offset, target_offset = HEADER_OFFSETS[packet.family]
        offset = target_offset if packet.source else source_offset
        return (nft.number_in(fields, "base"), nft.number_in(fields, "offset")) == (NETWORK_HEADER, offset)
    if name == "ct":
        return nft.number_in(fields, "key") in CT_SOURCES
    if name == "match":
        return nft.text_of(fields["name"]) in ADDRESS_MATCHES or nft_rules.tests_original_source(fields)
    return False


def _test_name(name: str, fields: Fields) -> str:
    """Return the name of an expression, or that of the iptables match which it wraps."""
    return nft.text_of(fields["name"]) if name == "match" else name


def _is_within_rate(name: str, fields: Fields) -> bool:
    """Return whether an expression matches the packets up to a rate, and not those over it."""
    return _test_name(name, fields) == "limit" and not nft.number_in(fields, "flags") & LIMIT_INVERTED


def _reads_interface(name: str, fields: Fields, packet: Packet) -> bool:
    """Return whether an expression reads the interface on which a request comes, or an answer leaves."""
    keys = (
        (META_OIF, META_OIFNAME, META_OIFGROUP) if packet.source else (META_IIF, META_IIFNAME, META_IIFGROUP)
    )
    return name == "meta" and nft.number_in(fields, "key") in keys


def _masked(byte: int | None, mask: int, flip: int) -> int | None:
    """Return `byte & mask ^ flip`, for a byte that may be unknown or of the source address."""
    if not mask:
        return flip
    if byte is None:
        return None
    if isinstance(byte, _SourceByte) and byte.bits & mask:
        # `record_comparison` cannot follow flipped bits, so such a byte becomes unknown.
        return None if flip else _SourceByte(byte, byte.position, byte.bits & mask)
    return byte & mask ^ flip


def _offset(register: bytes) -> int:
    """Return a register's offset in `_registers`.

    Registers 1 to 4 have 16 bytes each. The registers from 8 on are the same memory in pieces of 4 bytes.
    """
    number = int.from_bytes(register)
    return (number - 1) * 16 if number < 8 else (number - 8) * 4
