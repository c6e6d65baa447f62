"""Filters the node's problems for a team: a token that is limited to some services. Pure.

Equal problems of several locations are merged into one, whose `all_places` has these locations. Such a
problem is split here, so that a team sees only its own locations and no text about another team's.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final

from keepalive_py.problem import MAX_OF_A_KIND, Problem, merged, service_in

ADDRESS_KINDS: Final = ("address_withheld", "address_damped")
ADDRESS_REMEDY: Final = "if your servers are healthy, ask an operator of the node"
# The `what` of these kinds is a fixed text. Their evidence and remedy may quote any team's file.
RELOAD_KINDS: Final = ("reload_refused", "reload_pending", "config_on_hold")
RELOAD_REMEDY: Final = "check the last edit of your services, or ask an operator of the node"


def problems_of(
    problems: Sequence[Problem], is_own: Callable[[str], bool], addresses: Collection[str] = ()
) -> list[Problem]:
    """Return the problems of a team's services, of their virtual `addresses`, and those that keep its edits
    from running. `is_own` tells whether a service, as a location spells it, belongs to the team."""
    of_reloads = (
        Problem(problem.kind, problem.what, remedy=RELOAD_REMEDY, severity=problem.severity)
        for problem in problems
        if problem.kind in RELOAD_KINDS
    )
    return merged((*_own_parts(problems, is_own), *_of_addresses(problems, addresses), *of_reloads))


def _of_addresses(problems: Sequence[Problem], addresses: Collection[str]) -> Iterator[Problem]:
    """Yield the problems of the team's addresses. Their evidence is left out, because it may name another
    team's services on the same address.
    """
    own_locations = {f"VIP {address}" for address in addresses}
    for problem in problems:
        if problem.kind in ADDRESS_KINDS:
            for location in sorted(problem.all_places & own_locations):
                yield replace(problem, where=location, evidence="", remedy=ADDRESS_REMEDY, places=frozenset())


def _own_parts(problems: Sequence[Problem], is_own: Callable[[str], bool]) -> Iterator[Problem]:
    """Yield one problem for each of the team's locations.

    The team must get no text that describes another team's location:

    - The first location of a merged problem gets the whole problem, because the evidence is about it.
    - The other locations get the problem without the evidence.
    - The last problem of a kind (number MAX_OF_A_KIND) also takes in the locations of all further problems.
      Its texts then fit only its first location, so the others get just the kind.
    """
    count_by_kind = Counter[str]()
    for problem in problems:
        count_by_kind[problem.kind] += 1
        for location in sorted(problem.all_places):
            if not is_own(service_in(location)):
                continue
            if problem.has_first_place(location):
                yield replace(problem, where=location, places=frozenset())
            elif count_by_kind[problem.kind] < MAX_OF_A_KIND:
                yield replace(problem, where=location, evidence="", places=frozenset())
            else:
                yield Problem(
                    problem.kind, problem.kind.replace("_", " "), location, severity=problem.severity
                )
