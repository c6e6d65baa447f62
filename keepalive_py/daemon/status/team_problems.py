"""The problems that a token for some services may see. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from keepalive_py.dataclasses import replace
from keepalive_py.problem import MAX_OF_A_KIND, Problem, merged, service_in

ADDRESS_KINDS: Final = ("address_withheld", "address_damped")
ADDRESS_REMEDY: Final = "if your servers are healthy, ask an operator of the node"


def problems_of(
    problems: Sequence[Problem], is_own: Callable[[str], bool], addresses: Collection[str] = ()
) -> list[Problem]:
    """Return the problems of some services, and of their virtual `addresses`. `is_own` gets the spelling of a
    service."""
    return merged((*_own_parts(problems, is_own), *_of_addresses(problems, addresses)))


def _of_addresses(problems: Sequence[Problem], addresses: Collection[str]) -> Iterator[Problem]:
    """Leave out the evidence, which may name another team's services on the same address."""
    places = {f"VIP {address}" for address in addresses}
    for problem in problems:
        if problem.kind in ADDRESS_KINDS:
            for place in sorted(problem.all_places & places):
                yield replace(problem, where=place, evidence="", remedy=ADDRESS_REMEDY, places=frozenset())


def _own_parts(problems: Sequence[Problem], is_own: Callable[[str], bool]) -> Iterator[Problem]:
    """A problem that stands for several places has the evidence of the first, which may be another team's.
    The last one of its kind may also have the words of that place."""
    count_by_kind = Counter[str]()
    for problem in problems:
        count_by_kind[problem.kind] += 1
        for place in sorted(problem.all_places):
            if not is_own(service_in(place)):
                continue
            if problem.has_first_place(place):
                yield replace(problem, where=place, places=frozenset())
            elif count_by_kind[problem.kind] < MAX_OF_A_KIND:
                yield replace(problem, where=place, evidence="", places=frozenset())
            else:
                yield Problem(problem.kind, problem.kind.replace("_", " "), place, severity=problem.severity)
