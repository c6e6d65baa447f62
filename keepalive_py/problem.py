"""`Problem`: something that an operator should fix. Pure.

`status`, the dashboard, the metrics and `doctor` show problems. The *place* of a problem is its location, the
field `where`: a service, a server, an instance or a file.
"""

from __future__ import annotations

import enum
import re
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from keepalive_py import shapes

__all__ = ["Problem", "Severity", "merged", "server_in", "server_place", "service_in"]

MAX_OF_A_KIND: Final = 10
# The `where` of a merged problem reads "FIRST and 3 more". The API has no separate field for the first
# location, so code finds it by this separator. Do not change the wording.
MORE_PLACES_MARKER: Final = " and "
# The `where` of a real server reads "SERVER of SERVICE". The service is parsed from that text to decide which
# team sees the problem. Do not change the wording.
SERVICE_MARKER: Final = " of "
# In a remedy: the beginning of a command that acts on the network namespace in which it runs. The size of
# conntrack can be set only in the host's namespace.
NETWORK_COMMAND: Final = r"(^|`|: )(?=(ip|nft|ip6?tables|sysctl|tcpdump) (?!netns|-w \S*nf_conntrack_max))"


class Severity(str, enum.Enum):  # noqa: UP042  # JSON needs `str`, and programs may rely on Enum's text
    """How bad a problem is.

    CRITICAL: clients are known to fail, or would fail on this node. WARNING: a suspicion, or lost redundancy.
    NOTE: harmless or expected; no alert and no exit status counts it."""

    CRITICAL = "critical"
    WARNING = "warning"
    NOTE = "note"

    @property
    def rank(self) -> int:
        """0 for the worst."""
        return list(Severity).index(self)


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that is wrong on a node.

    `kind` is a fixed word for programs, such as `forwarding_off`. The other texts are for people: `what` is
    wrong, `where` it is (a service, server, instance or file), the `evidence` for it, and its `remedy`."""

    kind: str
    what: str
    where: str = ""
    evidence: str = ""
    remedy: str = ""
    severity: Severity = Severity.WARNING
    places: Collection[str] = field(default=(), compare=False, repr=False)  # set by `merged`

    @property
    def all_places(self) -> frozenset[str]:
        """Each `where` of the problems that `merged` has joined in this one."""
        return frozenset(self.places or [self.where])

    def has_first_place(self, place: str) -> bool:
        """Return whether `place` is the problem's only location, or the first of its merged locations. The
        evidence of a merged problem is about the first location."""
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
        severity = next((level for level in Severity if level.value == row.get("severity")), Severity.WARNING)
        return cls(kind, what, where, evidence, remedy, severity)

    def in_namespace(self, name: str | None) -> Problem:
        """Return the problem with the commands of its remedy directed into a namespace of ip-netns(8).

        The operator types them in the host's own namespace, where they would change the wrong network.
        Commands for a server or router stay as they are.
        """
        if not name or "/" in name:
            return self
        prefix = f"ip netns exec {shlex.quote(name)} "
        parts = []
        is_here = True
        for part in self.remedy.split("; "):
            is_here = part.startswith("or here") or (
                is_here and not re.search("on the (server|router)", part)
            )
            parts.append(re.sub(NETWORK_COMMAND, lambda found: found[1] + prefix, part) if is_here else part)
        return replace(self, remedy="; ".join(parts))

    def unless_expected(self, expected: Iterable[Sequence[str]]) -> Problem:
        """Return the problem as a note if the operator has declared it expected, and otherwise unchanged.

        `expected` has the words of each `expected_problem` line of the configuration: a kind, and optionally
        locations. For a location such as `vrrp_instance web`, the name `web` is enough."""
        if self.severity is Severity.NOTE:
            return self
        spellings = {self.where}
        if self.where.count(" ") == 1:
            spellings.add(self.where.partition(" ")[2])
        for kind, *locations in expected:
            if kind == self.kind and (not locations or spellings.intersection(locations)):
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
    """Merge the problems that differ only in location and evidence, and return at most MAX_OF_A_KIND of each
    kind. One mistake can concern ten thousand services."""
    by_cause: dict[tuple[str, str, str, Severity], tuple[Problem, set[str]]] = {}
    for problem in problems:
        cause = (problem.kind, problem.what, problem.remedy, problem.severity)
        _, locations = by_cause.setdefault(cause, (problem, set()))
        locations.add(problem.where)
    by_kind: dict[str, list[tuple[Problem, set[str]]]] = {}
    for first, locations in by_cause.values():
        of_kind = by_kind.setdefault(first.kind, [])
        if len(of_kind) < MAX_OF_A_KIND:
            of_kind.append((first, locations))
        else:  # the last problem that is kept also gets the locations of the rest
            _, last_locations = of_kind[-1]
            last_locations.update(locations)
    return [_with_locations(first, locations) for of_kind in by_kind.values() for first, locations in of_kind]


def _with_locations(first: Problem, locations: set[str]) -> Problem:
    if len(locations) == 1:
        return first
    where = f"{first.where}{MORE_PLACES_MARKER}{len(locations) - 1} more"
    return replace(first, where=where, places=frozenset(locations))
