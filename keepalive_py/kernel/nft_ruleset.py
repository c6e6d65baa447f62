"""Read the rules that other programs have in nf_tables, as far as a packet reaches them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Final

from keepalive_py.kernel.codecs import nftables as wire
from keepalive_py.kernel.codecs.netlink import NLM_F_ACK, NLM_F_DUMP
from keepalive_py.kernel.codecs.nft_rules import (
    ACCEPT,
    BaseChain,
    Change,
    Fields,
    Rule,
    Set,
    Table,
    Verdict,
    change_of,
    decode_expressions,
    decode_verdict,
)
from keepalive_py.kernel.nft_socket import NfTables

FAMILIES: Final = (1, 2, 10)  # inet, ip, ip6
NFPROTO_ARP: Final = 3
DORMANT: Final = 1  # flag of a table
INTERVAL, CONCATENATION = 0x4, 0x80  # flags of a set
INTERVAL_END: Final = 1  # flag of an element
FIRST_TRACKING_PRIORITY: Final = -200  # NF_IP_PRI_CONNTRACK


class KernelRuleset(NfTables):
    """What was read is kept. The methods raise KeepaliveError and OSError."""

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
        tables = {
            name
            for fields in self._list(wire.GET_TABLE, family)
            if not int.from_bytes(fields.get(2, b"")) & DORMANT
            and not (name := wire.text_of(fields[1])).startswith(wire.TABLE)
        }
        for fields in self._list(wire.GET_CHAIN, family) if tables else ():
            if (table := wire.text_of(fields[1])) in tables and 4 in fields:
                hook = dict(wire.attributes(fields[4]))
                yield BaseChain(
                    Table(family, table), wire.text_of(fields[3]), int.from_bytes(hook[1]),
                    int.from_bytes(hook[2], signed=True),
                    int.from_bytes(fields[5]) if 5 in fields else ACCEPT, wire.text_of(fields[7]) == "nat",
                )  # fmt: skip

    @cached_property
    def may_skip_tracking(self) -> bool:
        """Whether there are rules before conntrack, which is where `notrack` stands."""
        early = (chain for chain in self._base_chains if chain.priority <= FIRST_TRACKING_PRIORITY)
        return any(self.rules(chain.table, chain.name) for chain in early)

    def arp_tables(self) -> list[str]:
        """Return the tables that have rules for ARP."""
        return sorted({wire.text_of(fields[1]) for fields in self._list(wire.GET_RULE, NFPROTO_ARP)})

    @cached_property
    def sets_marks(self) -> bool:
        rules = (Rule(0, list(decode_expressions(each.get(4, b"")))) for each in self._list(wire.GET_RULE, 0))
        return Change.MARK in map(change_of, rules)

    def rules(self, table: Table, chain: str) -> Sequence[Rule]:
        if (table, chain) not in self._rules:
            self._rules[table, chain] = [
                Rule(int.from_bytes(fields[3]), list(decode_expressions(fields.get(4, b""))))
                for fields in self._list(wire.GET_RULE, table.family, table.name, chain)
                if (wire.text_of(fields[1]), wire.text_of(fields[2])) == (table.name, chain)
            ]
        return self._rules[table, chain]

    def set(self, table: Table, name: str) -> Set | None:
        if (table, name) not in self._sets:
            self._sets[table, name] = self._read_set(table, name)
        return self._sets[table, name]

    def _read_set(self, table: Table, name: str) -> Set | None:
        found = self._list(wire.GET_SET, table.family, table.name, name, flags=NLM_F_ACK)
        flags = int.from_bytes(found[0].get(3, b"")) if found else 0
        if not found or flags & CONCATENATION:
            return None
        elements: dict[bytes, Verdict | None] = {}
        bounds = []
        for part in self._list(wire.GET_ELEMENT, table.family, table.name, name):
            for _, raw in wire.attributes(part.get(3, b"")):
                fields = dict(wire.attributes(raw))
                if 1 not in fields or 10 in fields:  # it catches all keys, or a range of concatenations
                    return None
                key = dict(wire.attributes(fields[1]))[1]
                is_start = not int.from_bytes(fields.get(3, b"")) & INTERVAL_END
                bounds.append((key, is_start))
                if is_start:
                    elements[key] = decode_verdict(fields.get(2, b""))
        return Set(int.from_bytes(found[0][5]), elements, sorted(bounds) if flags & INTERVAL else ())

    def _list(self, kind: int, family: int, *names: str, flags: int = NLM_F_DUMP) -> list[Fields]:
        body = b"".join(wire.text(number, name) for number, name in enumerate(names, 1))
        return [dict(wire.attributes(each)) for each in self._dump(wire.message(kind, flags, body, family))]
