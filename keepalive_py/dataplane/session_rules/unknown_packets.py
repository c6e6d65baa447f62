"""Rules that reject the packets for a routed local address that belong to no session. Pure.

A routed local address of FULLNAT is on none of the node's interfaces. A packet that belongs to a session has
been translated to the client's address by the time it is forwarded. Any other packet for that address would
go back to the router, and bounce between the two until its TTL ends. That includes the answers to the probes
of `keepalive-ctl doctor`, although conntrack knows those.

- A TCP segment that conntrack takes for a new connection gets a reset.
- A segment that conntrack finds invalid is dropped silently. It may be a stray segment of a live session,
  which a reset would end.
- A FIN or SYN without a session is invalid too, but gets a reset, and a datagram gets "port unreachable".
  With session replication both are dropped silently, because their session may be on another node.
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
    """Return the table for these routed local addresses.

    `ranges` has the local addresses of all nodes with session replication, and is None without it.
    """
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
