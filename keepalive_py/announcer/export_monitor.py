"""Compare what a routing daemon exports with what it should export. Pure; time is an argument."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from keepalive_py.announcer.routing.client import Exports, Route, Session


class MismatchKind(enum.Enum):
    """How the export of a route differs from what is announced. The values are kinds of events."""

    NOT_EXPORTED = "not_exported"
    STILL_EXPORTED = "still_exported"


class LoweringFault(enum.Enum):
    """What is wrong with a route that should have a lower preference."""

    NOT_LOWERED = "not_lowered"
    OWN_AS_IN_PATH = "own_as_in_path"
    COMMUNITIES_LOST = "communities_lost"


TEXTS: Final[Mapping[MismatchKind | LoweringFault, str]] = {
    MismatchKind.NOT_EXPORTED: "is announced and not exported to",
    MismatchKind.STILL_EXPORTED: "is withdrawn and still exported to",
    LoweringFault.NOT_LOWERED: "is exported without a lower preference to",
    LoweringFault.OWN_AS_IN_PATH: "is exported with the node's AS in its path to",
    LoweringFault.COMMUNITIES_LOST: "is exported without its usual communities to",
}


@dataclass(frozen=True, slots=True)
class ExportMismatch:
    address: Route
    session: str
    kind: MismatchKind | LoweringFault

    def __str__(self) -> str:
        return f"{self.address} {TEXTS[self.kind]} {self.session}"


def export_mismatches(
    announced: Mapping[Route, bool],
    sessions: Iterable[Session],
    exports: Exports,
    sessions_of: Callable[[Route], Collection[str]] = lambda route: (),
) -> frozenset[ExportMismatch]:
    """Return the routes whose export over an established session differs from `announced`.

    `sessions_of` names the sessions that should get a route. If it names none, all sessions of the route's
    family should.
    """
    established = [session for session in sessions if session.established and session.name in exports]
    mismatches = set()
    for session in established:
        for route in exports[session.name]:
            if announced.get(route) is False:  # a route that `announced` lacks is not ours to judge
                mismatches.add(ExportMismatch(route, session.name, MismatchKind.STILL_EXPORTED))
    for route, is_wanted in announced.items():
        if not is_wanted:
            continue
        names = sessions_of(route)
        for session in established:
            is_expected = session.name in names if names else route.version in session.families
            if is_expected and route not in exports[session.name]:
                mismatches.add(ExportMismatch(route, session.name, MismatchKind.NOT_EXPORTED))
    return frozenset(mismatches)


class ExportMonitor:
    """Debounces mismatches: reports only those that last for `timeout` seconds.

    A routing daemon needs time to follow a change. `reported` are the mismatches that were reported and still
    exist.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self.reported: frozenset[ExportMismatch] = frozenset()
        self._since: dict[ExportMismatch, float] = {}

    def compare(
        self, mismatches: frozenset[ExportMismatch], now: float
    ) -> tuple[Sequence[ExportMismatch], Sequence[ExportMismatch]]:
        """Return the mismatches to report now, and those reported earlier that have ended."""
        self._since = {mismatch: self._since.get(mismatch, now) for mismatch in mismatches}
        lasting = frozenset(
            mismatch for mismatch, since in self._since.items() if now - since >= self.timeout
        )
        new = lasting - self.reported
        ended = self.reported - mismatches
        self.reported = (self.reported & mismatches) | lasting
        return sorted(new, key=str), sorted(ended, key=str)

    @property
    def has_pending(self) -> bool:
        """Return whether there are mismatches that have not lasted long enough to be reported."""
        return bool(self._since.keys() - self.reported)
