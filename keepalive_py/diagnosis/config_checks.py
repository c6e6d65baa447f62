"""Settings that are accepted, but keep clients from a service. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, Span
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.vrrp_consistency import accepts_packets, is_strict
from keepalive_py.diagnosis.services import Service
from keepalive_py.net import Address
from keepalive_py.problem import Problem, Severity

# The parser accepts these mistakes, and goes on with a default or a correction. The key is the code and the
# keyword of its diagnostic. The value is the problem's kind, its description and its remedy.
REPAIRS: Final = {
    ("default-used", "protocol"): (
        "protocol_missing",
        "the virtual server has no `protocol`, so it serves UDP and refuses TCP",
        "add `protocol TCP` or `protocol UDP`",
    ),
    ("ports-differ", ""): (
        "port_not_mapped",
        "DR and TUN cannot change the port, so a server gets packets for another port than configured",
        "let the server listen on the port of the virtual server, or use NAT or FNAT",
    ),
    ("no-local-addresses", ""): (
        "no_local_addresses",
        "FNAT has no local addresses, so the servers answer past this node",
        "name a local_address_group of the service's family with `laddr_group_name`",
    ),
}


def repaired_settings(diagnostics: Iterable[Diagnostic]) -> Iterator[tuple[Span | None, Problem]]:
    """Yield as problems the parser's diagnostics that change where packets go, each with its location."""
    expanded: list[Diagnostic] = []
    for diagnostic in diagnostics:  # one diagnostic may stand for several omitted ones
        expanded += diagnostic.omitted or (diagnostic,)
    for diagnostic in expanded:
        repair = REPAIRS.get((diagnostic.code, diagnostic.keyword))
        if repair is None:
            continue
        kind, what, remedy = repair
        span = diagnostic.subject or diagnostic.context
        where = "" if span is None else f"{span.file}:{span.line}"
        yield span, Problem(kind, what, where, diagnostic.summary, remedy)


def virtual_server_at(config: Config, span: Span | None) -> VirtualServer | None:
    """Return the virtual server of a location: the last one that begins at or before it."""
    if span is None:
        return None
    last = None
    last_line = -1
    for vs in config.virtual_servers:
        if vs.where is not None and vs.where.file == span.file and last_line <= vs.where.line <= span.line:
            last = vs
            last_line = vs.where.line
    return last


def dropped_by_vrrp(config: Config) -> dict[Address, tuple[str, str]]:
    """Return the virtual addresses whose packets a VRRP master drops.

    Each maps to the name of its instance, and to the keyword that causes the dropping.
    """
    dropped = {}
    for name, instance in config.vrrp_instances.items():
        if accepts_packets(instance, config.global_defs):
            continue
        word = "no_accept"
        if is_strict(instance, config.global_defs):
            word = "strict_mode" if instance.strict_mode else "vrrp_strict"
        dropped.update({line.address: (name, word) for line in instance.all_addresses})
    return dropped


def vrrp_problem(service: Service, instance: str, word: str) -> Problem:
    return Problem(
        "vrrp_no_accept",
        "VRRP drops the packets to the virtual address before IPVS sees them",
        str(service.key),
        f"vrrp_instance {instance} has {service.address}, and `{word}` applies to it",
        f"remove `{word}`, and reload",
        Severity.CRITICAL,
    )
