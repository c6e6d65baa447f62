"""Tells the bans in `input` from the rules that restrict a service. Pure.

A *ban* drops some addresses on all ports, as fail2ban and lists of attackers do. It says nothing about who
may use a service. A rule that names the service's port is no ban, and neither is one that drops most of the
internet, such as `ip saddr != 10.0.0.0/8 drop`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

from keepalive_py.diagnosis.firewall import (
    Decision,
    Hook,
    Packet,
    Ruleset,
    chains_at,
    decisions,
    matching_handles,
)
from keepalive_py.kernel.codecs.nft_rules import BaseChain, Rule, Set, Table
from keepalive_py.kernel.codecs.nftables import JUMP
from keepalive_py.net import Family

UNUSED_PORT: Final = 4  # unassigned by IANA
# An address from the space of each regional registry. They are only simulated.
SAMPLE_CLIENTS: Final = {
    Family.INET: ("24.1.1.1", "62.1.1.1", "105.1.1.1", "118.1.1.1", "200.1.1.1"),
    Family.INET6: ("2400::1", "2600::1", "2800::1", "2a00::1", "2c00::1"),
}


class WithoutBans:
    """The `Ruleset` without the bans that `packet` meets at `input`, whatever its source and port."""

    def __init__(self, ruleset: Ruleset, packet: Packet) -> None:
        self._ruleset = ruleset
        self._remaining: dict[tuple[Table, str], list[Rule]] = {}  # of the chains that have bans
        packet = replace(packet, source=None, target_port=0, incoming=None)
        for base in chains_at(ruleset, Hook.INPUT, packet):
            for chain, bans in _find_bans(ruleset, base, packet):
                rules = self.rules(base.table, chain)
                self._remaining[base.table, chain] = [rule for rule in rules if rule.handle not in bans]

    def base_chains(self) -> Sequence[BaseChain]:
        return self._ruleset.base_chains()

    def rules(self, table: Table, chain: str) -> Sequence[Rule]:
        if (table, chain) in self._remaining:
            return self._remaining[table, chain]
        return self._ruleset.rules(table, chain)

    def set(self, table: Table, name: str) -> Set | None:
        return self._ruleset.set(table, name)


def _find_bans(ruleset: Ruleset, base: BaseChain, packet: Packet) -> Iterator[tuple[str, set[int]]]:
    """Yield the chains that `base` leads to, each with the handles of its bans."""
    to_unused_port = replace(packet, target_port=UNUSED_PORT)
    on_any_port = decisions(ruleset, base.table, [base.name], packet)
    for chain, on_unused_port in decisions(ruleset, base.table, [base.name], to_unused_port).items():
        denying = {each.handle for each in on_unused_port if each.tests_client and each.may_deny}
        denying &= {each.handle for each in on_any_port[chain] if _admits_nothing(each, on_any_port)}
        rules = [rule for rule in ruleset.rules(base.table, chain) if rule.handle in denying]
        samples = SAMPLE_CLIENTS[packet.family]
        matches = Counter[int]()
        for client in samples:
            sample = replace(to_unused_port, source=ip_address(client))
            matches.update(matching_handles(ruleset, base.table, rules, sample))
        yield chain, {handle for handle in denying if matches[handle] < len(samples) / 2}


def _admits_nothing(decision: Decision, by_chain: Mapping[str, Sequence[Decision]]) -> bool:
    """Return whether each packet that the rule matches is dropped, by itself or in another chain."""
    if decision.verdict.code != JUMP:
        return not decision.may_admit
    called = by_chain[decision.verdict.chain]
    return any(each.is_final for each in called) and not any(each.may_admit for each in called)
