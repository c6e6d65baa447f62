"""`omega` at a stop that keeps the table: which scripts a restart spares, and the warning that none run."""

from __future__ import annotations

from collections.abc import Iterable

from keepalive_py.config.blocks.virtual_server import ServiceIdentity
from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.problem import Problem
from keepalive_py.system.options import Options

__all__ = ["continued_services", "ignored_omega"]


def ignored_omega(config: Config, options: Options) -> list[Problem]:
    """Return one problem for all virtual servers with `omega`, or none."""
    first = next((vs for vs in config.virtual_servers if vs.omega), None)
    if first is None or not options.keep_table or options.runs_omega:
        return []
    what = "`omega` has no effect with --dont-release-ipvs"
    where = f"{first.where.file}:{first.where.line}" if first.where else ""
    evidence = "a stop runs neither quorum_down nor notify_down"
    remedy = "remove `omega`, or that option (-I), except once in /etc/default/keepalive-py"
    return [Problem("omega_ignored", what, where, evidence, remedy)]


def continued_services(services: Iterable[ServiceState], files: Config) -> set[ServiceIdentity]:
    """Return the services with `omega` whose `quorum_down` a daemon with these files will run when it is due.

    It cannot run one that the files have lost. And a service that starts without its quorum reports no loss.
    """
    successors = {vs.identity: vs for vs in files.virtual_servers}
    return {
        service.vs.identity
        for service in services
        if service.vs.omega and _is_continued(service, successors.get(service.vs.identity))
    }


def _is_continued(service: ServiceState, successor: VirtualServer | None) -> bool:
    if successor is None:
        return False
    script = service.vs.quorum_down
    if script is None or not service.quorum_up:
        return True
    if successor.quorum_down is None or successor.quorum_down.command != script.command:
        return False
    if successor.has_dns_pools:  # the files do not show its members, which a restart keeps
        return True
    former = {server.rs.endpoint: server for server in service.servers}
    primaries = (rs for rs in successor.real_servers if not rs.is_backup)
    weight = sum(_weight_at_start(rs, former.get(rs.endpoint)) for rs in primaries)
    return weight >= max(1, successor.quorum - successor.hysteresis)


def _weight_at_start(rs: RealServer, former: ServerState | None) -> int:
    """Return what a server will add to the quorum. A check that `former` has too keeps its result."""
    known = {check.identity() for check in former.rs.checks} if former else set()
    if any(check.alpha and check.identity() not in known for check in rs.checks):
        return 0
    if former is None:
        return rs.weight
    if not former.serving:
        return 0
    return former.weight if rs.weight == former.rs.weight else rs.weight
