"""The timeouts of connection tracking for the sessions of the services. Pure.

A translated session must last as long as in IPVS, which deletes the tracked connection with its own.
A closed one needs its entry only for a FIN that is sent again, because `local_ports` keeps its port from
returning soon. Privileged ports do not take turns, so their connections keep the time of the host.

With FULLNAT, IPVS leaves the connections of all services in conntrack. That sees no reply of DR and TUN, so
the packets after the SYN would be invalid for a firewall. If the entry of the SYN expires at once, they are
new, as they are without FULLNAT; with `notrack` a firewall that accepts new connections would drop them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keepalive_py.config.model import LvsTimeouts
from keepalive_py.dataplane.session_rules.service_sets import add_service_sets
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_frame import KINDS
from keepalive_py.kernel.codecs.nft_objects import Chain, Objects, Timeouts
from keepalive_py.kernel_resources import Hooks
from keepalive_py.net import Protocol
from keepalive_py.plan.table import ServiceKey
from keepalive_py.sessions.port_usage import FIRST_PORT, closed_time

DIRECT_TIMEOUT: Final = 10  # s; an entry without replies serves nothing, and is made again by any packet
# enum ctattr_timeout_tcp, ctattr_timeout_udp
SYN_SENT, SYN_RECV, ESTABLISHED, FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE = range(1, 9)
RETRANSMITTED, UNACKNOWLEDGED = 10, 11
CLOSING: Final = (FIN_WAIT, CLOSE_WAIT, LAST_ACK, TIME_WAIT, CLOSE)
UNREPLIED, REPLIED = 1, 2
# The kernel's settings for these states, below net.netfilter.nf_conntrack_tcp_timeout_.
TCP_SETTINGS: Final = {
    SYN_SENT: "syn_sent", SYN_RECV: "syn_recv", ESTABLISHED: "established", FIN_WAIT: "fin_wait",
    CLOSE_WAIT: "close_wait", LAST_ACK: "last_ack", TIME_WAIT: "time_wait", CLOSE: "close",
    RETRANSMITTED: "max_retrans", UNACKNOWLEDGED: "unacknowledged",
}  # fmt: skip
# Their defaults, for the time before conntrack is loaded.
TCP_DEFAULTS: Final = dict(zip(TCP_SETTINGS, (120, 60, 432_000, 120, 60, 30, 120, 10, 300, 300), strict=True))


def for_udp(seconds: int) -> Timeouts:
    return Timeouts(Protocol.UDP, ((UNREPLIED, seconds), (REPLIED, seconds)))


def for_tcp(ipvs: LvsTimeouts | None, settings: dict[int, int]) -> Timeouts:
    """Return the kernel's `settings`, raised to those of IPVS. An entry that awaits an acknowledgement lasts
    like any other: with the time of IPVS, session replication would take it for a copy."""
    seconds = dict(settings)
    if ipvs is not None:
        idle = max(settings[ESTABLISHED], ipvs.tcp)
        seconds |= dict.fromkeys((ESTABLISHED, RETRANSMITTED, UNACKNOWLEDGED), idle)
        seconds |= {state: max(settings[state], ipvs.tcpfin) for state in (FIN_WAIT, CLOSE_WAIT)}
    return Timeouts(Protocol.TCP, tuple(seconds.items()))


def shortened(policy: Timeouts) -> Timeouts:
    seconds = (
        (state, closed_time(value) if state == TIME_WAIT else value) for state, value in policy.seconds
    )
    return policy._replace(seconds=tuple(seconds))


def table(
    translated: Iterable[ServiceKey],
    timeouts: Iterable[Timeouts],
    direct: Iterable[ServiceKey],
    privileged: Timeouts | None = None,
) -> Objects:
    """TCP from privileged ports gets its own timeouts, or else those of the host."""
    built = Objects()

    def apply(each: Timeouts) -> bytes:
        name = "_".join((Protocol(each.protocol).name.lower(), *(str(value) for _, value in each.seconds)))
        built.timeouts[name] = each
        return rule.set_timeouts(name) + rule.ACCEPT

    by_protocol = {each.protocol: each for each in timeouts}
    keys = (key for key in translated if key.protocol is None or key.protocol in by_protocol)
    translated_sets = dict(add_service_sets(built, "translated", keys))
    is_privileged, rules = rule.load(rule.SOURCE_PORT) + rule.is_below(FIRST_PORT.to_bytes(2)), []
    for kind, name in translated_sets.items():
        for protocol in filter(by_protocol.__contains__, kind.protocols):
            only, policy = rule.only(kind.family, protocol), by_protocol[protocol]
            is_ours = rule.load(*kind.in_connection) + rule.is_in(name)
            if protocol is Protocol.TCP:
                rules.append(
                    only + is_privileged + is_ours + (apply(privileged) if privileged else rule.ACCEPT)
                )
            rules.append(only + is_ours + apply(policy))
    if rules:
        built.chains["translated"] = Chain(tuple(rules), Hooks.SET_TIMEOUTS)

    keys = (key for key in direct if key.protocol in (Protocol.TCP, None))
    direct_sets = dict(add_service_sets(built, "direct", keys))
    if not direct_sets:
        return built
    at_once = Timeouts(Protocol.TCP, ((SYN_SENT, 0),))
    states = (SYN_SENT, RETRANSMITTED, UNACKNOWLEDGED, ESTABLISHED, FIN_WAIT, CLOSE_WAIT)
    brief = Timeouts(Protocol.TCP, tuple((state, DIRECT_TIMEOUT) for state in states))
    rules = [rule.has_bits(rule.STATUS, rule.STATUS_CONFIRMED) + rule.ACCEPT]
    for kind in (kind for kind in KINDS.values() if Protocol.TCP in kind.protocols):  # in the order of IPVS
        key = rule.only(kind.family, Protocol.TCP) + rule.load(*kind.in_packet)
        if kind in translated_sets:
            rules.append(key + rule.is_in(translated_sets[kind]) + rule.ACCEPT)
        if kind in direct_sets:
            is_direct = key + rule.is_in(direct_sets[kind])
            rules += [
                is_direct + rule.tcp_flags(rule.SYN, rule.SYN) + apply(at_once),
                is_direct + apply(brief),
            ]
    built.chains["direct"] = Chain(tuple(rules), Hooks.DIRECT_TIMEOUTS)
    return built
