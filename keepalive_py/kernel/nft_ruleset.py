"""Read the rules that other programs have in nf_tables.

Chains and sets are read on demand and cached, so following a packet reads only those that it can reach.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

from keepalive_py.kernel.codecs import nftables as wire
from keepalive_py.kernel.codecs.netlink import NLM_F_ACK, NLM_F_DUMP
from keepalive_py.kernel.codecs.nft_objects import SET_CONCATENATION, SET_INTERVAL, TABLE_DORMANT, TABLE_OWNER
from keepalive_py.kernel.codecs.nft_rules import (
    BaseChain,
    Change,
    Rule,
    Set,
    Table,
    Verdict,
    change_of,
    decode_verdict,
    jumps_of,
    offload_of,
)
from keepalive_py.kernel.codecs.nftables import Fields, Value, number_in, text_of
from keepalive_py.kernel.nft_socket import NfTables
from keepalive_py.kernel_resources import PREFIX

FAMILIES: Final = (1, 2, 10)  # inet, ip, ip6
NFPROTO_ARP: Final = 3
INTERVAL_END: Final = 1  # flag of an element
FIRST_TRACKING_PRIORITY: Final = -200  # NF_IP_PRI_CONNTRACK


class KernelRuleset(NfTables):
    """A reader of the ruleset, with a cache. The methods raise KeepaliveError and OSError."""

    def __init__(self) -> None:
        super().__init__()
        self._rules: dict[tuple[Table, str], list[Rule]] = {}
        self._sets: dict[tuple[Table, str], Set | None] = {}

    def base_chains(self) -> Sequence[BaseChain]:
        return self._base_chains

    @cached_property
    def _base_chains(self) -> list[BaseChain]:
        return [chain for family in FAMILIES for chain in self._chains_of(family)]

    def _chains_of(self, family: int) -> Iterator[BaseChain]:
        """Yield the base chains of the tables that are neither ours nor dormant."""
        tables = {}  # their flags
        for fields in self._list(wire.GET_TABLE, wire.TABLE_OF, family):
            name = text_of(fields["table"])
            if not number_in(fields, "flags") & TABLE_DORMANT and not name.startswith(PREFIX):
                tables[name] = number_in(fields, "flags")
        if not tables:
            return
        for fields in self._list(wire.GET_CHAIN, wire.CHAIN, family):
            table = text_of(fields["table"])
            if table in tables and "hook" in fields:
                hook = wire.HOOK.read(fields["hook"])
                yield BaseChain(
                    table=Table(family, table),
                    name=text_of(fields["name"]),
                    hook=number_in(hook, "number"),
                    priority=int.from_bytes(hook["priority"], signed=True),
                    policy=number_in(fields, "policy") if "policy" in fields else wire.ACCEPT,
                    is_nat=text_of(fields["type"]) == "nat",
                    is_owned=bool(tables[table] & TABLE_OWNER),
                )

    @cached_property
    def may_skip_tracking(self) -> bool:
        """Whether any rules run before conntrack. Only such a rule can exempt a packet with `notrack`."""
        early = (chain for chain in self._base_chains if chain.priority <= FIRST_TRACKING_PRIORITY)
        return any(self.rules(chain.table, chain.name) for chain in early)

    def arp_tables(self) -> list[str]:
        """Return the tables that have rules for ARP."""
        return sorted(
            {text_of(fields["table"]) for fields in self._list(wire.GET_RULE, wire.RULE, NFPROTO_ARP)}
        )

    @cached_property
    def sets_marks(self) -> bool:
        # The family 0 stands for all families.
        return Change.MARK in (change_of(_rule(fields)) for fields in self._list(wire.GET_RULE, wire.RULE, 0))

    def flowtables_for_translated(self) -> frozenset[tuple[str, str]]:
        """Return table and name of the flowtables to which a rule adds connections without excluding those
        with source NAT."""
        tables = {text_of(fields["table"]) for fields in self._list(wire.GET_FLOWTABLE, wire.FLOWTABLE, 0)}
        flowtables = set()
        for table in tables:
            for fields in self._list(wire.GET_RULE, wire.RULE, 0, table=table):
                if name := offload_of(_rule(fields)):  # "" also if the rule excludes source NAT
                    flowtables.add((table, name))
        return frozenset(flowtables)

    def rules(self, table: Table, chain: str) -> Sequence[Rule]:
        if (table, chain) not in self._rules:
            self._rules[table, chain] = [
                _rule(fields)
                for fields in self._list(
                    wire.GET_RULE, wire.RULE, table.family, table=table.name, chain=chain
                )
                # An old kernel ignores the names in the request, and dumps all rules.
                if (text_of(fields["table"]), text_of(fields["chain"])) == (table.name, chain)
            ]
        return self._rules[table, chain]

    def reached(self, base: BaseChain) -> Iterator[tuple[str, Rule]]:
        """Yield the rules that a packet can reach from a base chain, each with its own chain."""
        chains = [base.name]
        for chain in chains:  # the loop appends the targets of jumps, and so visits them too
            for rule in self.rules(base.table, chain):
                yield chain, rule
                chains += [target for target in jumps_of(rule) if target not in chains]

    def set(self, table: Table, name: str) -> Set | None:
        """Return the content of a set, or None if it is missing or has a form that is not supported."""
        if (table, name) not in self._sets:
            self._sets[table, name] = self._read_set(table, name)
        return self._sets[table, name]

    def _read_set(self, table: Table, name: str) -> Set | None:
        # NLM_F_ACK in place of NLM_F_DUMP asks for this one set. The acknowledgement ends the answer.
        declarations = self._list(
            wire.GET_SET, wire.SET, table.family, NLM_F_ACK, table=table.name, name=name
        )
        if not declarations:
            return None
        flags = number_in(declarations[0], "flags")
        if flags & SET_CONCATENATION:
            return None
        elements: dict[bytes, Verdict | None] = {}  # the values are None unless it is a verdict map
        bounds = []  # the kernel lists an interval as two elements: its start and its end
        for part in self._list(wire.GET_ELEMENT, wire.ELEMENTS, table.family, table=table.name, set=name):
            for _, raw in wire.attributes(part.get("elements", b"")):
                fields = wire.ELEMENT.read(raw)
                # A catch-all element (no key) and a range with `key_end` are not supported.
                if "key" not in fields or "key_end" in fields:
                    return None
                key = wire.value_in(fields, "key")
                is_start = not number_in(fields, "flags") & INTERVAL_END
                bounds.append((key, is_start))
                if is_start:
                    elements[key] = decode_verdict(fields.get("data", b""))
        bounds.sort()
        keys = [key for key, _ in bounds]
        return Set(
            number_in(declarations[0], "key_len"), elements, bounds if flags & SET_INTERVAL else (), keys
        )

    def _list(
        self, kind: int, layout: wire.Layout, family: int, flags: int = NLM_F_DUMP, **names: Value
    ) -> list[Fields]:
        return list(map(layout.read, self._dump(wire.message(kind, flags, layout(**names), family))))


def _rule(fields: Fields) -> Rule:
    return Rule(number_in(fields, "handle"), list(wire.decode_expressions(fields.get("expressions", b""))))
