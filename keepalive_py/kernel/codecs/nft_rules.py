"""The chains, rules and sets that other programs have in nf_tables, as values. Pure.

Standard: linux/netfilter/nf_tables.h; xt_CT.h for iptables-nft.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.nftables import attributes, text_of

Fields = Mapping[int, bytes]

DROP, ACCEPT, CONTINUE, BREAK, JUMP, GOTO, RETURN = 0, 1, -1, -2, -3, -4, -5
FAMILY_NAMES: Final = {1: "inet", 2: "ip", 3: "arp", 5: "netdev", 7: "bridge", 10: "ip6"}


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
    """`elements` has the verdicts of a verdict map. `bounds` has the sorted starts (True) and ends of the
    intervals of a set that has them."""

    key_length: int
    elements: Mapping[bytes, Verdict | None]
    bounds: Sequence[tuple[bytes, bool]] = ()


def change_of(rule: Rule) -> Change | None:
    for name, fields in reversed(rule.expressions):
        target = text_of(fields.get(1, b"")) if name == "target" else name
        if name == "nat":
            return Change.DNAT if number_in(fields, 1) else Change.SNAT
        is_zone = name == "ct" and 4 in fields and number_in(fields, 2) == 17
        if is_zone or (target == "CT" and int.from_bytes(fields[3][:2], sys.byteorder) & 1):
            return Change.NOTRACK
        if name in ("payload", "meta") and 1 not in fields:  # without a register to load, it stores
            return Change.REWRITE if name == "payload" else Change.MARK if number_in(fields, 2) == 3 else None
        if target in CHANGES:
            return CHANGES[target]
    return None


def rule_name(table: Table, chain: str, handle: int) -> str:
    """The handle 0 stands for the policy."""
    rule = f"the rule with handle {handle} in" if handle else "the policy of"
    return f"{rule} chain {chain} of table {FAMILY_NAMES.get(table.family, table.family)} {table.name}"


def decode_verdict(data: bytes) -> Verdict | None:
    if (raw := dict(attributes(data)).get(2)) is None:
        return None
    fields = dict(attributes(raw))
    return Verdict(int.from_bytes(fields[1], signed=True), text_of(fields.get(2, b"")))


def number_in(fields: Fields, kind: int) -> int:
    return int.from_bytes(fields.get(kind, b""))


def decode_expressions(raw: bytes) -> Iterator[tuple[str, Fields]]:
    for _, expression in attributes(raw):
        fields = dict(attributes(expression))
        yield text_of(fields[1]), dict(attributes(fields.get(2, b"")))
