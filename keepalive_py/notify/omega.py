"""`omega` at a stop that keeps the table: which scripts a restart spares, and the warning that none run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keepalive_py.config.blocks.virtual_server import ServiceIdentity
from keepalive_py.config.model import Config, RealServer, VirtualServer
from keepalive_py.config.schema.value_types import Script
from keepalive_py.health.events import Event, ServerEvent
from keepalive_py.health.service_state import ServerState, ServiceState
from keepalive_py.net import Endpoint
from keepalive_py.problem import Problem
from keepalive_py.system.options import Options

__all__ = ["Subject", "ignored_omega", "spared_at_restart", "subject_of"]

Subject = tuple[ServiceIdentity, Endpoint | None]  # a real server of a service, or with None the service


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


def spared_at_restart(services: Iterable[ServiceState], written: Config, files: Config) -> set[Subject]:
    """Return the services and servers whose down script a daemon with `files` will run when it is due.

    It cannot run a script that the files have lost. And what starts down reports no loss. `written` is the
    running configuration as its files had it, with each `dns_pool` in place of its members.
    """
    former = {vs.identity: vs for vs in written.virtual_servers}
    successors = {vs.identity: vs for vs in files.virtual_servers}
    spared: set[Subject] = set()
    for service in services:
        identity = service.vs.identity
        successor = successors.get(identity)
        if successor is None or not service.vs.omega or _pools(former.get(identity)) != _pools(successor):
            continue
        if _keeps_quorum_down(service, successor):
            spared.add((identity, None))
            spared.update((identity, endpoint) for endpoint in _continued_servers(service, successor))
    return spared


def subject_of(event: Event) -> Subject:
    return event.vs.identity, event.rs.endpoint if isinstance(event, ServerEvent) else None


def _pools(vs: VirtualServer | None) -> list[RealServer]:
    """Return the `dns_pool` blocks. After any change of them, the members and their health are unknown."""
    return [rs for rs in vs.real_servers if rs.is_pattern] if vs else []


def _keeps_quorum_down(service: ServiceState, successor: VirtualServer) -> bool:
    script = service.vs.quorum_down
    if script is None or not service.quorum_up:
        return True
    if _command(successor.quorum_down) != script.command:
        return False
    former = {server.rs.endpoint: server for server in service.servers}
    # The files do not show the members of a `dns_pool`, which a restart keeps.
    servers = _next_servers(service.servers if successor.has_dns_pools else (), successor).values()
    weight = sum(_weight_at_start(rs, former.get(rs.endpoint)) for rs in servers if not rs.is_backup)
    return weight >= max(1, successor.quorum - successor.hysteresis)


def _continued_servers(service: ServiceState, successor: VirtualServer) -> Iterator[Endpoint]:
    successors = _next_servers(service.servers, successor)
    for server in service.servers:
        rs = successors.get(server.rs.endpoint)
        if rs is None or _starts_down(rs, server):
            continue
        if _command(rs.notify_down) == _command(server.rs.notify_down):
            yield rs.endpoint


def _next_servers(running: Iterable[ServerState], successor: VirtualServer) -> dict[Endpoint, RealServer]:
    """Return the written servers, and those of `running` that pools add. A written server wins."""
    members = {server.rs.endpoint: server.rs for server in running if server.rs.source}
    return members | {rs.endpoint: rs for rs in successor.real_servers if not rs.is_pattern}


def _weight_at_start(rs: RealServer, former: ServerState | None) -> int:
    """Return what a server will add to the quorum."""
    if _starts_down(rs, former):
        return 0
    return former.weight if former and rs.weight == former.rs.weight else rs.weight


def _starts_down(rs: RealServer, former: ServerState | None) -> bool:
    """A check that `former` has too keeps its result."""
    if former and not former.serving:
        return True
    known = {check.identity() for check in former.rs.checks} if former else set()
    return any(check.alpha and check.identity() not in known for check in rs.checks)


def _command(script: Script | None) -> str | None:
    return script.command if script else None
