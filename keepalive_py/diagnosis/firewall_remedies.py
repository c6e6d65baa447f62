"""The commands of nft and iptables that let dropped packets pass. Pure.

A command opens the firewall no further than it has to. Its rule matches only the packets of the service, and
goes directly before the rule that drops them, so the operator's earlier rules still deny their clients.
"""

from __future__ import annotations

import shlex
from typing import Final, NamedTuple

from keepalive_py.diagnosis.firewall import Packet, Ruleset
from keepalive_py.kernel.codecs.nft_rules import FAMILY_NAMES, Table
from keepalive_py.net import Family
from keepalive_py.plan.table import ServiceKey

IPTABLES: Final = ("filter", "mangle", "nat", "raw", "security")
IPTABLES_FAMILIES: Final = (2, 10)  # NFPROTO_IPV4, NFPROTO_IPV6


class Match(NamedTuple):
    """The same test of packets, in the words of both programs."""

    family: Family
    nft: list[str]
    iptables: list[str]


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
    return Match(key.family, nft, iptables)


def too_big_errors(family: Family) -> Match:
    """Match the ICMP errors that ask for smaller packets."""
    if family is Family.INET:
        nft = ["icmp", "type", "destination-unreachable"]
        return Match(family, nft, ["-p", "icmp", "--icmp-type", "fragmentation-needed"])
    return Match(family, ["icmpv6", "type", "packet-too-big"], ["-p", "icmpv6", "--icmpv6-type", "2"])


def accepting_command(ruleset: Ruleset, table: Table, chain: str, handle: int, match: Match) -> str:
    """Return the command that accepts packets before the rule `handle`; with 0, before the chain's policy."""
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
    """Guess whether iptables-nft manages a chain: it is in a standard table, and not named in lower case, or
    is one of ufw's."""
    is_named_so = not chain.islower() or chain.startswith("ufw")
    return table.name in IPTABLES and table.family in IPTABLES_FAMILIES and is_named_so
