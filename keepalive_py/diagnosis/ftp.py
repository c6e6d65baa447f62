"""Finds FTP services whose data connections are not translated, or whose sessions do not survive a failover.

FTP names the address and port of each data connection in its dialogue. With NAT and FULLNAT, a *helper* in
the kernel has to rewrite them: the module ip_vs_ftp for IPVS, which knows only NAT, or conntrack's helper for
the nftables dataplane. DR and TUN change no address, and need none.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.dataplane.nftables.support import FTP_PORT
from keepalive_py.diagnosis.firewall import NEW, Hook, Packet, possible_changes
from keepalive_py.diagnosis.services import Service, services_of
from keepalive_py.kernel.codecs.nft_rules import Change
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.kernel.nft_ruleset import KernelRuleset
from keepalive_py.net import DPVS, IPVS, NFTABLES, Protocol
from keepalive_py.problem import Problem, merged
from keepalive_py.wire.tcp import SYN

KIND: Final = "setting_substituted"
UNTRANSLATED: Final = "the data connections of FTP are not translated"
NOT_REPLICATED: Final = "FTP sessions do not survive a failover, also with session_replication"
ADD_HELPER: Final = (
    "add a rule that sets conntrack's helper, as docs/services.md shows under `Balance FTP and TFTP`"
)
ON_NFTABLES: Final = (
    "if no service needs IPVS: restart with `--dataplane nftables`, and set conntrack's helper"
)


def on_ftp_port(config: Config) -> Iterator[VirtualServer]:
    """Yield the virtual servers that have FTP's port, whatever servers their pools have at present."""
    for vs in config.virtual_servers:
        ports = [vs.endpoint.port] if vs.endpoint else [member.port for member in config.members_of(vs)]
        if vs.protocol is Protocol.TCP and FTP_PORT in ports:
            yield vs


def ftp_problems(config: Config, dataplane: str) -> list[Problem]:
    """It blocks, in the network namespace of the table. Raises KeepaliveError, OSError."""
    problems: list[Problem] = []
    for service in services_of(config, on_ftp_port(config)):
        is_ftp = service.key.endpoint is not None and service.key.endpoint.port == FTP_PORT
        if is_ftp and any(server.forwarding in TRANSLATED for server in service.servers):
            problems += _problems(config, service, dataplane)
    return merged(problems)


def _problems(config: Config, service: Service, dataplane: str) -> Iterator[Problem]:
    where = str(service.key)
    if lack := _lack(service, dataplane):
        yield Problem(KIND, UNTRANSLATED, where, *lack)
    if dataplane != DPVS and session_replication_of(config.extensions) is not None:
        remedy = "let clients connect again after a failover or a drain of the node"
        yield Problem(KIND, NOT_REPLICATED, where, "the state of the FTP helper is not copied", remedy)


def _lack(service: Service, dataplane: str) -> tuple[str, str] | None:
    """Return the evidence and the remedy if nothing translates the data connections."""
    if dataplane == NFTABLES:
        return None if _has_helper_rule(service) else ("no rule sets a helper for the service", ADD_HELPER)
    if dataplane != IPVS:
        return "DPVS has no helper for FTP", "use DR or TUN, with persistence_timeout"
    if any(server.forwarding is Forwarding.FNAT for server in service.servers):
        return (
            "IPVS has no helper for FTP with FULLNAT",
            f"use NAT for passive FTP, or DR or TUN with persistence_timeout; or, {ON_NFTABLES}",
        )
    # IPVS sends all ports of a persistent client to its FTP server, which is enough for passive FTP.
    if service.vs.persistence_timeout or _has_ipvs_helper():
        return None
    return "IPVS has no helper for port 21", "modprobe ip_vs_ftp"


def _has_ipvs_helper() -> bool:
    """Read the helpers of IPVS, whose lines begin with the protocol and the port."""
    lines = (thread_net() / "ip_vs_app").read_text().splitlines()
    return any(line.split()[:2] == ["TCP", str(FTP_PORT)] for line in lines)


def _has_helper_rule(service: Service) -> bool:
    """Return whether a rule may set a helper for a client's SYN, before or after its translation."""

    request = Packet(
        family=service.key.family, protocol=Protocol.TCP, tcp_flags=SYN, state=NEW, target=service.address,
        target_port=FTP_PORT,
    )  # fmt: skip
    server = service.servers[0].endpoint
    translated = replace(request, target=server.address, target_port=server.port or FTP_PORT)
    passages = ((Hook.PREROUTING, request), (Hook.PREROUTING, translated), (Hook.FORWARD, translated))
    with contextlib.closing(KernelRuleset()) as ruleset:
        return any(
            change is Change.HELPER
            for hook, packet in passages
            for change, _ in possible_changes(ruleset, hook, packet)
        )
