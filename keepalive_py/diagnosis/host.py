"""Settings, counters and programs of the calling thread's network namespace."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

from keepalive_py.dataplane.fullnat.sysctl import SETTINGS, dotted, read_sysctl
from keepalive_py.diagnosis.blockers import may_serve_clients
from keepalive_py.kernel.listeners import LISTENING, Listener, listeners
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.kernel.route_entries import RouteEntries, RouteEntry
from keepalive_py.net import Family

# Addresses for documentation, whose route is the default route. Nothing is sent to them.
ANY_CLIENT: Final = {
    Family.INET: ip_address("203.0.113.254"),
    Family.INET6: ip_address("2001:db8:ffff::fffe"),
}


def sysctl_command(family: Family, name: str, value: int, *links: str) -> str:
    """Return the command that sets `name` on these interfaces. In a key, a dot in their names becomes a
    slash.
    """
    keys = (f"{dotted(SETTINGS[family])}.{link.replace('.', '/')}.{name}={value}" for link in links)
    return shlex.join(["sysctl", "-w", *keys])


def default_routes(families: Iterable[Family]) -> dict[Family, RouteEntry | None]:
    """Return for each family the route that answers to clients take, or None."""
    with contextlib.closing(RouteEntries()) as routes:
        return {family: routes.entry(ANY_CLIENT[family]) for family in families}


def local_programs() -> frozenset[Listener]:
    """Return the listening sockets that may have clients of their own."""
    programs: set[Listener] = set()
    for protocol in LISTENING:
        programs.update(filter(may_serve_clients, listeners(protocol)))
    return frozenset(programs)


def full_conntrack() -> tuple[str, str, str, str] | None:
    """Return a problem's kind, text, evidence and remedy if the conntrack table is 99% full; else None.

    The kernel then drops new connections, which looks as if a firewall did.
    """
    count, limit = (int(read_sysctl(f"net/netfilter/nf_conntrack_{name}") or 0) for name in ("count", "max"))
    if not limit or count < 0.99 * limit:
        return None
    what = "the conntrack table is full"
    remedy = "raise net.netfilter.nf_conntrack_max"
    return "conntrack_full", what, f"it has {count} of at most {limit} entries", remedy


def rp_filter_drops() -> int:
    """Return the kernel's count of the packets that reverse path filtering has dropped."""
    names, values = map(str.split, (thread_net() / "netstat").read_text().splitlines()[:2])
    return int(values[names.index("IPReversePathFilter")])


def unforwarded_packets(family: Family) -> int:
    """Return the counter of the packets that the kernel has dropped because it does not forward."""
    if family is Family.INET6:
        lines = (thread_net() / "snmp6").read_text().splitlines()
        counters = dict(map(str.split, lines))
        return int(counters["Ip6InAddrErrors"])
    names, values = map(str.split, (thread_net() / "snmp").read_text().splitlines()[:2])
    return int(values[names.index("InAddrErrors")])
