"""Rules of the operator that work with IPVS, but not with the nftables dataplane.

IPVS takes a packet at the end of the hook `input`. The nftables dataplane takes it in `prerouting`, as a
destination NAT, and the packet goes on through `forward`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import islice
from typing import Final

from keepalive_py.dataclasses import replace
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.diagnosis.firewall import NEW, Drop, Hook, Packet, chains_at
from keepalive_py.diagnosis.node_checks import DNAT_PRIORITY, NodeChecks, dropped_from_outside
from keepalive_py.diagnosis.services import Service
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs import nft_rules
from keepalive_py.kernel.codecs.nft_expressions import SOURCE
from keepalive_py.kernel.codecs.nft_rules import BaseChain, Change, Rule, change_of, rule_name, sets_value
from keepalive_py.kernel.codecs.nftables import LENGTH
from keepalive_py.net import Address, Family
from keepalive_py.problem import Problem, Severity

# Addresses for documentation (RFC 5737, 3849), which stand for those that no rule names.
STRANGER: Final = {Family.INET: ip_address("203.0.113.251"), Family.INET6: ip_address("2001:db8:fb::fb")}
MAX_CLIENTS, MAX_OF_A_SET = 16, 4  # that are tried


class Differences:
    """The methods block."""

    def __init__(self, checks: NodeChecks, lists: Policies) -> None:
        self._checks, self._lists = checks, lists
        self._clients: dict[Family, list[Address]] = {}
        self._rules: dict[tuple[Hook, Family], list[tuple[BaseChain, str, Rule]]] = {}

    def of(self, service: Service) -> list[Problem]:
        if self._checks.has_ipvs:
            return []
        find = self._late_mark if service.address is None else self._translation
        try:
            return [*islice(self._bypass(service), 1), *islice(find(service), 1)]
        except (KeepaliveError, OSError):  # the step of the firewall reports it
            return []

    def _rules_at(self, hook: Hook, family: Family) -> list[tuple[BaseChain, str, Rule]]:
        """Return the rules that a packet can reach, each with its base chain and its own."""
        if (hook, family) not in self._rules:
            bases = chains_at(ruleset := self._checks.ruleset, hook, Packet(family=family))
            self._rules[hook, family] = [(base, *each) for base in bases for each in ruleset.reached(base)]
        return self._rules[hook, family]

    def _named_clients(self, family: Family) -> Iterator[Address]:
        """Yield an address for each test of the source address at `input`."""
        for base, _, rule in self._rules_at(Hook.INPUT, family):
            for test in nft_rules.tests_of(SOURCE[family], rule):
                found = self._checks.ruleset.set(base.table, test) if isinstance(test, str) else None
                for each in (
                    [test]
                    if isinstance(test, bytes)
                    else islice(found.elements if found else (), MAX_OF_A_SET)
                ):
                    yield ip_address(each.ljust(LENGTH[family], b"\0")[: LENGTH[family]])

    def _bypass(self, service: Service) -> Iterator[Problem]:
        """Find a client that `input` bars and nothing else does. A firewall that closes all unknown ports to
        everybody says nothing about the service."""
        checks, family = self._checks, service.key.family
        if service.address is None or not service.servers or not self._rules_at(Hook.INPUT, family):
            return
        if family not in self._clients:
            named = (
                each for each in self._named_clients(family) if not (each.is_loopback or each.is_link_local)
            )
            self._clients[family] = [STRANGER[family], *dict.fromkeys(islice(named, MAX_CLIENTS))]

        def dropped(hook: Hook, packet: Packet) -> Drop | None:
            return dropped_from_outside(checks.ruleset, checks.host, hook, packet)

        request, server = replace(checks.first_packet(service), state=NEW), service.servers[0].endpoint
        drops = {each: dropped(Hook.INPUT, replace(request, source=each)) for each in self._clients[family]}
        is_closed = all(drops.values())
        if is_closed and dropped(
            Hook.INPUT, replace(request, source=STRANGER[family], target=STRANGER[family])
        ):
            return
        for client, drop in drops.items():
            packet = replace(request, source=client)
            onward = replace(packet, target=server.address, target_port=server.port or packet.target_port)
            if not drop or dropped(Hook.PREROUTING, packet) or dropped(Hook.FORWARD, onward):
                continue
            if not self._lists.barring(service.vs, client):
                yield Problem(
                    "filter_bypassed",
                    "clients that the firewall bars are served",
                    str(service.key),
                    f"{drop.rule} bars {client}, but the nftables dataplane does not pass `input`",
                    "put the clients in an allow_address_group or deny_address_group of the service, or the"
                    " rule in a chain with `type filter hook prerouting priority -150`",
                    Severity.CRITICAL,
                )

    def _translation(self, service: Service) -> Iterator[Problem]:
        """A connection gets one destination NAT, so one that leads to the service takes its place."""
        end = service.key.endpoint
        assert end is not None
        for base, chain, rule in self._rules_at(Hook.PREROUTING, end.family):
            if base.is_nat and change_of(rule) is Change.DNAT:
                is_port = nft_rules.keeps_port(rule) or not end.port or sets_value(rule, end.port.to_bytes(2))
                if is_port and sets_value(rule, end.address.packed):
                    yield Problem(
                        "translated_to_service",
                        "packets that a rule translates to the service are not balanced",
                        str(service.key),
                        f"{rule_name(base.table, chain, rule.handle)}; the dataplane is nftables",
                        "remove the rule, and add a virtual_server for the address and port that it matches",
                    )

    def _late_mark(self, service: Service) -> Iterator[Problem]:
        wanted = service.key.fwmark.to_bytes(4, sys.byteorder)
        for hook in (Hook.PREROUTING, Hook.INPUT):
            for base, chain, rule in self._rules_at(hook, service.key.family):
                is_late = hook is Hook.INPUT or (base.priority > DNAT_PRIORITY and not base.is_nat)
                if is_late and change_of(rule) is Change.MARK and sets_value(rule, wanted):
                    yield Problem(
                        "mark_too_late",
                        "a rule sets the mark after the nftables dataplane has looked for it",
                        str(service.key),
                        rule_name(base.table, chain, rule.handle),
                        "put the rule in a chain with `type filter hook prerouting priority -150`",
                    )
