"""The chains, rules and sets that other programs have in nf_tables, as values. Pure.

`nft_ruleset` reads them from the kernel, and `diagnosis` finds out from them what the host's firewall does to
a client's packet. A `Rule` is a list of expressions. Each has a name and `Fields`, its raw netlink attributes
by name. For example, `meta mark set 1` is an "immediate" that loads 1 into a register, and a "meta" that
stores that register.

iptables-nft wraps its extensions in the expressions "match" and "target". Their field `info` is a C struct,
which the second half of this file decodes. In the subject of a `Test`, such as "target_port", "target" means
the packet's destination instead.

Standard: linux/netfilter/nf_tables.h; xt_CT.h, xt_tcpudp.h, xt_multiport.h and xt_conntrack.h for
iptables-nft.
"""

from __future__ import annotations

import enum
import struct
import sys
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs import nft_expressions as ours
from keepalive_py.kernel.codecs.nft_expressions import Field
from keepalive_py.kernel.codecs.nftables import DATA, VERDICT, Fields, number_in, text_of, value_in

FAMILY_NAMES: Final = {1: "inet", 2: "ip", 3: "arp", 5: "netdev", 7: "bridge", 10: "ip6"}
XT_NAT_STATES: Final = 0xC0
XT_CT_NOTRACK: Final = 1
XT_CT_HELPER_OFFSET: Final = 12  # of the name in struct xt_ct_target_info
OBJECT_HELPER: Final = 3  # NFT_OBJECT_CT_HELPER
XT_MULTIPORT_SOURCE: Final = 0
XT_MULTIPORT_EITHER: Final = 2
XT_ADDRTYPE_INVERT_DEST: Final = 2
XT_CONNTRACK_STATE: Final = 1
XT_CONNTRACK_ORIGINAL_SOURCE: Final = 4
XT_CONNTRACK_FLAGS_OFFSET: Final = 146
XT_INVERT_SOURCE_PORT: Final = 1
XT_INVERT_TARGET_PORT: Final = 2
XT_INVERT_TCP_FLAGS: Final = 4
ANY_VALUE: Final = (0, 0xFFFF)  # a range of a `Test`


class Change(enum.Enum):
    """What a rule does to a packet that it does not drop. The value completes a sentence about the rule."""

    NOTRACK = "takes it from conntrack or its zone"
    DNAT = "translates its destination"
    SNAT = "translates its source"
    REWRITE = "rewrites it"
    MARK = "marks it"
    HELPER = "sets its helper of conntrack"


CHANGES: Final = {  # by the name of an expression, or of a target of iptables
    **dict.fromkeys(("notrack", "NOTRACK"), Change.NOTRACK),
    **dict.fromkeys(("redir", "tproxy", "DNAT", "REDIRECT", "TPROXY", "NETMAP"), Change.DNAT),
    **dict.fromkeys(("masq", "SNAT", "MASQUERADE"), Change.SNAT),
    **dict.fromkeys(("TTL", "HL"), Change.REWRITE),
    **dict.fromkeys(("MARK", "CONNMARK"), Change.MARK),
}


class Table(NamedTuple):
    family: int
    name: str


class BaseChain(NamedTuple):
    table: Table
    name: str
    hook: int
    priority: int
    policy: int
    is_nat: bool = False
    is_owned: bool = False  # only the process that has made its table can change it


class Rule(NamedTuple):
    handle: int
    expressions: Sequence[tuple[str, Fields]]


class Verdict(NamedTuple):
    code: int
    chain: str = ""


class Set(NamedTuple):
    """The content of a set or map.

    - `elements`: the keys, each with its verdict if this is a verdict map, else None.
    - `bounds`: only for a set of intervals, their sorted bounds, with True for a start and False for an end.
    - `keys`: all keys in sorted order, including the ends of intervals.
    """

    key_length: int
    elements: Mapping[bytes, Verdict | None]
    bounds: Sequence[tuple[bytes, bool]] = ()
    keys: Sequence[bytes] = ()


class Test(NamedTuple):
    """A condition on one value of a packet, the `subject`, as an iptables match tests it.

    The value, masked with `mask`, must be in one of the `ranges`. If `is_inverted`, it must be in none.
    """

    subject: str
    ranges: Sequence[tuple[int, int]]
    is_inverted: bool
    mask: int = 0xFFFF

    def passes(self, value: int | None) -> bool | None:
        """Return whether the value passes, or None if that depends on a value that is unknown (None)."""
        if value is None and ANY_VALUE not in self.ranges:
            return None
        masked = (value or 0) & self.mask
        is_in_range = any(first <= masked <= last for first, last in self.ranges)
        return is_in_range != self.is_inverted


def name_of(name: str, fields: Fields) -> str:
    """Return the name of an expression, or that of the target of iptables which it wraps."""
    return text_of(fields.get("name", b"")) if name == "target" else name


def is_about(field: Field, name: str, fields: Fields) -> bool:
    """Return whether an expression loads or stores a field, or the beginning of it.

    `name` and `fields` are the expression. `field` is a value of a packet, such as its mark, in the form of
    the expression with which our own rules load it.
    """
    selectors = ((key, value) for key, value in field.arguments if key != "len")
    return name == field.name and all(number_in(fields, key) == value for key, value in selectors)


def change_of(rule: Rule) -> Change | None:
    """Return how a rule changes a packet, judged by its last expression that does. None if it does not."""
    for name, fields in reversed(rule.expressions):
        target = name_of(name, fields)
        if name == "nat":
            # The type is NFT_NAT_SNAT (0) or NFT_NAT_DNAT (1).
            return Change.DNAT if number_in(fields, "type") else Change.SNAT
        # An expression with a source register (`sreg`) writes its field instead of loading it.
        is_store = "sreg" in fields
        if is_store and is_about(ours.ZONE, name, fields):
            return Change.NOTRACK
        if target == "CT":
            flags = int.from_bytes(fields["info"][:2], sys.byteorder)
            if flags & XT_CT_NOTRACK:
                return Change.NOTRACK
            if fields["info"][XT_CT_HELPER_OFFSET]:
                return Change.HELPER
        if name == "objref" and number_in(fields, "type") == OBJECT_HELPER:
            return Change.HELPER
        if is_store and name == "payload":
            return Change.REWRITE
        if is_store and name == "meta":
            return Change.MARK if is_about(ours.MARK, name, fields) else None
        if target in CHANGES:
            return CHANGES[target]
    return None


def sets_value(rule: Rule, value: bytes) -> bool:
    """Return whether a rule has the value in an `immediate`, or in the options of a target of iptables."""
    value_fields = {"immediate": "data", "target": "info"}
    return any(
        value in fields.get(value_fields[name], b"")
        for name, fields in rule.expressions
        if name in value_fields
    )


def keeps_port(rule: Rule) -> bool:
    """Return whether a rule has a NAT expression that sets no port."""
    return any(name == "nat" and "reg_proto_min" not in fields for name, fields in rule.expressions)


def jumps_of(rule: Rule) -> list[str]:
    verdicts = (decode_verdict(fields["data"]) for name, fields in rule.expressions if name == "immediate")
    return [verdict.chain for verdict in verdicts if verdict and verdict.chain]


def offload_of(rule: Rule) -> str:
    """Return the flowtable to which a rule adds connections, or "" if there is none.

    The result is also "" if the rule tests `ct status & snat == 0`, because it then leaves connections with
    source NAT alone.
    """
    steps = rule.expressions
    # That test is three expressions in a row: load the status, mask it, compare it (`op` 0 is "equal").
    for load, (_, bitwise), (_, test) in zip(steps, steps[1:], steps[2:], strict=False):
        bits = int.from_bytes(value_in(bitwise, "mask"), sys.byteorder)
        is_zero = test.get("op") == bytes(4) and value_in(test, "data") == bytes(4)
        if is_about(ours.STATUS, *load) and bits & ours.STATUS_SNAT and is_zero:
            return ""
    return next((text_of(fields["flowtable"]) for name, fields in steps if name == "flow_offload"), "")


def rule_name(table: Table, chain: str, handle: int) -> str:
    """Describe a rule for a message. The handle 0 stands for the chain's policy."""
    rule = f"the rule with handle {handle} in" if handle else "the policy of"
    return f"{rule} chain {chain} of table {FAMILY_NAMES.get(table.family, table.family)} {table.name}"


def decode_verdict(data: bytes) -> Verdict | None:
    fields = VERDICT.read(DATA.read(data).get("verdict", b""))
    if not fields:
        return None
    return Verdict(int.from_bytes(fields["code"], signed=True), text_of(fields.get("chain", b"")))


def decode_match(fields: Fields) -> list[Test] | None:
    """Return the tests of an extension of iptables, or None if it is not known."""
    name = text_of(fields["name"])
    revision = number_in(fields, "rev")
    info = fields["info"]
    if name == "comment":
        return []
    if name in ("tcp", "udp"):
        return _decode_ports(info, is_tcp=name == "tcp")
    if (name, revision) == ("multiport", 1):
        return _decode_multiport(info)
    if (name, revision) == ("addrtype", 1):
        return _decode_address_type(info)
    if name == "rt":  # a client's packet has no routing header
        return [_never_passes("family")]
    if name == "conntrack" and revision >= 2:
        return _decode_conntrack_state(info)
    return None


def tests_original_source(fields: Fields) -> bool:
    """Return whether an extension of iptables is `conntrack` with `--ctorigsrc`."""
    if text_of(fields["name"]) != "conntrack" or number_in(fields, "rev") < 1:
        return False
    (match_flags,) = struct.unpack_from("=H", fields["info"], XT_CONNTRACK_FLAGS_OFFSET)
    return bool(match_flags & XT_CONNTRACK_ORIGINAL_SOURCE)


def _never_passes(subject: str) -> Test:
    """Return a test that fails if the value of `subject` is known, and is undecided otherwise."""
    return Test(subject, ranges=[], is_inverted=False)


def _has_any_bit(subject: str, bits: int, *, is_negated: bool) -> Test:
    """Return the test that a value has one of these bits, or with `is_negated`, that it has none.

    The range (0, 0) matches a value with none of the bits, so the test for "one of them" is the inverted one.
    """
    return Test(subject, ranges=[(0, 0)], is_inverted=not is_negated, mask=bits)


def _decode_multiport(info: bytes) -> list[Test] | None:
    """Decode struct xt_multiport_v1, unless it matches ports in either direction.

    Its fields by offset: 0 direction | 1 count | 2 fifteen ports | 32 fifteen range flags | 47 inverted
    """
    direction, count = info[:2]
    if direction >= XT_MULTIPORT_EITHER:
        return None
    ports = struct.unpack_from("=15H", info, 2)
    begins_range = info[32:47]  # 1 for a port that forms a range with the next
    # `22,80:90` gives (22, 22), (80, 90) and a harmless (90, 90).
    ranges = [(ports[index], ports[index + begins_range[index]]) for index in range(count)]
    subject = "source_port" if direction == XT_MULTIPORT_SOURCE else "target_port"
    return [Test(subject, ranges, is_inverted=bool(info[47]))]


def _decode_address_type(info: bytes) -> list[Test] | None:
    """Decode struct xt_addrtype_info_v1, if it tests only the destination."""
    source_types, target_types, flags = struct.unpack_from("=HHI", info)
    if source_types or flags & ~XT_ADDRTYPE_INVERT_DEST:
        return None
    return [_has_any_bit("target_type", target_types, is_negated=bool(flags))]


def _decode_conntrack_state(info: bytes) -> list[Test] | None:
    """Decode struct xt_conntrack_mtinfo2, if it tests only the state, and not for NAT."""
    match_flags, invert_flags, states = struct.unpack_from("=3H", info, XT_CONNTRACK_FLAGS_OFFSET)
    # The mask ignores the flags XT_CONNTRACK_DIRECTION and XT_CONNTRACK_STATE_ALIAS.
    if match_flags & 0xFFF != XT_CONNTRACK_STATE or states & XT_NAT_STATES:
        return None
    return [_has_any_bit("state", states, is_negated=bool(invert_flags & XT_CONNTRACK_STATE))]


def _decode_ports(info: bytes, *, is_tcp: bool) -> list[Test]:
    """Decode struct xt_tcp or struct xt_udp. Their fields by offset are:

    xt_tcp: 0 source ports | 4 target ports | 8 option | 9 flag mask | 10 flags | 11 inverted
    xt_udp: 0 source ports | 4 target ports | 8 inverted
    """
    first_source, last_source, first_target, last_target = struct.unpack_from("=4H", info)
    inverted = info[11 if is_tcp else 8]
    tests = [
        Test("source_port", [(first_source, last_source)], bool(inverted & XT_INVERT_SOURCE_PORT)),
        Test("target_port", [(first_target, last_target)], bool(inverted & XT_INVERT_TARGET_PORT)),
    ]
    if is_tcp:
        option, flag_mask, flags = info[8:11]
        tests.append(Test("tcp_flags", [(flags, flags)], bool(inverted & XT_INVERT_TCP_FLAGS), flag_mask))
        if option:
            tests.append(_never_passes("tcp_option"))
    return tests
