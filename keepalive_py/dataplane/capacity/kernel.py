"""The kernel's side of the capacity. The functions block, work in the thread's network namespace, and raise
KeepaliveError and OSError."""

from __future__ import annotations

import os
from collections.abc import Container
from typing import Final

from keepalive_py.config.model import Config, LvsTimeouts
from keepalive_py.dataclasses import replace
from keepalive_py.dataplane import flows
from keepalive_py.dataplane.capacity import eviction
from keepalive_py.dataplane.capacity.usage import CONNTRACK, Usage, with_resting_ports
from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.dataplane.session_rules import timeouts
from keepalive_py.dataplane.session_rules.wanted import policies
from keepalive_py.dataplane.session_rules.writer import read_tcp_settings
from keepalive_py.dataplane.table_sizes import enlarge
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.net import Protocol
from keepalive_py.sessions import kernel as sessions
from keepalive_py.sessions.port_usage import (
    AddressUsage,
    address_usage,
    may_be_crowded,
    parse_conntrack_failures,
)

ENTRY_BYTES: Final = 512  # with its buckets, and its element in the set of open ports
MIN_SAMPLE, MAX_SAMPLE = 2000, 20_000  # entries; between them, one in a hundred


def read_conntrack() -> Usage:
    return Usage(*sessions.conntrack_entries(), parse_conntrack_failures(sessions.conntrack_statistics()))


def read_addresses(local: Container[bytes]) -> tuple[tuple[AddressUsage, ...], AddressUsage | None]:
    """Estimate the use of these local addresses from a sample: `addresses` and `resting` of a `Usage`."""
    if sessions.has_kernel_fullnat():
        ports = sessions.local_ports()
        is_crowded = may_be_crowded(sessions.services(), ports)
        return tuple(address_usage(sessions.read(), ports) if is_crowded else ()), None
    size = min(max(MIN_SAMPLE, sessions.conntrack_entries()[0] // 100), MAX_SAMPLE)
    sample, scale = sessions.sample(size)
    sample = [each for each in sample if each.local in local]
    addresses = tuple(
        replace(
            each, sessions=round(each.sessions * scale),
            busiest_sessions=min(each.ports, round(each.busiest_sessions * scale)),
        )
        for each in address_usage(sample)
    )  # fmt: skip
    return addresses, with_resting_ports(sample, scale)


def grow(usage: Usage, percent: int) -> str:
    """Double the limit of conntrack, within this share of the memory. Return "", or else the remedy."""
    command = f"`sysctl -w net.netfilter.nf_conntrack_max={2 * usage.limit}` on the host"
    most = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * percent // 100 // ENTRY_BYTES
    if usage.limit >= most - 1:
        return f"raise `conntrack_memory` in global_defs, or run {command}"
    try:
        enlarge(min(usage.limit, most // 2))
    except (KeepaliveError, OSError):  # as in a container
        return f"run {command}"
    return ""


def evict(known: eviction.Timeouts, *, for_conntrack: bool) -> dict[str, int]:
    """Delete the idlest sessions of the services, and return their number by the resource that was short."""
    services = sessions.services()
    found = list(filter(services.has, sessions.tracked()))
    entries, limit = sessions.conntrack_entries()  # the reading has removed those that had expired
    excess = entries - int(eviction.TARGET_RATIO[CONNTRACK] * limit) if for_conntrack else 0
    chosen = eviction.choose(found, known, excess, sessions.local_ports())
    flows.delete([flow for each in chosen.values() for flow in each])
    return {resource: len(each) for resource, each in chosen.items()}


def read_timeouts(config: Config, ipvs: LvsTimeouts | None, earlier: eviction.Timeouts) -> eviction.Timeouts:
    """An entry has our timeouts, or those of the host if it is older than their table. It has the
    `earlier` ones if its last packet came before they were changed."""
    host = read_tcp_settings()
    tcp, udp = policies(config, ipvs, host)
    found: dict[tuple[int, str], list[int]] = {}
    for state in range(timeouts.SYN_SENT, timeouts.CLOSE + 1):
        causes = (state, timeouts.RETRANSMITTED, timeouts.UNACKNOWLEDGED)
        policies_of_tcp = (host, dict(tcp.seconds), dict(timeouts.shortened(tcp).seconds))
        seconds = {min(each[state], each[cause]) for each in policies_of_tcp for cause in causes}
        found[Protocol.TCP, TCP_STATES[state]] = sorted(seconds)
    of_host = (
        int(read_sysctl(f"net/netfilter/nf_conntrack_udp_timeout{end}") or 0) for end in ("", "_stream")
    )
    of_udp = sorted({*of_host, *dict(udp.seconds).values()})
    found |= {(Protocol.UDP, state): of_udp for state in ("ANSWERED", "UNANSWERED")}
    return {state: sorted({*seconds, *earlier.get(state, ())}) for state, seconds in found.items()}
