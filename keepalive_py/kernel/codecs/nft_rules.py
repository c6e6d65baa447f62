"""The chains, rules and sets that other programs have in nf_tables, as values. Pure.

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


class Change(enum.Enum):
    """What a rule does to a packet that it lets pass."""

    NOTRACK = "takes it from conntrack or its zone"
    DNAT = "translates its destination"
    SNAT = "translates its source"
    REWRITE = "rewrites it"
    MARK = "marks it"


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


class Rule(NamedTuple):
    handle: int
    expressions: Sequence[tuple[str, Fields]]


class Verdict(NamedTuple):
    code: int
    chain: str = ""


class Set(NamedTuple):
    """The content of a set or map.

    `elements` has the verdicts of a verdict map. `bounds` has the sorted starts (True) and ends of the
    intervals of a set that has them. `keys` has all keys of both, sorted.
    """

    key_length: int
    elements: Mapping[bytes, Verdict | None]
    bounds: Sequence[tuple[bytes, bool]] = ()
    keys: Sequence[bytes] = ()


class Test(NamedTuple):
    """A value of a packet has to be in one of the ranges, or in none of them."""

    subject: str
    ranges: Sequence[tuple[int, int]]
    is_inverted: bool
    mask: int = 0xFFFF

    def passes(self, value: int | None) -> bool | None:
        """None is unknown."""
        if value is None and (0, 0xFFFF) not in self.ranges:
            return None
        masked = (value or 0) & self.mask
        is_in_range = any(first <= masked <= last for first, last in self.ranges)
        return is_in_range != self.is_inverted


def name_of(name: str, fields: Fields) -> str:
    """Return the name of an expression, or that of the target of iptables which it wraps."""
    return text_of(fields.get("name", b"")) if name == "target" else name


def is_about(field: Field, name: str, fields: Fields) -> bool:
    """Return whether an expression loads or stores a field, or the beginning of it."""
    selectors = ((key, value) for key, value in field.arguments if key != "len")
    return name == field.name and all(number_in(fields, key) == value for key, value in selectors)


def change_of(rule: Rule) -> Change | None:
    for name, fields in reversed(rule.expressions):
        target = name_of(name, fields)
        if name == "nat":
            return Change.DNAT if number_in(fields, "type") else Change.SNAT
        is_zone = "sreg" in fields and is_about(ours.ZONE, name, fields)
        if is_zone or (target == "CT" and int.from_bytes(fields["info"][:2], sys.byteorder) & 1):
            return Change.NOTRACK
        if name == "payload" and "sreg" in fields:  # with a source register it writes
            return Change.REWRITE
        if name == "meta" and "sreg" in fields:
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
    return any(name == "nat" and "reg_proto_min" not in fields for name, fields in rule.expressions)


def jumps_of(rule: Rule) -> list[str]:
    verdicts = (decode_verdict(fields["data"]) for name, fields in rule.expressions if name == "immediate")
    return [verdict.chain for verdict in verdicts if verdict and verdict.chain]


def offload_of(rule: Rule) -> str:
    """Return the flowtable to which a rule adds connections; "" if none, or after `ct status & snat == 0`."""
    steps = rule.expressions
    for load, (_, bitwise), (_, test) in zip(steps, steps[1:], steps[2:], strict=False):
        bits = int.from_bytes(value_in(bitwise, "mask"), sys.byteorder)
        is_zero = test.get("op") == bytes(4) and value_in(test, "data") == bytes(4)
        if is_about(ours.STATUS, *load) and bits & ours.STATUS_SNAT and is_zero:
            return ""
    return next((text_of(fields["flowtable"]) for name, fields in steps if name == "flow_offload"), "")


def rule_name(table: Table, chain: str, handle: int) -> str:
    """The handle 0 stands for the policy."""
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
    if (name, revision) == ("multiport", 1):  # struct xt_multiport_v1
        direction, count = info[:2]
        if direction < 2:  # 0: source, 1: destination, 2: either
            ports = struct.unpack_from("=15H", info, 2)
            begins_range = info[32:47]  # 1 for a port that forms a range with the next
            ranges = [(ports[index], ports[index + begins_range[index]]) for index in range(count)]
            return [Test("target_port" if direction else "source_port", ranges, is_inverted=bool(info[47]))]
    if (name, revision) == ("addrtype", 1):
        source, target, flags = struct.unpack_from("=HHI", info)
        if not source and not flags & ~2:  # nothing but the type of the destination, which 2 inverts
            return [Test("target_type", [(0, 0)], not flags, target)]
    if name == "rt":  # a client's packet has no routing header
        return [Test("family", [], False)]
    if name == "conntrack" and revision >= 2:
        matched, inverted, states = struct.unpack_from("=3H", info, 146)
        if matched & 0xFFF == 1 and not states & XT_NAT_STATES:  # nothing but the state
            return [Test("state", [(0, 0)], not inverted & 1, states)]
    return None


def _decode_ports(info: bytes, *, is_tcp: bool) -> list[Test]:
    """Decode struct xt_tcp or struct xt_udp."""
    first_source, last_source, first_target, last_target = struct.unpack_from("=4H", info)
    inverted = info[11 if is_tcp else 8]
    tests = [
        Test("source_port", [(first_source, last_source)], bool(inverted & 1)),
        Test("target_port", [(first_target, last_target)], bool(inverted & 2)),
    ]
    if is_tcp:
        option, flag_mask, flags = info[8:11]
        tests.append(Test("tcp_flags", [(flags, flags)], bool(inverted & 4), flag_mask))
        if option:
            tests.append(Test("tcp_option", [], False))
    return tests
