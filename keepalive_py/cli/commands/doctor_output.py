"""The result of `keepalive-ctl doctor` as text and as JSON.

An `Examination` has a `Report` for each service (`reports`) and each VRRP instance (`instances`), and the
`gaps`: what could not be examined. `report.service` is the title of either kind of report. `report.steps()`
has the result of each step of the examination, and `step.step.label` is that step's name.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from keepalive_py.cli.terminal import Colorizer
from keepalive_py.client.formats import pluralize
from keepalive_py.diagnosis.report import Outcome, Report
from keepalive_py.printable import printable
from keepalive_py.problem import Problem

if TYPE_CHECKING:
    from keepalive_py.diagnosis.doctor import Examination

COLOURS: Final = {Outcome.OK: "green", Outcome.WARNING: "yellow", Outcome.CRITICAL: "red"}
# With more services than this, each service without a problem is printed as one line.
MAX_DETAILED: Final = 3


def all_clear(reports: Sequence[Report], instances: Sequence[Report] = ()) -> str:
    """Return the summary for an examination without problems, with the steps that could not be tested."""
    steps = (step for report in (*instances, *reports) for step in report.steps())
    skipped = dict.fromkeys(step.step.label for step in steps if step.outcome is Outcome.UNTESTED)
    counts = []
    if reports:
        counts.append(pluralize(len(reports), "service"))
    if instances:
        counts.append(pluralize(len(instances), "VRRP instance"))
    text = f"no problem found in {' and '.join(counts)}"
    return f"{text}; not seen: {', '.join(skipped)}" if skipped else text


def lines(examination: Examination, daemon_problems: Sequence[Problem], paint: Colorizer) -> Iterator[str]:
    all_reports = (*examination.instances, *examination.reports)
    for report in all_reports:
        # Instances and services are counted separately against MAX_DETAILED.
        same_category = (
            examination.instances if report.service.startswith("vrrp_instance ") else examination.reports
        )
        if len(same_category) > MAX_DETAILED and not report.problems():
            yield f"{report.service}: {all_clear([report]).replace(' in 1 service', '')}"
            continue
        yield report.service
        for step in report.steps():
            for problem in step.problems:
                yield from problem_lines(step.step.label, problem, report.service, paint)
            if not step.problems:
                yield head(step.outcome, step.step.label, paint) + printable("; ".join(step.notes))
    if daemon_problems:
        yield "the daemon also reports"
    for problem in daemon_problems:
        yield from problem_lines("", problem, "", paint)
    if all_reports:  # otherwise only the caller's summary line can name a gap
        for gap in examination.gaps:
            yield f"not examined: {printable(gap)}"
    if examination.files_differ:
        yield "this is the running configuration; the files differ from it: keepalive-ctl reload --preview"


def head(outcome: Outcome, step: str, paint: Colorizer) -> str:
    word = f"{'not seen' if outcome is Outcome.UNTESTED else outcome.value:<10}"
    return f"  {paint(COLOURS[outcome], word) if outcome in COLOURS else word}{step:<16}"


def problem_lines(step: str, problem: Problem, service: str, paint: Colorizer) -> Iterator[str]:
    where = problem.where
    if where == service:
        where = ""
    elif service:
        where = where.replace(f" of {service}", "")
    description = f"{where}: {problem.what}".removeprefix(": ")
    yield head(Outcome(problem.severity.value), step, paint) + printable(description)
    for title, text in (("evidence", problem.evidence), ("remedy", problem.remedy)):
        if text:
            yield f"{'':<28}{title}: {printable(text)}"


def as_json(
    state: str,
    summary: str,
    cause: Problem | None,
    examination: Examination,
    daemon_problems: Sequence[Problem],
) -> dict[str, object]:
    return {
        "state": state,
        "summary": summary,
        "cause": cause and cause.as_json(),
        "services": [
            {"service": report.service, "steps": [step.as_json() for step in report.steps()]}
            for report in examination.reports
        ],
        "instances": [
            {
                # The title of such a report is "vrrp_instance NAME".
                "instance": report.service.partition(" ")[2],
                "steps": [step.as_json() for step in report.steps()],
            }
            for report in examination.instances
        ],
        "daemon_problems": [problem.as_json() for problem in daemon_problems],
        "gaps": examination.gaps,
        "files_differ": examination.files_differ,
    }
