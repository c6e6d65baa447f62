"""Decides which of the doctor's findings are critical, from what clients were seen to do. Pure.

The doctor calls `weigh` for each service. A `Finding` is the result of one `Step` of a connection's path; a
bad result has a `problem`. An *inferred* finding comes from the configuration, the kernel's settings or a
probe. If a client's own packets show a finding, it `is_seen`, and nothing refutes it.

A `TraceResult` describes one watched connection of a client:

| field | meaning |
|---|---|
| `server` | its real server; None if none was chosen, or the packets do not show it |
| `findings` | the steps that were seen to work |
| `failure`, `kind` | the finding of the step that failed, or None; and the kind of its problem, or "" |
| `has_handshake` | the handshake is complete, so the client's address is not forged |
| `is_complete` | the handshake is complete, and nothing has failed afterwards |
| `has_answer` | the client has got data |
| `is_cause_known` | the trace shows why it has failed, and not only where its packet was last seen |
| `may_be_forged` | a SYN with a false source would fail in the same way |

The rules:

- A finding is critical only if clients fail: a watched connection has failed, connections are stuck, or the
  node certainly forwards none.
- A packet that was lost for an unknown reason is only a warning if any client of the service is served.
- A connection that completes refutes the inferred findings about its server and its path.
- A client that is denied while others are served is only a warning, unless it is named with `--client`. So is
  a client that never completes its handshake while others do, because its address may be forged.
- A scanner's SYN looks like a client that does not get the server's answer (`answers_lost`, or `no_answer`
  with DR and TUN). So such a failure is critical only if the client is named or was served recently, and no
  other connection from its address completes meanwhile.
- Half-open connections count against a server until it completes a later one, however many it has completed
  before. The daemon tells the doctor which came first, and also the last 2,000 clients that it saw served
  within two minutes. The order is unknown without the daemon, or if both began within one second. Half-open
  connections are then only a warning.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from keepalive_py.diagnosis.report import Finding, Outcome, Step, failed
from keepalive_py.diagnosis.services import Server, Service
from keepalive_py.diagnosis.trace_checks import LAST_RESORTS, TraceResult
from keepalive_py.net import Address
from keepalive_py.problem import Severity

CERTAIN_STEPS: Final = (Step.FIREWALL, Step.TABLE, Step.FORWARDING)  # their findings are read, not probed
PROBED_STEPS: Final = (Step.ROUTE, Step.SERVER, Step.RETURN_PATH)
PATH_STEPS: Final = (*CERTAIN_STEPS, *PROBED_STEPS)  # the steps that a completed handshake proves
# Kinds of problems that are only warnings by themselves. They become critical if clients fail, and the traces
# of those clients show no other cause.
POSSIBLE_CAUSES: Final = frozenset((
    "address_missing", "address_hidden", "loopback_server", "not_on_link", "protocol_missing",
    "port_not_mapped", "no_local_addresses", "local_address_unbound", "not_tracked", "diverted",
    "check_from_virtual_address",
))  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """What the clients of one service were seen to do."""

    traced: Sequence[TraceResult] = ()
    served: Collection[Address] = ()  # the clients that have recently completed a connection
    stuck: Sequence[tuple[Address, Server]] = ()  # client and server of each half-open connection
    is_client_named: bool = False  # the operator has named the client
    may_be_unused: bool = False  # the service may have no clients on other hosts
    new: Collection[tuple[Address, Server]] = ()  # client and server of the handshakes completed in this run
    has_new_client: bool = False  # there are such handshakes, if only of other clients than the named one

    def is_real(self, client: Address, *, may_be_forged: bool = False) -> bool:
        """Return whether a client is taken to exist, so that its failure counts.

        A SYN can have a forged source. A client is real if the operator has named it, or if it has completed
        a connection. Any other client counts only if nobody gets through, and a forged source would not
        explain the failure (`may_be_forged`).
        """
        proven_clients = {*self.served, *(result.client for result in self.traced if result.is_complete)}
        if self.is_client_named or client in proven_clients:
            return True
        return not proven_clients and not may_be_forged

    def fails(self, result: TraceResult) -> bool:
        """Return whether a failure counts against the service.

        It does not if it has one of these harmless explanations, which are tried in this order:

        | explanation | ruled out if |
        |---|---|
        | one SYN was lost, and was redispatched | several connections fail at that server, and none works |
        | the source is forged | the client `is_real` |
        | the client is shut out on purpose | it gets through at other times, or nobody does at its server |
        """
        if not result.kind:
            return False
        working = self._pairs_that_got_further(result)
        client_gets_through = result.client in {client for client, _ in working}
        if result.was_redispatched and not self._has_failed_repeatedly(result, working):
            return False  # the network may have lost this one SYN
        if result.may_be_forged:
            # Behind a carrier's NAT, a scanner shares its address with clients that are served.
            return not client_gets_through and self.is_real(result.client, may_be_forged=True)
        has_vanished_in_handshake = not result.is_cause_known and not result.has_handshake
        if has_vanished_in_handshake:
            return self.is_real(result.client)
        if client_gets_through:
            return True  # so this client is not shut out on purpose
        if result.server is None:
            return not working
        return result.server not in {server for _, server in working}

    def _pairs_that_got_further(self, failing: TraceResult) -> set[tuple[Address, Server | None]]:
        """Return client and server of the connections that have passed the point at which this one fails."""
        pairs = {(other.client, other.server) for other in self.traced if _got_further(other, failing)}
        if not failing.has_handshake:
            pairs.update(self.new)
        return pairs

    def _has_failed_repeatedly(
        self, result: TraceResult, working: Collection[tuple[Address, Server | None]]
    ) -> bool:
        """Return whether several traced connections have failed at this server, and none works there."""
        failures = sum(other.server == result.server and bool(other.kind) for other in self.traced)
        return failures > 1 and all(server != result.server for _, server in working)


def _got_further(other: TraceResult, failing: TraceResult) -> bool:
    """Return whether a connection has got beyond the point at which another one fails."""
    if failing.has_handshake:
        return other.is_complete and other.has_answer
    return other.is_complete


class _Locations(NamedTuple):
    """Servers, or the service as a whole, spelled as in `Problem.where`."""

    failing: set[str]  # clients fail there
    working: set[str]  # clients get through, and no traced one fails
    answering: set[str]  # their answers were seen to leave this node


def weigh(service: Service, inferred: Sequence[Finding], evidence: Evidence) -> list[Finding]:
    """Return the inferred findings that are not refuted, and those of the traces, with their severity.

    For example, probes find critical faults in the routes to the servers A, B and C. A watched client is
    served by A, another fails at B for no visible cause, and none is sent to C. The finding about A is
    dropped. That about B stays critical if the failure counts (`Evidence.fails`). That about C is a warning.
    """
    failures = [result for result in evidence.traced if evidence.fails(result)]
    locations = _traced_locations(service, evidence.traced, failures)
    locations.failing.update(_stuck_locations(service, inferred, evidence, locations))
    findings = [finding for finding in inferred if not _is_refuted(finding, locations)]
    if _certainly_forwards_nothing(findings, evidence):
        locations.failing.add(str(service.key))

    trace_shows_cause = any(result.is_cause_known for result in failures)
    if trace_shows_cause:  # the inferred findings have nothing left to explain
        findings = list(_without_superseded(findings, failures))
        unexplained = set()
    else:
        unexplained = locations.failing
    findings = list(_rate_as_causes(service, findings, unexplained))
    findings = list(_demote_consequences(findings))
    return _add_traced_findings(findings, evidence, failures)


def _location(service: Service, server: Server | None) -> str:
    return str(service.key) if server is None else service.name_of(server)


def _traced_locations(
    service: Service, traced: Sequence[TraceResult], failures: Sequence[TraceResult]
) -> _Locations:
    failing = {_location(service, result.server) for result in failures}
    complete = {_location(service, result.server) for result in traced if result.is_complete}
    if complete:
        complete.add(str(service.key))
    # With `answers_lost`, the server has answered, but the client has not acknowledged that.
    answered = {_location(service, result.server) for result in traced if result.kind == "answers_lost"}
    silent = {_location(service, result.server) for result in traced if result.kind == "no_answer"}
    return _Locations(failing, working=complete - failing, answering=answered - silent)


def _stuck_locations(
    service: Service, inferred: Sequence[Finding], evidence: Evidence, locations: _Locations
) -> Iterator[str]:
    """Yield the server of each stuck handshake, unless the server works or the SYN may be forged."""
    # At these locations, SYNs with a false source would leave the same half-open connections.
    doubtful_locations = locations.answering | {
        finding.problem.where for finding in inferred if finding.problem and finding.may_be_forged
    }
    completing_servers = {_location(service, server) for _, server in evidence.new}
    completing_clients = {client for client, _ in evidence.new}
    completing_clients.update(result.client for result in evidence.traced if result.is_complete)
    for client, server in evidence.stuck:
        where = _location(service, server)
        if where in locations.working:
            continue
        may_be_forged = where in doubtful_locations
        other_handshakes_complete = where in completing_servers or client in completing_clients
        if may_be_forged and other_handshakes_complete:
            continue
        if evidence.is_real(client, may_be_forged=may_be_forged):
            yield where


def _certainly_forwards_nothing(findings: Sequence[Finding], evidence: Evidence) -> bool:
    """Return whether firewall, table or forwarding has a critical fault, which needs no client as proof."""
    if evidence.may_be_unused or any(result.is_complete for result in evidence.traced):
        return False
    return any(_is_critical(finding) and finding.step in CERTAIN_STEPS for finding in findings)


def _without_superseded(findings: Sequence[Finding], failures: Sequence[TraceResult]) -> Iterator[Finding]:
    """Drop the problems of a kind that a trace shows, and the guesses about the return path."""
    traced_kinds = {result.kind for result in failures}
    for finding in findings:
        if finding.problem and (finding.step is Step.RETURN_PATH or finding.problem.kind in traced_kinds):
            continue
        yield finding


def _rate_as_causes(service: Service, findings: Sequence[Finding], failing: set[str]) -> Iterator[Finding]:
    """Make an inferred problem critical if it explains a failing location, and otherwise a warning."""
    servers = set(map(service.name_of, service.servers))
    whole_service_fails = str(service.key) in failing
    for finding in findings:
        problem = finding.problem
        if problem is None or finding.is_seen or finding.outcome is Outcome.NOTE:
            yield finding
            continue
        if problem.where in servers:
            fits_failures = whole_service_fails or problem.where in failing
        else:
            fits_failures = bool(failing)
        is_suspect = _is_critical(finding) or problem.kind in POSSIBLE_CAUSES
        yield _with_severity(finding, is_critical=is_suspect and fits_failures)


def _add_traced_findings(
    findings: list[Finding], evidence: Evidence, failures: Sequence[TraceResult]
) -> list[Finding]:
    """Add the findings of the traces. A step that they cover is no longer untested.

    `failures` are those of the failed traces that count against the service (`Evidence.fails`).
    """
    is_explained = any(map(_is_critical, findings))
    seen_steps: set[Step] = set()
    is_served = evidence.has_new_client or any(result.is_complete for result in evidence.traced)
    for result in evidence.traced:
        findings += result.findings
        seen_steps.update(finding.step for finding in result.findings)
        if result.failure is not None:
            # A failure without a known cause is only a warning if an inferred finding explains it.
            is_critical = result in failures and (result.is_cause_known or not is_explained)
            if result.kind in LAST_RESORTS and is_served:
                is_critical = False
            findings.append(_with_severity(result.failure, is_critical=is_critical))
    return [
        finding
        for finding in findings
        if finding.outcome is not Outcome.UNTESTED or finding.step not in seen_steps
    ]


def _is_refuted(finding: Finding, locations: _Locations) -> bool:
    """Return whether watched clients disprove an inferred finding.

    A server's answer proves only the way there: its route, and the server itself. A completed connection
    proves the whole path, and that the virtual address is neither missing nor hidden.
    """
    problem = finding.problem
    if problem is None or finding.is_seen:
        return False
    if problem.where in locations.answering and finding.step in (Step.ROUTE, Step.SERVER):
        return True
    if problem.where not in locations.working:
        return False
    return finding.step in PATH_STEPS or problem.kind in ("address_missing", "address_hidden")


def _demote_consequences(findings: Sequence[Finding]) -> Iterator[Finding]:
    """Lower `no_server` to a warning if servers fail: that the checks have emptied the table is only a
    consequence."""
    has_cause = any(_is_critical(finding) and _explains_failed_checks(finding) for finding in findings)
    for finding in findings:
        is_effect = has_cause and finding.problem is not None and finding.problem.kind == "no_server"
        yield _with_severity(finding, is_critical=False) if is_effect else finding


def _explains_failed_checks(finding: Finding) -> bool:
    is_of_checks = finding.problem is not None and finding.problem.kind == "check_from_virtual_address"
    return is_of_checks or finding.step in PROBED_STEPS


def _is_critical(finding: Finding) -> bool:
    return finding.outcome is Outcome.CRITICAL


def _with_severity(finding: Finding, *, is_critical: bool) -> Finding:
    assert finding.problem is not None
    severity = Severity.CRITICAL if is_critical else Severity.WARNING
    return failed(finding.step, replace(finding.problem, severity=severity), is_seen=finding.is_seen)
