"""Whether routers bring clients to this node, and whether it continues the connections of other nodes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config
from keepalive_py.dataplane.fullnat.sysctl import dotted, read_sysctl
from keepalive_py.diagnosis.report import Finding, Step, failed
from keepalive_py.diagnosis.services import Service
from keepalive_py.kernel.host_network import Host
from keepalive_py.problem import Problem, Severity

SLOPPY_TCP: Final = "net/ipv4/vs/sloppy_tcp"
WITHDRAWN: Final = "is withdrawn on this node; the doctor has not verified that the routers have followed"
WITHHOLDING: Final = ("address_withheld", "address_damped")  # the daemon's problems that give the reason


def withdrawn_address(
    config: Config, host: Host, service: Service, known: Sequence[Problem]
) -> Iterator[Finding]:
    """Yield a warning if this node does not announce the address. It is never critical, because other nodes
    may serve the clients. `known` are the daemon's problems."""
    where = f"VIP {service.address}"
    for problem in known:
        if problem.kind in WITHHOLDING and problem.has_first_place(where):
            yield failed(Step.ADDRESS, replace(problem, where=where))
            return
    # The announcer shows an address's state by the interface on which it puts the address. This maps the name
    # of each such interface to the text of the finding.
    holders = {}
    for block in _announcers(config):
        holders[block.not_announced_interface] = WITHDRAWN
        holders[block.drain_interface] = "is announced only as the last resort, or is draining"
    if not holders:
        return
    for index, own in host.addresses:
        link = host.links.get(index)
        if own.ip == service.address and link is not None and link.name in holders:
            what = holders[link.name]
            remedy = "keepalive-ctl announcer status tells why, and whether it is still exported"
            yield failed(
                Step.ADDRESS, Problem("address_withheld", what, where, f"it is on {link.name}", remedy)
            )


def moved_connections(config: Config, service: Service) -> Iterator[Finding]:
    """Yield a finding if IPVS would reset connections that a router moves here from another node.

    With DR or TUN, the scheduler `mh` picks the same server on every node, so a connection could continue.
    But IPVS takes up a connection without its SYN only with `sloppy_tcp`. Without a BGP announcer this may be
    the only node, so the finding is then just a note.
    """
    is_direct = any(server.forwarding not in TRANSLATED for server in service.servers)
    if not is_direct or service.vs.scheduler != "mh" or read_sysctl(SLOPPY_TCP) != "0":
        return
    setting = dotted(SLOPPY_TCP)
    what = "a connection is reset if a router moves it here from another node, although `mh` knows its server"
    severity = Severity.WARNING if _announcers(config) else Severity.NOTE
    remedy = f"if several nodes share the address: sysctl -w {setting}=1"
    yield failed(
        Step.CONFIGURATION,
        Problem("sloppy_tcp_off", what, str(service.key), f"{setting}=0", remedy, severity),
    )


def _announcers(config: Config) -> list[BgpAnnouncer]:
    return [block for block in config.extensions.get("bgp_announcer", ()) if isinstance(block, BgpAnnouncer)]
