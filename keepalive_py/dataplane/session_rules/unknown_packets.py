"""Rules that reject the packets for a routed local address that belong to no session. Pure.

A routed local address of FULLNAT is on none of the node's interfaces. The packets of a session have the
client's address by the time they are forwarded. All other packets would go back to the router, and to and fro
until their TTL ends. That includes the answers to the doctor's probes, which conntrack knows.

A segment that conntrack finds invalid may be a stray one of a live session, which a reset would end. Without
a session, a FIN or SYN is invalid, too; it gets a reset unless the session may be on another node.
"""

from __future__ import annotations

from collections.abc import Collection

from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Chain, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT
from keepalive_py.kernel_resources import Hooks
from keepalive_py.net import Address, Protocol, family_of


def table(addresses: Collection[Address], ranges: Collection[Network] | None) -> Objects:
    """`ranges`: the local addresses of all nodes, None without session replication."""
    built = Objects()
    is_new = rule.has_bits(rule.STATE, rule.STATE_NEW)
    rules = [rule.has_bits(rule.STATUS, rule.STATUS_SNAT | rule.STATUS_DNAT) + rule.ACCEPT]
    for family in sorted(set(map(family_of, addresses))):
        name = f"local{DIGIT[family]}"
        destination = rule.DESTINATION[family]
        built.sets[name] = Set((destination,))
        built.elements[name] = {local.packed: MEMBER for local in addresses if family_of(local) is family}
        rules.append(rule.only(family) + rule.load(destination) + rule.is_in(name) + rule.jump("unknown"))
    rules += [rule.goes_to(prefix) + rule.jump("unknown") for prefix in ranges or ()]
    tcp = rule.of_protocol(Protocol.TCP)
    udp = rule.of_protocol(Protocol.UDP)
    answers = [is_new + tcp + rule.RESET]
    if ranges is None:
        answers.append(tcp + rule.tcp_flags(0, rule.FIN | rule.SYN, equal=False) + rule.RESET)
        answers.append(udp + rule.PORT_UNREACHABLE)
    built.chains["unknown"] = Chain((*answers, rule.DROP))
    built.chains["forward"] = Chain(tuple(rules), Hooks.NO_SESSION)
    return built
