"""Combine the doctor's reports about services and VRRP instances with the daemon's own problems.

One fault often shows in several of them, and only its cause is to be reported. A gap is something that could
not be examined.

An `Examination` has a `Report` for each service in `reports`, and one for each VRRP instance in `instances`.
`Report.service` is the name of either. `first_cause` returns the first critical problem, or else the first
warning.
"""

from __future__ import annotations

import argparse
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from keepalive_py.config.model import Config
from keepalive_py.diagnosis.report import Finding, Report, first_cause
from keepalive_py.net import Endpoint
from keepalive_py.problem import Problem, Severity, server_in

if TYPE_CHECKING:
    from keepalive_py.diagnosis.doctor import Examination
    from keepalive_py.diagnosis.instances import VrrpResult

# Kinds of problems that the daemon infers from the host's settings alone. The doctor drops the daemon's
# reports of these, because it makes the same tests and can also weigh them against the clients' traffic.
RETESTED_KINDS: Final = frozenset((
    "forwarding_off", "firewall_drops", "no_route", "not_on_link", "address_missing", "address_hidden",
))  # fmt: skip
# For each VRRP problem, the kinds of problems that it causes in a service's report. These are removed from
# the report, because their remedies would mislead.
SYMPTOMS: Final = {
    "vrrp_balancing_loop": (
        "server_lacks_address", "no_answer", "answers_lost", "half_open", "no_return_route", "own_source",
    ),
    **dict.fromkeys(
        ("vrrp_wrong_peer", "vrrp_wrong_interface", "vrrp_settings_differ", "vrrp_adverts_filtered",
         "vrrp_advert_refused", "vrrp_advert_not_sent"),
        ("second_owner", "server_answers_arp"),
    ),
    "vrrp_second_master": ("second_owner",),
}  # fmt: skip
# Problems of a service that explain why its VRRP instance sees a second owner of the address.
CAUSES_OF_SECOND_OWNER: Final = frozenset(("second_owner", "server_answers_arp", "address_covers_server"))


def conclude(
    services: Examination,
    vrrp: VrrpResult,
    config: Config,
    args: argparse.Namespace,
    *,
    other_gaps: Sequence[str],
    files_differ: bool,
) -> Examination:
    """Merge the results about services and VRRP. Their reports are revised in place, not copied."""
    gaps = [*services.gaps, *vrrp.gaps, *other_gaps]
    examination = replace(services, instances=list(vrrp.reports), gaps=gaps, files_differ=files_differ)
    remove_disproved(examination, vrrp.looping_servers)
    remove_symptoms(examination)
    for report in (*examination.instances, *examination.reports):
        report.expect(config.global_defs.expected_problems)  # lowers these problems to notes
    add_gaps(examination, args)
    return examination


def problems_in(reports: Sequence[Report]) -> list[Problem]:
    return [problem for report in reports for problem in report.problems()]


def remove_symptoms(examination: Examination) -> None:
    """Remove the findings about services that a VRRP problem explains, and the reverse."""
    symptoms: set[str] = set()
    for problem in problems_in(examination.instances):
        if problem.severity is Severity.CRITICAL:
            symptoms.update(SYMPTOMS.get(problem.kind, ()))
    if any(problem.kind in CAUSES_OF_SECOND_OWNER for problem in problems_in(examination.reports)):
        for report in examination.instances:
            report.findings = without_kinds(report.findings, {"second_owner"})
    for report in examination.reports:
        report.findings = without_kinds(report.findings, symptoms)


def add_gaps(examination: Examination, args: argparse.Namespace) -> None:
    """Add what the examination could not show, so that an unknown state is not reported as ok."""
    reports = examination.reports
    gaps = examination.gaps
    # The result is clear if a client was seen to be served, or if a cause of failure was found.
    is_explained = any(report.is_seen or first_cause(report.problems()) for report in reports)
    for report in reports:
        if report.is_waiting and not report.has_failed:
            gaps.append(f"{report.service}: handshakes complete, but no client was seen to get an answer")
    gaps += [f"{report.service}: {report.gap}" for report in reports if report.gap]
    if reports and not gaps and not is_explained:
        if args.client:
            gaps.append(f"{args.client} was not seen to get through")
        else:
            gaps.append("no client was seen to get through")
    if not reports and not examination.instances and not gaps:
        gaps.append("nothing was examined: the configuration has no virtual server or VRRP instance")


def uncovered_problems(
    examination: Examination, daemon_problems: Sequence[Problem], args: argparse.Namespace
) -> list[Problem]:
    """Return the daemon's problems that concern the selected service, and that the reports do not cover."""
    reports = (*examination.instances, *examination.reports)
    covered_kinds = {problem.kind for problem in problems_in(reports)}
    if covered_kinds:
        covered_kinds.add("half_open")  # a symptom of what was found
    covered_kinds |= RETESTED_KINDS
    examined_instances = {report.service for report in examination.instances}
    uncovered = []
    for problem in daemon_problems:
        if problem.kind in covered_kinds or problem.where in examined_instances:
            continue
        # The added spaces keep a name that ends in port 80 from matching one that ends in 8080.
        names_a_report = any(f"{report.service} " in f"{problem.where} " for report in reports)
        if not args.service or not problem.where or names_a_report:
            uncovered.append(problem)
    return uncovered


def main_cause(problems: Sequence[Problem], instances: Sequence[Report]) -> Problem | None:
    """Return the problem for the summary line, or None.

    That is normally the first cause. The exception is an apparent second VRRP master: a backup with a whole
    prefix on `lo` also answers for the virtual address. If that can explain the signs, the prefix is reported
    instead. It keeps the severity of a second master, which is not ruled out.
    """
    cause = first_cause(problems)
    if cause is None or cause.kind != "vrrp_second_master":
        return cause
    may_be_backup = any(report.rival_may_be_backup for report in instances if report.service == cause.where)
    prefix_on_lo = first_cause(problem for problem in problems if problem.kind == "address_covers_server")
    if may_be_backup and prefix_on_lo is not None:
        return replace(prefix_on_lo, severity=cause.severity)
    return cause


def without_kinds(findings: Sequence[Finding], kinds: Collection[str]) -> list[Finding]:
    return [finding for finding in findings if finding.problem is None or finding.problem.kind not in kinds]


def remove_disproved(examination: Examination, looping_servers: Collection[Endpoint]) -> None:
    """Remove the findings that one of the `looping_servers` lacks the virtual address.

    These DR servers have sent a connection back to this node, so they balance that address, and must have it.
    """
    names = {str(server) for server in looping_servers}

    def is_disproved(finding: Finding) -> bool:
        problem = finding.problem
        if not problem or problem.kind != "server_lacks_address":
            return False
        return server_in(problem.where) in names

    for report in examination.reports:
        report.findings = [finding for finding in report.findings if not is_disproved(finding)]
