"""Tells the bans in `input` from the rules that restrict a service. Pure.

A *ban* drops some addresses on all ports, as fail2ban and lists of attackers do. It says nothing about who
may use a service. These rules are no bans:

- one for some ports;
- one that drops most of the internet, such as `ip saddr != 10.0.0.0/8 drop`;
- one that drops a network from which it, or another rule, exempts some clients.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import islice
from typing import Final

from keepalive_py.diagnosis.firewall import (
    Decision,
    Hook,
    Packet,
    Ruleset,
    Simulation,
    chains_at,
    count_client_tests,
    decisions,
    matching_handles,
)
from keepalive_py.kernel.codecs.nft_rules import BaseChain, Rule, Set, Table
from keepalive_py.kernel.codecs.nftables import JUMP
from keepalive_py.net import Address, Family

UNUSED_PORT: Final = 4  # unassigned by IANA
UNUSED_HIGH_PORT: Final = 65534
MAX_EXEMPT: Final = 32  # admitted clients that are looked for in the bans
# An address from the space of each regional registry. They are only simulated.
SAMPLE_CLIENTS: Final = {
    Family.INET: ("24.1.1.1", "62.1.1.1", "105.1.1.1", "118.1.1.1", "200.1.1.1"),
    Family.INET6: ("2400::1", "2600::1", "2800::1", "2a00::1", "2c00::1"),
}


class WithoutBans:
    """The `Ruleset` without the bans that `packet` meets at `input`, whatever its addresses and port."""

    def __init__(self, ruleset: Ruleset, packet: Packet) -> None:
        self._ruleset = ruleset
        self._remaining: dict[tuple[Table, str], list[Rule]] = {}  # of the chains that have bans
        packet = replace(packet, source=None, target=None, target_port=0, incoming=None)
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
    table = base.table
    on_any_port, on_low_port, on_high_port = (
        decisions(ruleset, table, [base.name], replace(packet, target_port=port))
        for port in (0, UNUSED_PORT, UNUSED_HIGH_PORT)
    )
    exempt = list(islice(_admitted_clients(ruleset, table, on_any_port, packet), MAX_EXEMPT))
    samples = [ip_address(client) for client in SAMPLE_CLIENTS[packet.family]]
    for chain in on_low_port.keys() & on_high_port.keys():
        denying = {each.handle for each in on_any_port[chain] if _admits_nothing(each, on_any_port)}
        for on_one_port in (on_low_port, on_high_port):
            denying &= {each.handle for each in on_one_port[chain] if each.may_deny}
        rules = [rule for rule in ruleset.rules(table, chain) if rule.handle in denying]
        rules = [rule for rule in rules if count_client_tests(rule, packet) == 1]
        sample_hits, exempt_hits = (
            _count_matches(ruleset, table, rules, packet, clients) for clients in (samples, exempt)
        )
        narrow = (rule.handle for rule in rules if sample_hits[rule.handle] < len(samples) / 2)
        yield chain, {handle for handle in narrow if not exempt_hits[handle]}


def _count_matches(
    ruleset: Ruleset, table: Table, rules: Sequence[Rule], packet: Packet, clients: Sequence[Address]
) -> Counter[int]:
    """Return how many of the clients each rule may match, by its handle."""
    matches = Counter[int]()
    for client in clients:
        matches.update(matching_handles(Simulation(ruleset), table, rules, replace(packet, source=client)))
    return matches


def _admitted_clients(
    ruleset: Ruleset, table: Table, by_chain: Mapping[str, Sequence[Decision]], packet: Packet
) -> Iterator[Address]:
    """Yield the first address of each range that a rule may admit by the client's address."""
    rules: list[Rule] = []
    for chain, of_chain in by_chain.items():
        admitting = {each.handle for each in of_chain if each.tests_client and each.may_admit}
        rules += (rule for rule in ruleset.rules(table, chain) if rule.handle in admitting)
    address_class, bits = (IPv4Address, 32) if packet.family is Family.INET else (IPv6Address, 128)
    number: float = 0
    for _ in range(4 * MAX_EXEMPT):
        if number >= 2**bits:
            return
        client = address_class(int(number))
        simulation = Simulation(ruleset)
        if matching_handles(simulation, table, rules, replace(packet, source=client)):
            yield client
        number = simulation.next_source


def _admits_nothing(decision: Decision, by_chain: Mapping[str, Sequence[Decision]]) -> bool:
    """Return whether each packet that the rule matches is dropped, by itself or in another chain."""
    if decision.verdict.code != JUMP:
        return not decision.may_admit
    called = by_chain[decision.verdict.chain]
    return any(each.is_final for each in called) and not any(each.may_admit for each in called)
