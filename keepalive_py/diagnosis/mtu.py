"""Find clients that do not learn the MTU of a tunnel.

IPVS answers a packet that does not fit into the tunnel with an ICMP error. That is no fault: a client that
gets it sends smaller packets from then on. One that does not get it repeats the same packet.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.dataplane.interface import Counters
from keepalive_py.diagnosis.path_checks import Path
from keepalive_py.diagnosis.prober import Prober
from keepalive_py.diagnosis.report import Finding, Step, failed, passed, untested
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.net import Family
from keepalive_py.problem import Problem, Severity
from keepalive_py.wire.probes import IP_HEADER, TCP_HEADER

MIN_ERRORS_PER_CONNECTION: Final = 3


def errors_sent(family: Family) -> int:
    """Return how many packets this host has answered as too big; for IPv4, as unreachable for any reason."""
    if family is Family.INET6:
        words = (thread_net() / "snmp6").read_text().split()
        return int(words[words.index("Icmp6OutPktTooBigs") + 1])
    names, values = (
        line.split() for line in (thread_net() / "snmp").read_text().splitlines() if "Icmp:" in line
    )
    return int(values[names.index("OutDestUnreachs")])


def are_mostly_too_big(counters: Counters, errors: int, mtu: int) -> bool:
    """Return whether the service's traffic looks like repetitions of packets that do not fit the tunnel.

    That is so if the errors amount to several packets per connection, and to half of the received bytes. The
    bytes include refused packets, because IPVS counts a packet before it refuses it.
    """
    # `errors` counts for the whole host. This service cannot have caused more than it got large packets.
    refused = min(errors, counters.bytes_in // mtu)
    is_repeated = counters.connections > 0 and refused >= MIN_ERRORS_PER_CONNECTION * counters.connections
    return is_repeated and 2 * refused * mtu >= counters.bytes_in


def tunnel_finding(path: Path, prober: Prober, counters: Counters | None, is_stalled: bool) -> Finding:
    """Return the finding about a tunnel's MTU. `is_stalled` says that most connections are still open."""
    key = path.service.key
    size = path.client_packet_size(prober)
    if size <= path.mtu:
        return passed(Step.MTU, "the packets of clients fit into the tunnel")
    errors = errors_sent(key.family)
    severity = Severity.WARNING
    if key.endpoint in prober.ignoring_mtu:
        evidence = f"{prober.ignoring_mtu[key.endpoint]} repeats a packet that this node answered as too big"
        severity = Severity.CRITICAL
    elif counters is not None and is_stalled and are_mostly_too_big(counters, errors, path.mtu):
        evidence = (
            f"this node sent {errors} ICMP errors, and the service had {counters.connections} connections"
        )
    else:
        return untested(Step.MTU, f"clients have to learn the tunnel's MTU of {path.mtu} by ICMP")
    mss = path.mtu - IP_HEADER[4 if key.family is Family.INET else 6] - TCP_HEADER
    problem = Problem(
        "tunnel_mtu",
        f"packets above the tunnel's MTU of {path.mtu} are lost: ICMP errors do not reach the clients",
        str(key),
        evidence,
        f"let ICMP pass to the clients; or on the servers: ip route change default via GATEWAY advmss {mss}",
        severity,
    )
    return failed(Step.MTU, problem, is_seen=True)
