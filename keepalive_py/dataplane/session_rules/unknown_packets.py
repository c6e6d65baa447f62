"""Packets for a local address that is routed to the node, and on none of its interfaces. Pure.

Those of a session have the client's address when they are forwarded. The others would go back to the router,
and to and fro until their TTL ends. That includes the answers to the doctor's probes, which conntrack knows.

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
        name, destination = f"local{DIGIT[family]}", rule.DESTINATION[family]
        built.sets[name] = Set((destination,))
        built.elements[name] = {each.packed: MEMBER for each in addresses if family_of(each) is family}
        rules.append(rule.only(family) + rule.load(destination) + rule.is_in(name) + rule.jump("unknown"))
    rules += [rule.goes_to(prefix) + rule.jump("unknown") for prefix in ranges or ()]
    tcp, udp = (rule.of_protocol(protocol) for protocol in (Protocol.TCP, Protocol.UDP))
    answers = [is_new + tcp + rule.RESET]
    if ranges is None:
        answers.append(tcp + rule.tcp_flags(0, rule.FIN | rule.SYN, equal=False) + rule.RESET)
        answers.append(udp + rule.PORT_UNREACHABLE)
    built.chains["unknown"] = Chain((*answers, rule.DROP))
    built.chains["forward"] = Chain(tuple(rules), Hooks.NO_SESSION)
    return built
