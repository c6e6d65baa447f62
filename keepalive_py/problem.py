"""Something that an operator should mend, as `status`, the page, the metrics and `doctor` show it. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from keepalive_py import shapes
from keepalive_py.dataclasses import dataclass, field, replace

__all__ = ["Problem", "Severity", "merged", "server_in", "server_place", "service_in"]

MAX_OF_A_KIND: Final = 10
# Follows the first place in `where` of a merged problem. The API has no field for that place, so keep it.
MORE_PLACES_MARKER: Final = " and "
# Joins a real server and its service in a place. It decides which team sees a problem, so keep it.
SERVICE_MARKER: Final = " of "


class Severity(enum.Enum):
    """CRITICAL: clients are known to fail, or would on this node. WARNING: a suspicion, or lost reserves.
    NOTE: it costs nothing, or is expected; no alert and no exit status counts it."""

    CRITICAL = "critical"
    WARNING = "warning"
    NOTE = "note"

    @property
    def rank(self) -> int:
        """0 for the worst."""
        return list(Severity).index(self)


@dataclass(frozen=True, slots=True)
class Problem:
    """`kind` is a fixed word for programs, such as `forwarding_off`. The rest is for people: `what` is wrong,
    `where` (a service, server, instance or file), what shows it, and what mends it."""

    kind: str
    what: str
    where: str = ""
    evidence: str = ""
    remedy: str = ""
    severity: Severity = Severity.WARNING
    places: frozenset[str] = field(default=frozenset(), compare=False, repr=False)  # if it stands for several

    @property
    def all_places(self) -> frozenset[str]:
        """Each `where` of the problems that `merged` has joined in this one."""
        return self.places or frozenset([self.where])

    def has_first_place(self, place: str) -> bool:
        """Return whether `place` is its only place or the first one, which the evidence is about."""
        return self.where == place or self.where.startswith(place + MORE_PLACES_MARKER)

    def __str__(self) -> str:
        text = f"{self.where}: {self.what}" if self.where else self.what
        return f"{text} ({self.evidence})" if self.evidence else text

    def as_json(self) -> shapes.Problem:
        return {
            "kind": self.kind,
            "severity": self.severity.value,
            "what": self.what,
            "where": self.where,
            "evidence": self.evidence,
            "remedy": self.remedy,
        }

    @classmethod
    def from_json(cls, row: Mapping[str, str]) -> Problem:
        """Read what `as_json` of any version wrote. An unknown severity is a warning."""
        kind, what, where, evidence, remedy = (
            str(row.get(name, "")) for name in ("kind", "what", "where", "evidence", "remedy")
        )
        severity = next((each for each in Severity if each.value == row.get("severity")), Severity.WARNING)
        return cls(kind, what, where, evidence, remedy, severity)

    def unless_expected(self, expected: Iterable[Sequence[str]]) -> Problem:
        """Return it as a note if a line of `expected_problem` has its kind, and no place or its place. The
        name of a block is enough."""
        if self.severity is Severity.NOTE:
            return self
        places = {self.where, self.where.partition(" ")[2] if self.where.count(" ") == 1 else self.where}
        if any(kind == self.kind and (not named or places.intersection(named)) for kind, *named in expected):
            return replace(self, what=f"{self.what}, as expected", remedy="", severity=Severity.NOTE)
        return self


def server_place(server: str, service: str) -> str:
    """Return the `where` of a problem of one real server."""
    return f"{server}{SERVICE_MARKER}{service}"


def server_in(place: str) -> str:
    """Return the server that `server_place` was given, or "" for any other place."""
    return place.rpartition(SERVICE_MARKER)[0]


def service_in(place: str) -> str:
    """Return the service that `server_place` was given. Any other place is returned as it is."""
    return place.rpartition(SERVICE_MARKER)[2]


def merged(problems: Iterable[Problem]) -> list[Problem]:
    """Return one problem for all that differ only in place and evidence, and at most MAX_OF_A_KIND of each
    kind: one mistake can concern ten thousand services."""
    places: dict[tuple[str, str, str, Severity], tuple[Problem, set[str]]] = {}
    for problem in problems:
        cause = (problem.kind, problem.what, problem.remedy, problem.severity)
        places.setdefault(cause, (problem, set()))[1].add(problem.where)
    kept: dict[str, list[tuple[Problem, set[str]]]] = {}
    for first, wheres in places.values():
        of_kind = kept.setdefault(first.kind, [])
        if len(of_kind) < MAX_OF_A_KIND:
            of_kind.append((first, wheres))
        else:
            of_kind[-1][1].update(wheres)
    return [_joined(first, wheres) for of_kind in kept.values() for first, wheres in of_kind]


def _joined(first: Problem, wheres: set[str]) -> Problem:
    if len(wheres) == 1:
        return first
    where = f"{first.where}{MORE_PLACES_MARKER}{len(wheres) - 1} more"
    return replace(first, where=where, places=frozenset(wheres))
