"""Let what clients were seen to do decide about what was inferred. Pure.

A finding is critical only if clients fail: a watched connection has failed, connections are stuck, or the
node certainly passes none on. A connection that completes refutes the findings about its way.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from keepalive_py.dataclasses import dataclass, replace
from keepalive_py.diagnosis.report import Finding, Outcome, Step, failed, problems_of
from keepalive_py.diagnosis.services import Server, Service
from keepalive_py.diagnosis.trace_checks import Sighting
from keepalive_py.net import Address
from keepalive_py.problem import Severity

CERTAIN: Final = (Step.FIREWALL, Step.TABLE, Step.FORWARDING)  # their findings are read, not probed
WAY: Final = (*CERTAIN, Step.ROUTE, Step.SERVER, Step.WAY_BACK)  # what a handshake tests
# These suspicions are the cause if clients fail, and their packets show no other.
CAUSES: Final = frozenset((
    "address_missing", "address_hidden", "loopback_server", "not_on_link", "protocol_missing",
    "port_not_mapped", "no_local_addresses", "local_address_unbound", "not_tracked", "diverted",
))  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """`served`: the clients that have recently completed a connection. `stuck`: clients and servers of the
    half-open ones. `is_named`: the operator has named the client. `may_be_unused`: the service may have no
    clients on other hosts."""

    sightings: Sequence[Sighting] = ()
    served: Collection[Address] = ()
    stuck: Sequence[tuple[Address, Server]] = ()
    is_named: bool = False
    may_be_unused: bool = False

    def is_real(self, client: Address, *, is_answered: bool = False) -> bool:
        """Return whether a client that does not go on counts. A SYN can have a false source. That explains
        all if the SYN `is_answered`, so then the client has to be known."""
        known = {*self.served, *(each.client for each in self.sightings if each.is_complete)}
        return self.is_named or client in known or not (known or is_answered)

    def fails(self, sighting: Sighting) -> bool:
        """Return whether a failure concerns the service, and not a client that is shut out on purpose."""
        if sighting.failure is None or sighting.failure.problem is None:
            return False
        kind = sighting.failure.problem.kind  # a client whose data is lost has proven its address
        if kind == "answers_lost" or not (sighting.is_located or kind == "data_unacknowledged"):
            return self.is_real(sighting.client, is_answered=kind == "answers_lost")
        working = [each for each in self.sightings if each.is_complete]
        is_server_lost = sighting.server is not None and all(
            each.server != sighting.server for each in working
        )
        return not working or is_server_lost or any(each.client == sighting.client for each in working)


def weigh(service: Service, inferred: Sequence[Finding], evidence: Evidence) -> list[Finding]:
    def name(server: Server | None) -> str:
        return str(service.key) if server is None else service.name_of(server)

    failures = [each for each in evidence.sightings if evidence.fails(each)]
    complete = [each for each in evidence.sightings if each.is_complete]
    failing = {name(each.server) for each in failures}
    working = {name(server) for each in complete for server in (each.server, None)} - failing
    answering = {each.where for each in problems_of(inferred) if each.kind == "answers_lost"}
    stuck = ((client, name(server)) for client, server in evidence.stuck)
    failing |= {at for client, at in stuck if evidence.is_real(client, is_answered=at in answering)} - working
    kept = [each for each in inferred if not _is_refuted(each, working)]
    is_shut = any(_is_critical(each) and each.step in CERTAIN for each in kept)
    if is_shut and not complete and not evidence.may_be_unused:
        failing.add(name(None))
    servers = set(map(name, service.servers))
    is_located = any(each.is_located for each in failures)
    told = {each.failure.problem.kind for each in failures if each.failure and each.failure.problem}

    def weighed(finding: Finding) -> Finding:
        problem = finding.problem
        if problem is None or finding.is_seen:
            return finding
        is_suspect = _is_critical(finding) or problem.kind in CAUSES
        is_general = name(None) in failing or problem.where not in servers
        is_cause = is_suspect and not is_located and (problem.where in failing or (failing and is_general))
        return _with_severity(finding, is_critical=bool(is_cause))

    if is_located:  # what was seen replaces the guesses about it
        kept = [
            each
            for each in kept
            if not each.problem or (each.step is not Step.WAY_BACK and each.problem.kind not in told)
        ]
    findings = list(_cause_first([weighed(each) for each in kept]))
    is_explained = any(map(_is_critical, findings))
    for sighting in evidence.sightings:
        findings += sighting.findings
        if sighting.failure is not None:
            is_critical = sighting in failures and (sighting.is_located or not is_explained)
            findings.append(_with_severity(sighting.failure, is_critical=is_critical))
    seen = {each.step for sighting in evidence.sightings for each in sighting.findings}
    return [each for each in findings if each.outcome is not Outcome.UNTESTED or each.step not in seen]


def _is_refuted(finding: Finding, working: Collection[str]) -> bool:
    problem = finding.problem
    if problem is None or finding.is_seen or problem.where not in working:
        return False
    return finding.step in WAY or problem.kind in ("address_missing", "address_hidden")


def _cause_first(findings: Sequence[Finding]) -> Iterator[Finding]:
    """A table that the checks have emptied is only a consequence of servers that fail."""
    has_cause = any(_is_critical(each) and each.step in WAY[len(CERTAIN) :] for each in findings)
    for each in findings:
        is_effect = has_cause and each.problem is not None and each.problem.kind == "no_server"
        yield _with_severity(each, is_critical=False) if is_effect else each


def _is_critical(finding: Finding) -> bool:
    return finding.outcome is Outcome.CRITICAL


def _with_severity(finding: Finding, *, is_critical: bool) -> Finding:
    assert finding.problem is not None
    severity = Severity.CRITICAL if is_critical else Severity.WARNING
    return failed(finding.step, replace(finding.problem, severity=severity), is_seen=finding.is_seen)
