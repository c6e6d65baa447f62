"""The steps of a connection, and what was found at each. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from keepalive_py.problem import Problem, Severity, merged


class Step(enum.Enum):
    """A step of a connection's path. Reports list the steps in this order.

    TUNNEL, ARP and LISTENER are examined on a real server; TRACKERS, PEERS, ADVERTS and LISTENER for a VRRP
    instance.
    """

    CONFIGURATION = "configuration"
    TRACKERS = "trackers"
    PEERS = "peers"
    ADVERTS = "adverts"
    TUNNEL = "tunnel"
    ADDRESS = "address"
    ARP = "arp"
    CLIENT = "client"
    FIREWALL = "firewall"
    TABLE = "table"
    FORWARDING = "forwarding"
    ROUTE = "route"
    SERVER = "server"
    LISTENER = "listener"
    RETURN_PATH = "way back"
    MTU = "mtu"
    CLIENT_ADDRESS = "client address"

    @property
    def label(self) -> str:
        """The step's name in the doctor's text. JSON has `value`, on which programs rely."""
        return "return path" if self is Step.RETURN_PATH else self.value


class Outcome(enum.Enum):
    """From worst to best. OK: the step was seen to work."""

    CRITICAL = "critical"
    WARNING = "warning"
    NOTE = "note"
    UNTESTED = "untested"
    OK = "ok"


@dataclass(frozen=True, slots=True)
class Finding:
    """What was found at one step.

    `is_seen` says that the packets of a client show it. `may_be_forged` says that it rests only on half-open
    connections, which SYNs with a false source would leave as well.
    """

    step: Step
    outcome: Outcome
    note: str = ""
    problem: Problem | None = None
    is_seen: bool = False
    may_be_forged: bool = False


def passed(step: Step, note: str) -> Finding:
    return Finding(step, Outcome.OK, note)


def untested(step: Step, note: str) -> Finding:
    return Finding(step, Outcome.UNTESTED, note)


def failed(step: Step, problem: Problem, *, is_seen: bool = False) -> Finding:
    return Finding(step, Outcome(problem.severity.value), problem=problem, is_seen=is_seen)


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
    """The findings about one service or VRRP instance, which `service` names.

    - `is_seen`: a client was seen to be served. (`Finding.is_seen` can be about a failure.)
    - `is_waiting`: clients complete their handshake, but none was seen to get an answer.
    - `gap`: the reason why the result is unknown although clients were served, or "".
    - `rival_may_be_backup`: what looks like a second VRRP master may be a backup, which answers ARP for a
      prefix on its `lo`.
    """

    service: str
    findings: list[Finding] = field(default_factory=list)
    is_seen: bool = False
    is_waiting: bool = False
    gap: str = ""
    rival_may_be_backup: bool = False

    def steps(self) -> list[StepResult]:
        """Return each step with its worst outcome, the notes of that outcome, and all its problems.

        Problems that differ only in location and evidence are merged.
        """
        results = []
        for step in Step:
            findings = [finding for finding in self.findings if finding.step is step]
            if findings:
                worst = min((finding.outcome for finding in findings), key=list(Outcome).index)
                notes = dict.fromkeys(
                    other.note for other in findings if other.outcome is worst and other.note
                )
                results.append(StepResult(step, worst, list(notes), merged(problems_of(findings))))
        return results

    def problems(self) -> list[Problem]:
        return [problem for result in self.steps() for problem in result.problems]

    def expect(self, expected: Sequence[Sequence[str]]) -> None:
        """Lower to notes the problems that the `expected_problem` lines of the configuration name."""
        findings = []
        for finding in self.findings:
            if finding.problem is None:
                findings.append(finding)
            else:
                problem = finding.problem.unless_expected(expected)
                findings.append(failed(finding.step, problem, is_seen=finding.is_seen))
        self.findings = findings

    def direct_into(self, namespace: str | None) -> None:
        """Let the commands of the remedies run in the network namespace that was examined."""
        self.findings = [
            replace(finding, problem=finding.problem and finding.problem.in_namespace(namespace))
            for finding in self.findings
        ]

    @property
    def has_failed(self) -> bool:
        return any(finding.outcome is Outcome.CRITICAL for finding in self.findings)


def first_cause(problems: Iterable[Problem]) -> Problem | None:
    """Return the first critical problem, or else the first warning."""
    counted = (problem for problem in problems if problem.severity is not Severity.NOTE)
    return min(counted, key=lambda problem: problem.severity.rank, default=None)
