"""The steps of a connection, and what was found at each. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Any, Final

from keepalive_py.dataclasses import dataclass, field, replace
from keepalive_py.problem import Problem, Severity, merged

# The kinds of suspect settings, and of the failure that each causes.
EFFECTS: Final = {
    "protocol_missing": "not_listening",
    "port_not_mapped": "not_listening",
    "no_local_addresses": "no_return_route",
}


class Step(enum.Enum):
    """In the order of a connection. TUNNEL, ARP and LISTENER are only examined on a real server."""

    CONFIGURATION = "configuration"
    TUNNEL = "tunnel"
    ADDRESS = "address"
    ARP = "arp"
    FIREWALL = "firewall"
    TABLE = "table"
    FORWARDING = "forwarding"
    ROUTE = "route"
    SERVER = "server"
    LISTENER = "listener"
    WAY_BACK = "way back"
    MTU = "mtu"
    CLIENT_ADDRESS = "client address"


class Outcome(enum.Enum):
    """From worst to best."""

    CRITICAL = "critical"
    WARNING = "warning"
    UNTESTED = "untested"
    OK = "ok"


@dataclass(frozen=True, slots=True)
class Finding:
    step: Step
    outcome: Outcome
    note: str = ""
    problem: Problem | None = None


def passed(step: Step, note: str) -> Finding:
    return Finding(step, Outcome.OK, note)


def untested(step: Step, note: str) -> Finding:
    return Finding(step, Outcome.UNTESTED, note)


def failed(step: Step, problem: Problem) -> Finding:
    return Finding(step, Outcome(problem.severity.value), problem=problem)


def problems_of(findings: Iterable[Finding]) -> list[Problem]:
    return [finding.problem for finding in findings if finding.problem is not None]


@dataclass(frozen=True, slots=True)
class StepResult:
    step: Step
    outcome: Outcome
    notes: list[str]
    problems: list[Problem]

    def as_json(self) -> dict[str, Any]:
        problems = [problem.as_json() for problem in self.problems]
        return {
            "step": self.step.value,
            "outcome": self.outcome.value,
            "notes": self.notes,
            "problems": problems,
        }


@dataclass(slots=True)
class Report:
    """The findings about one service."""

    service: str
    findings: list[Finding] = field(default_factory=list)

    def steps(self) -> list[StepResult]:
        """Return each step with its worst outcome, and the notes of that outcome."""
        results = []
        for step in Step:
            if findings := [finding for finding in self.findings if finding.step is step]:
                worst = min((finding.outcome for finding in findings), key=list(Outcome).index)
                notes = dict.fromkeys(each.note for each in findings if each.outcome is worst and each.note)
                results.append(StepResult(step, worst, list(notes), merged(_most_severe(findings))))
        return results

    def weigh(self) -> None:
        """Let the cause come first: a setting becomes critical with its effect, and a table that the checks
        have emptied is only a consequence of servers that fail."""
        critical = [each for each in self.findings if each.outcome is Outcome.CRITICAL]
        kinds = {problem.kind for problem in problems_of(critical)}
        severities = {kind: Severity.CRITICAL for kind, effect in EFFECTS.items() if effect in kinds}
        if any(each.step in (Step.ROUTE, Step.SERVER, Step.WAY_BACK) for each in critical):
            severities["no_server"] = Severity.WARNING
        self.findings = [
            failed(each.step, replace(each.problem, severity=severities[each.problem.kind]))
            if each.problem is not None and each.problem.kind in severities
            else each
            for each in self.findings
        ]

    def problems(self) -> list[Problem]:
        return [problem for result in self.steps() for problem in result.problems]

    @property
    def has_failed(self) -> bool:
        return any(finding.outcome is Outcome.CRITICAL for finding in self.findings)


def _most_severe(findings: Iterable[Finding]) -> list[Problem]:
    """Return the problems. A suspicion that a probe has confirmed is critical too."""
    problems = problems_of(findings)
    confirmed = {(each.kind, each.what) for each in problems if each.severity is Severity.CRITICAL}
    return [
        replace(each, severity=Severity.CRITICAL) if (each.kind, each.what) in confirmed else each
        for each in problems
    ]


def first_cause(problems: Iterable[Problem]) -> Problem | None:
    """Return the first critical problem, or else the first warning."""
    return min(problems, key=lambda problem: problem.severity is not Severity.CRITICAL, default=None)
