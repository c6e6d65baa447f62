"""Finds clients that the host's filters at the hook `input` would deny, but that are served all the same.

With plain IPVS, an operator can restrict a service by rules at `input`. The packets of the nftables dataplane
and of the FULLNAT kernel do not pass that hook, so such rules silently stop working. This module reports a
problem unless it can show that `input` would admit every client that is served.

`differences` calls `InputFilters.bypassed` for a service. `NodeChecks` supplies the host's ruleset and links.
No packet is sent: a `Simulation` interprets the ruleset for one client address, and also finds the next
address that a rule could treat differently. So the rule `ip saddr 10.1.0.0/16 drop` takes at most three
attempts: 1.0.0.0 (the lowest possible client), 10.1.0.0 and 10.2.0.0.

A simulation cannot decide every rule. So its `drop` returns what certainly drops a packet, and its
`possible_drop` names a rule that may do so.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Final, NamedTuple

from keepalive_py.dataplane.access.policy import Policies, Policy, Span, without
from keepalive_py.diagnosis.firewall import (
    NEW,
    TO_LOCAL,
    Drop,
    Hook,
    Packet,
    Simulation,
    chains_at,
    decisions,
    dropping,
)
from keepalive_py.diagnosis.firewall_programs import FIREWALLD
from keepalive_py.diagnosis.host import ANY_CLIENT
from keepalive_py.diagnosis.node_checks import PATCHED_PRIORITY, NodeChecks, dropped_from_outside
from keepalive_py.diagnosis.services import Service
from keepalive_py.errors import FeatureMissing
from keepalive_py.kernel.iptables_legacy import input_filters
from keepalive_py.net import Family
from keepalive_py.problem import Problem, Severity

MAX_ATTEMPTS: Final = 1000  # for one service
UNUSED_PORT: Final = 4  # unassigned by IANA
# The kernel forwards no packet from these.
MARTIAN_SOURCES: Final = {
    Family.INET: ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/4", "255.255.255.255/32"),
    Family.INET6: ("::/127", "fe80::/10", "ff00::/8"),
}
# A part of the remedy in `bypassed`. It is left out for the FULLNAT kernel.
ACCESS_LIST_ADVICE: Final = "the clients in an allow_address_group or deny_address_group of it, or "


class Denial(NamedTuple):
    """A rule that denies a client at `input`, certainly or possibly.

    It `is_by_zone` if the client's zone of firewalld merely lacks the port, and has others.
    """

    evidence: str
    is_certain: bool = False
    is_by_zone: bool = False


class InputFilters:
    """The search for such clients. The methods block, and raise KeepaliveError and OSError."""

    def __init__(self, checks: NodeChecks, access_policies: Policies) -> None:
        self._checks = checks
        self._access_policies = access_policies
        self._legacy_tables = cache(input_filters)
        self._admitted: dict[tuple[Policy, Family], list[Span]] = {}

    def bypassed(self, service: Service) -> Iterator[Problem]:
        """Yield at most one problem: that the service has clients which `input` denies, or may deny."""
        if service.vs.bypass_input_filter or self._access_policies.config.global_defs.bypass_input_filter:
            return
        denial = _strongest(self._denials(service))
        if denial is None:
            return
        what = f"clients that the firewall {'denies' if denial.is_certain else 'may deny'} are served"
        evidence = f"{denial.evidence}, but {self._checks.dataplane_label} does not pass `input`"
        # If the firewall closes this port to everybody on all addresses, the rule may never have been meant
        # for the service. That is only a warning.
        is_critical = denial.is_certain and not (
            self._is_port_closed_to_all(service)
            or self._is_port_unknown_to_firewalld(service)
            or (denial.is_by_zone and self._is_public(service))
        )
        severity = Severity.CRITICAL if is_critical else Severity.WARNING
        list_advice = "" if self._checks.has_fullnat_patches else ACCESS_LIST_ADVICE
        # `early_chain` names a chain that this dataplane's packets do pass.
        remedy = (
            f"admit the service in `input`; put {list_advice}the rule in {self._checks.early_chain};"
            " or set `bypass_input_filter`"
        )
        yield Problem("filter_bypassed", what, str(service.key), evidence, remedy, severity)

    def _is_port_closed_to_all(self, service: Service) -> bool:
        to_any_address = replace(_at_input(self._request(service)), target=None)
        return bool(dropped_from_outside(self._checks.ruleset, self._checks.host, Hook.INPUT, to_any_address))

    def _is_port_unknown_to_firewalld(self, service: Service) -> bool:
        """Return whether only firewalld filters, no rule of it names the port, and a zone keeps it closed.

        Other zones may admit everything, as `trusted` does for the link or the addresses of the servers.
        """
        ruleset = self._checks.ruleset
        request = replace(_at_input(self._request(service)), target=None)
        bases = [
            base for base in chains_at(ruleset, Hook.INPUT, request) if ruleset.rules(base.table, base.name)
        ]
        to_unused_port = replace(request, target_port=UNUSED_PORT)
        for base in bases:
            if base.table.name != FIREWALLD:
                return False
            decide = partial(decisions, ruleset, base.table, [base.name])
            if decide(request) != decide(to_unused_port):
                return False
        from_outside = replace(request, source=ANY_CLIENT[service.key.family])
        return any(
            dropping(ruleset, Hook.INPUT, replace(from_outside, incoming=(link.ifindex, link.name)))
            for link in self._checks.host.links.values()
            if link.is_up
        )

    def _is_public(self, service: Service) -> bool:
        """Return whether `input` admits a client from the internet, on the link of the default route."""
        client = ANY_CLIENT[service.key.family]
        route = self._checks.host.route(client)
        if route is None:
            return False
        link = (route.link.ifindex, route.link.name)
        request = replace(_at_input(self._request(service)), source=client, incoming=link)
        return not dropping(self._checks.ruleset, Hook.INPUT, request)

    def _request(self, service: Service) -> Packet:
        return replace(self._checks.first_packet(service), state=NEW)

    def _denials(self, service: Service) -> Iterator[Denial]:
        """Yield a denial for each range of served clients that `input` may drop, or that is unknown."""
        for name in self._legacy_tables(service.key.family):  # their rules are not simulated
            yield Denial(f"iptables-legacy filters INPUT in the table {name}")
        try:
            request = self._request(service)
        except FeatureMissing:  # no nftables
            return
        if any(chains_at(self._checks.ruleset, Hook.INPUT, request)):
            yield from self._try_clients(service, request)

    def _try_clients(self, service: Service, request: Packet) -> Iterator[Denial]:
        """Simulate `request` from one client of each range that the rules tell apart, in ascending order."""
        spans = self._admitted_ranges(service)
        links = [link for link in self._checks.host.links.values() if link.is_up and not link.is_loopback]
        address_class = IPv4Address if service.key.family is Family.INET else IPv6Address
        attempts = 0
        client_number = _lowest_address_from(0, spans)
        while client_number is not None:
            client = address_class(client_number)
            simulation = Simulation(self._checks.ruleset)
            for link in links:
                attempts += 1
                if attempts > MAX_ATTEMPTS:
                    yield Denial("the firewall tells too many clients apart to try them all")
                    return
                packet = replace(request, source=client, incoming=(link.ifindex, link.name))
                yield from _denials_of_packet(
                    simulation, service, packet, f"{client} on {link.name}", self._checks.has_fullnat_patches
                )
                # No rule has looked at the interface, so the other interfaces would give the same result.
                if not simulation.has_read_interface:
                    break
            # `next_source` is infinite if the rules treat all higher addresses like this one.
            client_number = _lowest_address_from(simulation.next_source, spans)

    def _admitted_ranges(self, service: Service) -> list[Span]:
        """Return the addresses that the service's access lists admit, as half-open ranges of numbers."""
        policy = self._access_policies.of(service.vs)
        family = service.key.family
        if (policy, family) not in self._admitted:
            networks = map(ip_network, MARTIAN_SOURCES[family])
            impossible = [(int(network[0]), int(network[-1]) + 1) for network in networks]
            self._admitted[policy, family] = without(
                self._access_policies.admitted(policy, family), impossible
            )
        return self._admitted[policy, family]


def _strongest(denials: Iterator[Denial]) -> Denial | None:
    """Return the first certain denial, or else the first by a zone, or else the first possible one."""
    strongest: Denial | None = None
    for denial in denials:
        if denial.is_certain and not denial.is_by_zone:
            return denial
        if strongest is None or (denial.is_certain and not strongest.is_certain):
            strongest = denial
    return strongest


def _lowest_address_from(minimum: float, spans: list[Span]) -> int | None:
    """Return the lowest address in the sorted, half-open `spans` that is not below `minimum`, or None."""
    index = bisect(spans, minimum, key=lambda span: span[1])  # the first span that ends after `minimum`
    if index == len(spans):
        return None
    span_start, _ = spans[index]
    return max(int(minimum), span_start)


def _at_input(packet: Packet) -> Packet:
    """Return the packet as IPVS would get it: for this host, and not translated."""
    return replace(packet, status=0, target_type=TO_LOCAL)  # `status` has conntrack's bits, such as DNAT


def _is_dropped_at_forward(simulation: Simulation, service: Service, packet: Packet) -> bool:
    """Return whether `forward` drops the packet, whichever server it is translated to."""
    for server in service.servers:
        port = server.endpoint.port or packet.target_port
        translated = replace(packet, target=server.endpoint.address, target_port=port)
        if not simulation.drop(Hook.FORWARD, translated):
            return False
    return True


def _is_by_zone(simulation: Simulation, drop: Drop) -> bool:
    """Return whether firewalld drops a packet like that to any unused port, and admits its client to some."""
    if drop.base.table.name != FIREWALLD:
        return False
    unused = simulation.drop(Hook.INPUT, replace(drop.packet, target_port=UNUSED_PORT))
    if unused is None or unused.rule != drop.rule:
        return False
    return not simulation.drop(Hook.INPUT, replace(drop.packet, target_port=0))


def _denials_of_packet(
    simulation: Simulation, service: Service, packet: Packet, client: str, has_fullnat_patches: bool
) -> Iterator[Denial]:
    """Yield a denial if `input` may drop the packet, unless a hook that it does pass drops it anyway."""
    rule = simulation.possible_drop(Hook.INPUT, _at_input(packet))
    if not rule:
        return
    # The FULLNAT kernel takes the packet within `prerouting`, so only the chains before that count.
    if has_fullnat_patches:
        if simulation.drop(Hook.PREROUTING, packet, before=PATCHED_PRIORITY):
            return
    elif simulation.drop(Hook.PREROUTING, packet) or _is_dropped_at_forward(simulation, service, packet):
        return
    drop = simulation.drop(Hook.INPUT, _at_input(packet))
    if drop:
        yield Denial(
            f"{drop.rule} denies {client}", is_certain=True, is_by_zone=_is_by_zone(simulation, drop)
        )
    else:
        yield Denial(f"{rule} may deny {client}")
