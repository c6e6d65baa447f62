"""Finds the operator's firewall rules that work with plain IPVS, but not with this node's dataplane.

IPVS takes a packet at the end of the hook `input`. The nftables dataplane takes it in `prerouting`, as a
destination NAT, and the packet goes on through `forward`. An IPVS with the FULLNAT patches takes it even
earlier, before conntrack.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.diagnosis.firewall import Hook, Packet, chains_at
from keepalive_py.diagnosis.input_filters import InputFilters
from keepalive_py.diagnosis.node_checks import NodeChecks
from keepalive_py.diagnosis.services import Service
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs import nft_rules
from keepalive_py.kernel.codecs.nft_rules import BaseChain, Change, Rule, change_of, rule_name, sets_value
from keepalive_py.net import NFTABLES, Family
from keepalive_py.plan.table import Table
from keepalive_py.problem import Problem


class _ReachableRule(NamedTuple):
    base: BaseChain
    chain: str  # the base chain, or one that it jumps to
    rule: Rule


class DefeatedRules:
    """Searches the firewall for rules that this node's dataplane defeats. The methods block."""

    def __init__(self, checks: NodeChecks, access_policies: Policies) -> None:
        self._checks = checks
        self._filters = InputFilters(checks, access_policies)
        self._rules: dict[tuple[Hook, Family], list[_ReachableRule]] = {}

    def problems(self, service: Service, table: Table | None) -> list[Problem]:
        """Return the problems of a service. Plain IPVS, whose packets pass `input`, has none.

        `table` is that of the kernel, or None if it is unknown.
        """
        if self._checks.passes_input:
            return []
        # A service without an address is selected by a firewall mark.
        find = self._late_mark_problems if service.address is None else self._dnat_problems
        problems: list[Problem] = []
        # If the rules cannot be read, `NodeChecks` reports that at its firewall step.
        with contextlib.suppress(KeepaliveError, OSError):
            entry = table.get(service.table_key) if table else None
            if entry is None or entry.destinations:  # a service without servers serves no denied client
                problems += self._filters.bypassed(service)
            problems += islice(find(service), 1)  # only the first such rule is reported
        return problems

    def _rules_at(self, hook: Hook, family: Family) -> list[_ReachableRule]:
        """Return the rules that a packet can reach at a hook."""
        if (hook, family) not in self._rules:
            ruleset = self._checks.ruleset
            rules: list[_ReachableRule] = []
            for base in chains_at(ruleset, hook, Packet(family=family)):
                rules += (_ReachableRule(base, chain, rule) for chain, rule in ruleset.reached(base))
            self._rules[hook, family] = rules
        return self._rules[hook, family]

    def _dnat_problems(self, service: Service) -> Iterator[Problem]:
        """Find rules that translate packets to the service. A connection gets only one destination NAT, so
        such a rule keeps the dataplane from balancing it."""
        virtual = service.key.endpoint
        assert virtual is not None
        dataplane = self._checks.dataplane_label if self._checks.has_fullnat_patches else NFTABLES
        for base, chain, rule in self._rules_at(Hook.PREROUTING, virtual.family):
            if base.is_nat and change_of(rule) is Change.DNAT:
                has_same_port = (
                    nft_rules.keeps_port(rule)
                    or not virtual.port  # the service takes all ports
                    or sets_value(rule, virtual.port.to_bytes(2))
                )
                if has_same_port and sets_value(rule, virtual.address.packed):
                    yield Problem(
                        "translated_to_service",
                        "packets that a rule translates to the service are not balanced",
                        str(service.key),
                        f"{rule_name(base.table, chain, rule.handle)}; the dataplane is {dataplane}",
                        "remove the rule, and add a virtual_server for the address and port that it matches",
                    )

    def _runs_after_dataplane(self, prerouting: BaseChain) -> bool:
        """Tell whether a chain of `prerouting` sees a packet only after the dataplane has taken it."""
        # NAT chains run together, and the dataplane's (priority -90) comes after a usual one (-100).
        if prerouting.is_nat and not self._checks.has_fullnat_patches:
            return False
        chain_priority = prerouting.priority
        dataplane_priority = self._checks.priority
        return chain_priority > dataplane_priority

    def _late_mark_problems(self, service: Service) -> Iterator[Problem]:
        """Find rules that set the service's firewall mark only after the dataplane has seen the packet."""
        mark = service.key.fwmark.to_bytes(4, sys.byteorder)
        for hook in (Hook.PREROUTING, Hook.INPUT):
            for base, chain, rule in self._rules_at(hook, service.key.family):
                is_late = hook is Hook.INPUT or self._runs_after_dataplane(base)
                if is_late and change_of(rule) is Change.MARK and sets_value(rule, mark):
                    yield Problem(
                        "mark_too_late",
                        f"a rule sets the mark after {self._checks.dataplane_label} has looked for it",
                        str(service.key),
                        rule_name(base.table, chain, rule.handle),
                        f"put the rule in {self._checks.early_chain}",
                    )
