"""Segments that conntrack finds invalid, such as one beyond the window. Pure.

nf_tables does not translate them. The stack that gets one would answer with a reset that ends the connection.
So they are dropped. NAT by IPVS passes them on, and the receiver drops them. They are marked as untracked,
or conntrack would take them for a new connection on their way out, and give them another port.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from keepalive_py.dataplane.session_rules.service_sets import add_service_sets
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects
from keepalive_py.kernel_resources import Hooks
from keepalive_py.net import Address, Endpoint, Protocol, family_of
from keepalive_py.plan.table import ServiceKey


def table(
    services: Iterable[ServiceKey],
    local: Collection[Address],
    servers: Collection[Endpoint],
    passed: Iterable[ServiceKey] = (),
) -> Objects:
    """`local`: the local addresses of FULLNAT. `servers`: those of NAT with nftables. `passed`: the
    services of NAT with IPVS."""
    built = Objects()
    # A SYN cannot end a connection, and the answer to one is invalid if the node sees only that direction.
    is_stray = rule.has_bits(rule.STATE, rule.STATE_INVALID) + rule.of_protocol(Protocol.TCP)
    is_stray += rule.tcp_flags(0, rule.SYN)
    own = [key for key in services if key.protocol in (Protocol.TCP, None)]
    own += [ServiceKey(family_of(each), Protocol.TCP, Endpoint(each, 0)) for each in local]
    behind = [ServiceKey(each.family, Protocol.TCP, each) for each in servers]
    for name, hook, keys in (("input", Hooks.STRAY_IN, own), ("forward", Hooks.STRAY_FORWARD, behind)):
        rules = []
        for kind, found in add_service_sets(built, name, keys):
            source = (rule.SOURCE[kind.family], rule.SOURCE_PORT)[: len(kind.in_packet)]
            key = rule.load(*(kind.in_packet if keys is own else source))
            rules.append(rule.only(kind.family, Protocol.TCP) + key + rule.is_in(found) + rule.DROP)
        if rules:
            built.chains[f"{name}_stray"] = Chain(tuple(rules))
            built.chains[name] = Chain((is_stray + rule.jump(f"{name}_stray"),), hook)
    if rules := [
        rule.only(kind.family, Protocol.TCP) + rule.load(*kind.in_packet) + rule.is_in(found) + rule.NOTRACK
        for kind, found in add_service_sets(built, "passed", passed)
    ]:
        built.chains["passed_stray"] = Chain(tuple(rules))
        built.chains["passed"] = Chain((is_stray + rule.jump("passed_stray"),), Hooks.STRAY_PASSED)
    return built
