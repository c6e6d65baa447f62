"""Checks that a service is set up: its entry in the table, IP forwarding, and the client's address (TOA).

The doctor calls these functions for each `Service`, which is one address and port, or one firewall mark, of a
virtual server. Each returns a `Finding`: one `Step` of the report has passed, has failed, or is untested.

`dataplane` is the name of the dataplane. `table` has its services, or is None if they cannot be read.
`has_daemon` says whether a running daemon has answered the doctor.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from keepalive_py.config.blocks.toa import Toa
from keepalive_py.config.model import Config, Forwarding
from keepalive_py.dataplane.fullnat.patched_kernel import SENDS_TOA, toa_switched_off
from keepalive_py.dataplane.fullnat.sysctl import CONNTRACK, forwarding_command, read_sysctl
from keepalive_py.diagnosis import blockers
from keepalive_py.diagnosis.node_checks import NodeChecks
from keepalive_py.diagnosis.report import Finding, Step, failed, passed, untested
from keepalive_py.diagnosis.services import Service
from keepalive_py.net import DPVS
from keepalive_py.plan.table import Table
from keepalive_py.problem import Problem, Severity


def table_finding(
    service: Service,
    table: Table | None,
    dataplane: str,
    daemon_problems: Sequence[Problem],
    *,
    has_daemon: bool,
) -> Finding:
    if table is None:
        return untested(Step.TABLE, "the table cannot be read")
    entry = table.get(service.table_key)
    where = str(service.key)
    serving = len(entry.serving()) if entry else 0
    if serving:
        return passed(Step.TABLE, f"servers that get connections in {dataplane}: {serving}")
    # Prefer the daemon's explanation. A problem may list several services, but its evidence is of the first.
    for problem in daemon_problems:
        if problem.kind in ("step_refused", "access_list_missing") and problem.has_first_place(where):
            return failed(Step.TABLE, problem)
    if entry is not None:
        what = "no server gets connections"
        evidence = "all are down, drained or have weight 0"
        problem = Problem("no_server", what, where, evidence, "keepalive-ctl servers", Severity.CRITICAL)
        return failed(Step.TABLE, problem)
    evidence = f"{dataplane} does not have it" + ("" if has_daemon else ", and no daemon answers")
    remedy = _restoring_remedy(daemon_problems) if has_daemon else "systemctl start keepalive-py"
    what = "the service is not in the table"
    return failed(Step.TABLE, Problem("not_in_table", what, where, evidence, remedy, Severity.CRITICAL))


def _restoring_remedy(daemon_problems: Sequence[Problem]) -> str:
    """Return how to make a running daemon write a missing service."""
    kinds = {problem.kind for problem in daemon_problems}
    if kinds & {"table_unknown", "no_dataplane"}:
        return "fix the dataplane: `keepalive-ctl status` names its problem"
    # A reload would be refused, or would bring back an edit that was rolled back.
    if kinds & {"config_on_hold", "reload_refused", "reload_pending"}:
        return "correct the files that `keepalive-ctl config status` names, and reload"
    return "keepalive-ctl reload"


def forwarding_finding(
    checks: NodeChecks, service: Service, table: Table | None, faults: blockers.HostFaults
) -> Finding:
    """Check the sysctls that forwarding needs. A server is *cut off* if IP forwarding is off for it."""
    if cut_off := blockers.cut_off_servers(service, faults, checks.host.is_local):
        is_certain = blockers.clients_certainly_fail(service, faults, cut_off)
        problem = blockers.forwarding_problem(service, is_certain=is_certain)
        return failed(Step.FORWARDING, replace(problem, remedy=forwarding_command(service.key.family)))
    is_installed = checks.has_ipvs and service.table_key in (table or {})
    # `local` are the service's source addresses for FULLNAT. FNAT is among the `routed_methods`, which need
    # IP forwarding, unless IPVS has the FULLNAT patches.
    needs_conntrack = service.local and Forwarding.FNAT in faults.routed_methods
    if is_installed and needs_conntrack and read_sysctl(CONNTRACK) == "0":
        what = "FULLNAT cannot set the source address"
        setting = "net.ipv4.vs.conntrack"
        problem = Problem("conntrack_off", what, str(service.key), f"{setting}=0", f"sysctl -w {setting}=1")
        return failed(Step.FORWARDING, replace(problem, severity=Severity.CRITICAL))
    return passed(Step.FORWARDING, "not needed" if service.key.family in faults.forwarding_off else "on")


def client_address_finding(
    service: Service, config: Config, dataplane: str, toa_trouble: str | None, *, has_daemon: bool
) -> Finding:
    """Check that servers behind FULLNAT are told the client's address.

    `toa_trouble` is "" if the daemon inserts the address, and the reason if that fails. It is None if the
    daemon does not try to, or has not answered.
    """
    if all(server.forwarding is not Forwarding.FNAT for server in service.servers):
        return untested(Step.CLIENT_ADDRESS, "only a client's packet shows whether its source is kept")
    if dataplane == DPVS:
        return untested(Step.CLIENT_ADDRESS, "DPVS sends it")
    kernel_sends = read_sysctl(SENDS_TOA)  # "" without the FULLNAT patches
    if kernel_sends == "1":
        return untested(Step.CLIENT_ADDRESS, "the kernel sends it, as option 254 or 200")
    if not any(isinstance(block, Toa) and block.insert for block in config.extensions.get("toa", ())):
        return passed(
            Step.CLIENT_ADDRESS, "the servers see the local addresses; there is no `toa { insert }`"
        )
    if kernel_sends == "0":
        return failed(Step.CLIENT_ADDRESS, toa_switched_off(str(service.key)))
    if not has_daemon:
        return untested(Step.CLIENT_ADDRESS, "only the daemon knows whether it is inserted")
    if toa_trouble == "":
        note = "it is sent as TCP option; `doctor --real-server -f FILE` shows whether a server reads it"
        return untested(Step.CLIENT_ADDRESS, note)
    what = "the servers do not get the client's address"
    evidence = toa_trouble or ""
    remedy = "correct the block `toa { insert }`; the log has details"
    return failed(Step.CLIENT_ADDRESS, Problem("toa_not_inserted", what, str(service.key), evidence, remedy))
