"""Let what clients were seen to do decide about what was inferred. Pure.

A finding is critical only if clients fail: a watched connection has failed, connections are stuck, or the
node certainly passes none on. A connection that completes refutes the findings about its way.

When a connection completes, the doctor drops its warnings about that server and its path. A client that is
barred while others are served is only a warning, unless it is named with `--client`. So is a client that
never completes its handshake while others do, because its address may be forged.

A scanner's SYN looks like a client that does not get the server's answer (`answers_lost`, or `no_answer` with
DR and TUN). So that is only a warning, unless both of these hold:

- The client is named, or it was served recently.
- No other connection from its address completes meanwhile.

Half-open connections count against a server until it completes a later one, however many it has completed
before. The daemon tells the doctor this order, and the last 2,000 clients that it saw served within two
minutes. If the order is unknown, as without the daemon or within one second, half-open connections are a
warning.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from keepalive_py.dataclasses import dataclass, replace
from keepalive_py.diagnosis.report import Finding, Outcome, Step, failed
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
    clients on other hosts. `new`: clients and servers of the handshakes that have completed during this
    run."""

    sightings: Sequence[Sighting] = ()
    served: Collection[Address] = ()
    stuck: Sequence[tuple[Address, Server]] = ()
    is_named: bool = False
    may_be_unused: bool = False
    new: Collection[tuple[Address, Server]] = ()

    def is_real(self, client: Address, *, may_be_forged: bool = False) -> bool:
        """Return whether a client that does not go on counts. A SYN can have a false source. If that would
        explain all, the client has to be known."""
        known = {*self.served, *(each.client for each in self.sightings if each.is_complete)}
        return self.is_named or client in known or not (known or may_be_forged)

    def fails(self, sighting: Sighting) -> bool:
        """Return whether a failure concerns the service, and not a client that is shut out on purpose."""
        if not sighting.kind:
            return False
        working = {(each.client, each.server) for each in self.sightings if _is_working(each, sighting)}
        if not sighting.has_handshake:
            working.update(self.new)
        clients = {client for client, _ in working}
        if sighting.may_be_forged:
            # Behind a carrier's NAT, a scanner shares its address with clients that are served.
            return sighting.client not in clients and self.is_real(sighting.client, may_be_forged=True)
        if not (sighting.is_located or sighting.has_handshake):
            return self.is_real(sighting.client)
        servers = {server for _, server in working}
        is_server_lost = sighting.server is not None and sighting.server not in servers
        return not working or is_server_lost or sighting.client in clients


def _is_working(other: Sighting, failing: Sighting) -> bool:
    """Return whether a connection has got beyond the point at which another one fails."""
    return other.is_complete and (other.has_answer or not failing.has_handshake)


def weigh(service: Service, inferred: Sequence[Finding], evidence: Evidence) -> list[Finding]:
    def name(server: Server | None) -> str:
        return str(service.key) if server is None else service.name_of(server)

    failures = [each for each in evidence.sightings if evidence.fails(each)]
    complete = [each for each in evidence.sightings if each.is_complete]
    failing = {name(each.server) for each in failures}
    working = {name(server) for each in complete for server in (each.server, None)} - failing
    answering = {name(each.server) for each in evidence.sightings if each.kind == "answers_lost"}
    answering -= {name(each.server) for each in evidence.sightings if each.kind == "no_answer"}
    doubted = answering | {each.problem.where for each in inferred if each.problem and each.may_be_forged}
    completing = {name(server) for _, server in evidence.new}
    connecting = {client for client, _ in evidence.new} | {each.client for each in complete}
    for client, server in evidence.stuck:
        at = name(server)
        is_excused = at in working or (at in doubted and (at in completing or client in connecting))
        if not is_excused and evidence.is_real(client, may_be_forged=at in doubted):
            failing.add(at)
    kept = [each for each in inferred if not _is_refuted(each, working, answering)]
    is_shut = any(_is_critical(each) and each.step in CERTAIN for each in kept)
    if is_shut and not complete and not evidence.may_be_unused:
        failing.add(name(None))
    servers = set(map(name, service.servers))
    is_located = any(each.is_located for each in failures)
    told = {each.kind for each in failures}

    def weighed(finding: Finding) -> Finding:
        problem = finding.problem
        if problem is None or finding.is_seen or finding.outcome is Outcome.NOTE:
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


def _is_refuted(finding: Finding, working: Collection[str], answering: Collection[str]) -> bool:
    """`answering` are the servers whose answers were seen to leave this node."""
    problem = finding.problem
    if problem is None or finding.is_seen:
        return False
    if problem.where in answering and finding.step in (Step.ROUTE, Step.SERVER):
        return True
    if problem.where not in working:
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
