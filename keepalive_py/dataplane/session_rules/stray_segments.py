"""Rules for stray TCP segments: those that conntrack finds invalid, such as one beyond the window. Pure.

nf_tables does not translate such a segment. The host that gets it untranslated would answer with a reset that
ends the connection, so the rules drop it.

NAT by IPVS is different: it translates stray segments and passes them on, and the receiver ignores them. For
those services the rules mark the segment as untracked. Otherwise conntrack would take it for a new connection
on its way out, and give it another port.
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
    """Return the table.

    - `services` are the services whose stray segments are dropped.
    - `local` are the local addresses of FULLNAT.
    - `servers` are the real servers of plain NAT with the nftables dataplane.
    - `passed` are the services of NAT with IPVS, whose stray segments pass untracked.
    """
    built = Objects()
    # Segments with SYN are exempt. They cannot end a connection, and a good SYN-ACK is invalid too if the
    # node has not seen its SYN.
    is_stray = rule.has_bits(rule.STATE, rule.STATE_INVALID) + rule.of_protocol(Protocol.TCP)
    is_stray += rule.tcp_flags(0, rule.SYN)
    # The protocol None is that of a service by firewall mark, and the port 0 stands for all ports.
    own = [key for key in services if key.protocol in (Protocol.TCP, None)]
    own += [ServiceKey(family_of(address), Protocol.TCP, Endpoint(address, 0)) for address in local]
    behind = [ServiceKey(server.family, Protocol.TCP, server) for server in servers]
    # A segment for the node is recognized by its destination, and a forwarded reply by its source.
    for name, hook, keys in (("input", Hooks.STRAY_IN, own), ("forward", Hooks.STRAY_FORWARD, behind)):
        rules = []
        for kind, set_name in add_service_sets(built, name, keys):
            # `in_packet` has the fields that select a service, such as the destination address with or
            # without the port. `source` has as many fields of the source.
            source = (rule.SOURCE[kind.family], rule.SOURCE_PORT)[: len(kind.in_packet)]
            fields = kind.in_packet if keys is own else source
            is_listed = rule.load(*fields) + rule.is_in(set_name)
            rules.append(rule.only(kind.family, Protocol.TCP) + is_listed + rule.DROP)
        if rules:
            built.chains[f"{name}_stray"] = Chain(tuple(rules))
            built.chains[name] = Chain((is_stray + rule.jump(f"{name}_stray"),), hook)

    rules = []
    for kind, set_name in add_service_sets(built, "passed", passed):
        is_listed = rule.load(*kind.in_packet) + rule.is_in(set_name)
        rules.append(rule.only(kind.family, Protocol.TCP) + is_listed + rule.NOTRACK)
    if rules:
        built.chains["passed_stray"] = Chain(tuple(rules))
        built.chains["passed"] = Chain((is_stray + rule.jump("passed_stray"),), Hooks.STRAY_PASSED)
    return built
