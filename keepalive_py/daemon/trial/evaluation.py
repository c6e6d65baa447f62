"""Compare the node before and after a change, by what its clients get. Pure.

A failure undoes the change on this node, and ends a rollout. Otherwise the same file would reach every node,
and all of them would fail at the same moment.

`trial.NodeTrial` calls `evaluate_change` with two views of the node (`views`). The rules in `service_rules`,
`server_rules`, `removal_rules` and `address_rules` yield findings. A critical finding is a failure, and any
other is reported as not verified.

The view `after` is taken `after.age` seconds after the change, and `is_overdue` says that the trial waits no
longer for evidence. A finding is a `Problem`. Its `all_places` are its locations, such as "TCP 192.0.2.1:80".

`after.unanswered` has the changed name servers and members of etcd (the *sources*) that have not answered.
Each has its last failure, or None while its first query is still open.

A rollback cures only what the change has caused. So these faults do not count:

- a fault that was there before;
- a fault of a service that the edit cannot affect;
- one server that fails while others work with the same settings.

If the evidence is wrong, a good change has to be tried again, or allowed by `expected_problem`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.daemon.trial.address_rules import (
    VRRP_START_TIME,
    evaluate_addresses,
    evaluate_elections,
    has_left_vrrp,
    may_have_unseen_rival,
)
from keepalive_py.daemon.trial.findings import critical, unverified
from keepalive_py.daemon.trial.removal_rules import evaluate_removed_services
from keepalive_py.daemon.trial.service_rules import (
    LIMIT_TIME,
    evaluate_service,
    evaluate_undecided_services,
    newly_depends_on_retained,
)
from keepalive_py.daemon.trial.views import NodeView, ServiceView
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, Severity, merged, service_in

__all__ = ["Evaluation", "evaluate_change"]

ANSWER_TIME: Final = 10.0  # s for which a changed name server or member of etcd may fail to answer
RIVAL_TIME: Final = 25.0  # s in which VRRP itself notices a second master by its gratuitous ARP
MAX_NAMED: Final = 10  # locations in one line
# Kinds of the node's problems that `_evaluate_problems` ignores. The rules for services evaluate the same
# faults more exactly, because they know what the edit has changed.
EVALUATED_BY_SERVICE: Final = frozenset({"no_server", "server_refuses", "clients_fail"})


class Evaluation(NamedTuple):
    """The assessment of a change at one moment.

    `failures` undo the change, the likeliest cause first. `unverified` says what the trial could not show.
    `needs_time`: evidence is still outstanding, so the trial must not pass yet."""

    failures: list[Problem]
    unverified: list[Problem]
    needs_time: bool


def evaluate_change(before: NodeView, after: NodeView) -> Evaluation:
    """Return what has become worse for clients, and what is unknown."""
    findings = list(_find_changes(before, after))
    failures = []
    notes = []
    for finding in findings:
        weighed = finding.unless_expected(after.expected_problems)
        if weighed.severity is Severity.CRITICAL:
            failures.append(weighed)
        else:
            notes.append(weighed)
    names = _names_by_location({**after.services, **before.services}) if findings else {}
    return Evaluation(
        [_with_names(problem, names) for problem in merged(failures)],
        [_with_names(problem, names) for problem in merged(notes)],
        _needs_time(before, after),
    )


def _names_by_location(services: Mapping[ServiceKey, ServiceView]) -> dict[str, set[str]]:
    names: dict[str, set[str]] = {}
    for key, service in services.items():
        if service.name:
            names[str(key)] = {service.name}
            if key.endpoint is not None:
                names.setdefault(f"VIP {key.endpoint.address}", set()).add(service.name)
    return names


def _with_names(problem: Problem, names: Mapping[str, set[str]]) -> Problem:
    """Return the problem with the names of the services added to its text `where`.

    `all_places` keeps the plain locations, because `expected_problem` is matched against them.
    """
    # The location that the evidence is about comes first.
    locations = sorted(
        problem.all_places, key=lambda location: (not problem.has_first_place(location), location)
    )
    labels = []
    for location in locations[:MAX_NAMED]:
        service_names = sorted(names.get(service_in(location), ()))[:MAX_NAMED]
        labels.append(f"{location} ({', '.join(service_names)})" if service_names else location)
    more = f" and {len(locations) - MAX_NAMED} more" if len(locations) > MAX_NAMED else ""
    return replace(problem, where=", ".join(labels) + more, places=problem.all_places)


def _find_changes(before: NodeView, after: NodeView) -> Iterator[Problem]:
    yield from evaluate_removed_services(before, after)
    for key, service in after.services.items():
        yield from evaluate_service(key, service, before, after)
    yield from evaluate_addresses(before, after)
    yield from evaluate_elections(before, after)
    yield from _evaluate_sources(after)
    yield from _evaluate_problems(before, after)
    if after.is_overdue:
        yield from evaluate_undecided_services(before, after)


def _needs_time(before: NodeView, after: NodeView) -> bool:
    """Return whether evidence is still outstanding, so that the trial must go on."""
    return _awaits_sources(after) or _awaits_services(before, after) or _awaits_vrrp(before, after)


def _awaits_sources(after: NodeView) -> bool:
    """Return whether a changed name server or member of etcd has not failed yet, or has time to recover."""
    return any(failure is None or after.age < ANSWER_TIME for failure in after.unanswered.values())


def _awaits_services(before: NodeView, after: NodeView) -> bool:
    """Return whether a service waits for new checks, for listed servers, or for the counts of a limit.

    A *retained* server is no longer listed by its source, and serves only until enough listed ones are up.
    A lowered limit must be counted for LIMIT_TIME, so that one burst does not decide.
    """
    for key, service in after.services.items():
        if key in after.unaffected:
            continue
        if not service.is_checked or newly_depends_on_retained(before.services.get(key), service):
            return True
        if service.lowered_limits and service.counts.seconds < LIMIT_TIME:
            return True
    return False


def _awaits_vrrp(before: NodeView, after: NodeView) -> bool:
    """Return whether an election is open, a second master may yet show, or an instance may be starting."""
    for address, election in after.elections.items():
        if election.is_open or (after.age < RIVAL_TIME and may_have_unseen_rival(address, before, after)):
            return True
    if after.age >= VRRP_START_TIME:
        return False
    # `has_left_vrrp`: the node could serve the address before the change, and is now unfit to.
    return any(has_left_vrrp(before.addresses.get(address), vip) for address, vip in after.addresses.items())


def _evaluate_sources(after: NodeView) -> Iterator[Problem]:
    """Evaluate the changed name servers and members of etcd that have not answered."""
    for location, failure in after.unanswered.items():
        if failure is not None and (after.age >= ANSWER_TIME or after.is_overdue):
            yield critical(failure)
        elif after.is_overdue:
            yield critical(Problem("verdict_open", "has not answered", location, remedy="check that it runs"))


def _evaluate_problems(before: NodeView, after: NodeView) -> Iterator[Problem]:
    problems = list(_new_critical_problems(before.problems, after.problems))
    unaffected = set(map(str, after.unaffected)) if problems else set()
    for problem in problems:
        if unaffected.issuperset(map(service_in, problem.all_places)):
            yield unverified(f"{problem.what}, but the edit does not concern it", problem.where)
        else:
            yield problem


def _new_critical_problems(before: Iterable[Problem], after: Iterable[Problem]) -> Iterator[Problem]:
    known_locations: set[tuple[str, str]] = set()
    # A location can be a line of the file, which an edit moves. So a problem also counts as old if its kind,
    # its evidence and its number of locations are the same.
    known_evidence = set()
    for problem in before:
        if problem.severity is Severity.CRITICAL:
            known_locations.update((problem.kind, location) for location in problem.all_places)
            known_evidence.add((problem.kind, problem.evidence, len(problem.all_places)))
    for problem in after:
        if problem.severity is not Severity.CRITICAL or problem.kind in EVALUATED_BY_SERVICE:
            continue
        if problem.evidence and (problem.kind, problem.evidence, len(problem.all_places)) in known_evidence:
            continue
        if any((problem.kind, location) not in known_locations for location in problem.all_places):
            yield problem
