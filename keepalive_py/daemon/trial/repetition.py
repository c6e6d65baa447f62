"""Tell whether a trial repeats the tests that the same change has failed before. Pure.

A *test* is the kind and the location of a failure. Most run in every trial. Those in NEEDS work only while a
service has clients, or servers that are checked, and a quiet service would pass them with any fault.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from keepalive_py.control.reloads import Effect
from keepalive_py.daemon.trial.server_rules import PATH_REMEDY
from keepalive_py.daemon.trial.views import NodeView, ServiceView
from keepalive_py.problem import Problem, Severity

__all__ = ["PROBE", "is_expected", "is_gone", "tests_of", "unrepeated"]

PROBE: Final = "probe_fails"  # `handshakes_fail`, if a probe has found it and no client
Condition = Callable[[ServiceView], bool]


def _had_clients(service: ServiceView) -> bool:
    return bool(service.connections or service.clients)


def _is_reached(service: ServiceView) -> bool:
    return any(server.completed or server.is_probe_answered for server in service.servers.values())


# What the service must show before the change, and at the end of the trial.
NEEDS: Final[dict[str, tuple[Condition | None, Condition | None]]] = {
    "clients_denied": (lambda old: bool(old.clients), None),
    "service_moved": (lambda old: bool(old.connections), None),
    "service_emptied": (lambda old: bool(old.connections), None),
    "clients_dropped": (_had_clients, lambda new: bool(new.counts.admitted)),
    "handshakes_fail": (_had_clients, lambda new: any(each.completed for each in new.servers.values())),
    PROBE: (None, _is_reached),
    "quorum_lost": (None, lambda new: new.is_up and not new.is_suspended),
}


def tests_of(failures: Iterable[Problem]) -> tuple[Effect, ...]:
    def name(problem: Problem) -> str:
        return PROBE if problem.remedy.startswith(f"{PATH_REMEDY}, or ") else problem.kind

    return tuple((name(problem), place) for problem in failures for place in sorted(problem.all_places))


def is_expected(test: Effect, expected_problems: Iterable[Sequence[str]]) -> bool:
    """Tell whether a line of `expected_problem` accepts the failure of this test."""
    name, place = test
    failure = Problem("handshakes_fail" if name == PROBE else name, "", place)
    return failure.unless_expected(expected_problems).severity is Severity.NOTE


def is_gone(test: Effect, services: Collection[str]) -> bool:
    """Tell whether the files lack the service of a test, and that is not the very harm which it has found."""
    name, place = test
    return place not in services and name != "service_moved"


def unrepeated(tests: Collection[Effect], before: NodeView, after: NodeView | None = None) -> str:
    """Return why a test cannot be repeated, or "". Without `after`, the change is not applied yet."""
    services = {str(key): service for key, service in (after or before).services.items()} if tests else {}
    for test, place in tests:
        condition = NEEDS.get(test, (None, None))[after is not None]
        if condition is not None and place in services and not condition(services[place]):
            lack = "working server" if NEEDS[test][0] is None else "clients"
            return (
                f"{place} has no {lack}, so this trial cannot repeat the test that the change has failed. "
                "Try again when it has, or use `--accept`"
            )
    return ""
