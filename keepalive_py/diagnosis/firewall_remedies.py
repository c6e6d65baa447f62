"""The commands of nft and iptables that let dropped packets pass. Pure.

A command opens the firewall no further than it has to. Its rule matches only the packets of the service, and
goes behind the operator's rules that deny some clients, on the way that the packets take to their drop.
Where no place is certainly safe, or a program generates the rules, the remedy has no command.

A *way* is a list of `Place`s: each jump or goto from which the packet has not come back, beginning in the
base chain, and then the place where it ends. That is a drop, or a return or an end that leads to the policy.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise, takewhile
from typing import Final, NamedTuple

from keepalive_py.diagnosis.firewall import Decision, Drop, Packet, Ruleset, decisions, later_choice
from keepalive_py.diagnosis.firewall_programs import advice_for_program
from keepalive_py.kernel.codecs.nft_rules import FAMILY_NAMES, Table
from keepalive_py.kernel.codecs.nft_trace import Event
from keepalive_py.kernel.codecs.nftables import ACCEPT, GOTO, JUMP, RETURN
from keepalive_py.net import Address, Family
from keepalive_py.plan.table import ServiceKey

IPTABLES: Final = ("filter", "mangle", "nat", "raw", "security")
IPTABLES_FAMILIES: Final = (2, 10)  # NFPROTO_IPV4, NFPROTO_IPV6
SAVE: Final = "and save the rule"  # or a reload of the firewall, or a boot, loses it

Decisions = dict[str, list[Decision]]  # by chain


class Match(NamedTuple):
    """The same test of packets, in the words of both programs."""

    family: Family
    nft: list[str]
    iptables: list[str]
    has_both_directions: bool = False


class Place(NamedTuple):
    """A rule, or with the handle 0 the end of a chain."""

    chain: str
    handle: int


def packets_like(packet: Packet, mark: int = 0) -> Match:
    """Match the source of an answer, or the destination of a request. Without an address, match `mark`."""
    side = "s" if packet.source else "d"
    address = packet.source or packet.target
    port = packet.source_port or packet.target_port
    match = Match(packet.family, [], [])
    if address:
        match.nft.extend((_ip(packet.family), f"{side}addr", str(address)))
        match.iptables.extend((f"-{side}", str(address)))
    elif mark:
        match.nft.extend(("meta", "mark", str(mark)))
        match.iptables.extend(("-m", "mark", "--mark", str(mark)))
    if packet.protocol:
        protocol = packet.protocol.name.lower()
        match.nft.extend((protocol, f"{side}port", str(port)) if port else ("meta", "l4proto", protocol))
        match.iptables.extend(("-p", protocol, f"--{side}port", str(port)) if port else ("-p", protocol))
    return match


def connections_of(key: ServiceKey) -> Match:
    """Match both directions of the tracked connections to a service that has an address, at any server."""
    assert key.endpoint is not None
    assert key.protocol is not None
    address = str(key.endpoint.address)
    protocol = key.protocol.name.lower()
    nft = ["ct", "original", _ip(key.family), "daddr", address, "meta", "l4proto", protocol]
    iptables = ["-p", protocol, "-m", "conntrack", "--ctorigdst", address]
    if port := key.endpoint.port:
        nft += ["ct", "original", "proto-dst", str(port)]
        iptables += ["--ctorigdstport", str(port)]
    return Match(key.family, nft, iptables, has_both_directions=True)


def too_big_errors(family: Family) -> Match:
    """Match the ICMP errors that ask for smaller packets."""
    if family is Family.INET:
        nft = ["icmp", "type", "destination-unreachable"]
        return Match(family, nft, ["-p", "icmp", "--icmp-type", "fragmentation-needed"])
    return Match(family, ["icmpv6", "type", "packet-too-big"], ["-p", "icmpv6", "--icmpv6-type", "2"])


def simulated_way(ruleset: Ruleset, drop: Drop) -> list[Place]:
    """Return the way of the clients that no rule singles out."""
    chain = drop.base.name
    by_chain = decisions(ruleset, drop.base.table, [chain], drop.packet)
    way = []
    while chain in by_chain:  # each chain is taken out, which ends a circle
        final = next((decision for decision in by_chain.pop(chain) if decision.is_final), None)
        way.append(Place(chain, final.handle if final else 0))
        chain = final.verdict.chain if final else ""
    return way


def traced_way(events: Sequence[Event]) -> list[Place]:
    """Return the way of a traced packet through the base chain that has ended it."""
    *earlier, last = events

    def is_of_last_base_chain(event: Event) -> bool:
        return (event.family, event.table) == (last.family, last.table) and event.verdict != ACCEPT

    stack: list[Event] = []  # the latest event of each chain that the packet is in
    passage = list(takewhile(is_of_last_base_chain, reversed(earlier)))[::-1]
    for event in [*passage, last] if last.handle else passage:  # without a handle, `last` is the policy
        chains = [outer.chain for outer in stack]
        if event.chain in chains:
            del stack[chains.index(event.chain) :]
        stack.append(event)
    way = []
    for event in stack:
        # A packet that meets the policy has come back from each jump, and has gone on to the chain's end.
        has_left_here = bool(last.handle) or event.verdict in (GOTO, RETURN)
        way.append(Place(event.chain, event.handle if has_left_here else 0))
        if not has_left_here:
            break
    return way or [Place(last.chain, 0)]


def accepting_remedy(
    ruleset: Ruleset,
    table: Table,
    way: Sequence[Place],
    packet: Packet,
    match: Match,
    client: Address | None = None,
) -> str:
    """Return the remedy that accepts `match` on a way.

    `packet` has what is the same for all clients, and `client` is the one whose packet was seen to go this
    way. If the firewall admits only some clients, by their address, their interface or a limit, it may have
    dropped that packet on purpose. The first command then admits only this client.
    """
    chains = [place.chain for place in way]
    if advice := advice_for_program(ruleset, table, chains, packet, meets_policy=not way[-1].handle):
        return advice
    by_chain = decisions(ruleset, table, chains, packet)
    place = _place_to_accept(by_chain, way)
    for_all = _command(ruleset, table, place, match)
    skipped = _chain_with_deny_list(by_chain, way[way.index(place) + 1 :])
    choices = (later_choice(ruleset, table, *each, packet) for each in _passable_places(by_chain, way))
    later = next(filter(None, choices), "")
    if client is not None:
        is_denied = _is_chosen(by_chain, way)
        on_any_interface = decisions(ruleset, table, chains, replace(packet, incoming=None))
        if is_denied or later or _admits_others(on_any_interface):
            for_client = _command(ruleset, table, place, _of_client(match, packet, client))
            remedy = f"the firewall admits only some clients; to admit {client}, run `{for_client}`"
            if is_denied or skipped or later:
                return f"{remedy}, {SAVE}"
            return f"{remedy}; or, if the service is public, run `{for_all}`, {SAVE}"
    if later:
        return f"exempt the service from this drop without accepting it, because {later} chooses clients"
    if skipped:
        return (
            f"accept the service in the chain {skipped}, behind its rules that deny clients; "
            "first check which other clients are sent to that chain"
        )
    return f"{for_all}  # {SAVE}"


def _passable_places(by_chain: Decisions, way: Sequence[Place]) -> list[Place]:
    """Return the places of a way whose next rule the packet would meet if it were not dropped."""
    return [
        place
        for place in way
        for decision in by_chain[place.chain]
        if decision.handle == place.handle and decision.verdict.code not in (GOTO, RETURN)
    ]


def _is_chosen(by_chain: Decisions, way: Sequence[Place]) -> bool:
    """Return whether a rule that leads to the drop tests the client's address, or a limit causes it."""
    for place in way:
        for decision in by_chain[place.chain]:
            if decision.handle == place.handle and (decision.tests_client or decision.has_limit):
                return True
            if decision.has_limit and decision.may_admit:
                return True
    return False


def _admits_others(by_chain: Decisions) -> bool:
    """Return whether the same packet may pass if it comes from another client, or on another interface."""
    return any(
        ((decision.tests_client or decision.has_limit) and decision.may_admit) or decision.tests_interface
        for of_chain in by_chain.values()
        for decision in of_chain
    )


def _denials_before(by_chain: Decisions, place: Place) -> list[Decision]:
    earlier = takewhile(lambda decision: decision.handle != place.handle, by_chain[place.chain])
    return [decision for decision in earlier if decision.may_deny]


def _chain_with_deny_list(by_chain: Decisions, way: Sequence[Place]) -> str:
    """Return the last chain of a way that first denies some clients, itself or in another chain, or ""."""
    for place in reversed(way):
        if any(each.tests_client or each.verdict.chain for each in _denials_before(by_chain, place)):
            return place.chain
    return ""


def _place_to_accept(by_chain: Decisions, way: Sequence[Place]) -> Place:
    """Return the place of a way before which the packets are to be accepted.

    It is in the base chain, unless a later chain first denies some clients: it must be behind those rules.
    It is never in a chain to which other rules send clients too, such as one that logs and drops.
    """
    chosen = way[0]
    for entry, place in pairwise(way):
        entries = {
            Place(chain, decision.handle)
            for chain, of_chain in by_chain.items()
            for decision in of_chain
            if decision.verdict.code in (JUMP, GOTO) and decision.verdict.chain == place.chain
        }
        if entries - {entry}:
            break
        if _denials_before(by_chain, place):
            chosen = place
    return chosen


def _of_client(match: Match, packet: Packet, client: Address) -> Match:
    """Narrow a match to one client."""
    if match.has_both_directions:
        nft = ["ct", "original", _ip(match.family), "saddr"]
        option = "--ctorigsrc"
    else:
        side = "d" if packet.source else "s"
        nft = [_ip(match.family), f"{side}addr"]
        option = f"-{side}"
    return match._replace(
        nft=[*nft, str(client), *match.nft], iptables=[*match.iptables, option, str(client)]
    )


def _command(ruleset: Ruleset, table: Table, before: Place, match: Match) -> str:
    chain, handle = before
    if _is_of_iptables(table, chain):
        handles = [rule.handle for rule in ruleset.rules(table, chain)]
        place = ["-I", chain, str(handles.index(handle) + 1)] if handle in handles else ["-A", chain]
        program = "iptables" if match.family is Family.INET else "ip6tables"
        return shlex.join([program, "-t", table.name, *place, *match.iptables, "-j", "ACCEPT"])
    words = ["nft", "insert" if handle else "add", "rule", FAMILY_NAMES[table.family], table.name, chain]
    if handle:
        words += ["handle", str(handle)]
    return shlex.join([*words, *match.nft, "accept"])


def _ip(family: Family) -> str:
    return "ip" if family is Family.INET else "ip6"


def _is_of_iptables(table: Table, chain: str) -> bool:
    """Guess whether iptables-nft manages a chain: it is in a standard table, and not named in lower case."""
    return table.name in IPTABLES and table.family in IPTABLES_FAMILIES and not chain.islower()
