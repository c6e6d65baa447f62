"""Compare what a routing daemon exports with what it should export. Pure; time is an argument."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from keepalive_py.announcer.routing.client import Exports, Route, Session
from keepalive_py.config.blocks.bgp_announcer import Network
from keepalive_py.dataclasses import dataclass
from keepalive_py.net import Address


class MismatchKind(enum.Enum):
    """The values are kinds of events."""

    NOT_EXPORTED = "not_exported"
    STILL_EXPORTED = "still_exported"


class LoweringFault(enum.Enum):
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
    peers: Collection[Address] = (),
    prefixes: Sequence[Network] = (),
) -> frozenset[ExportMismatch]:
    """Return the routes whose export over an established session differs from `announced`.

    `peers` and `prefixes` are those of the block. A peer should get all routes of its address family. Any
    other session may have another job, so it should get only the routes that are like one that it has. A
    route that no session exports is missing on all that could carry it."""
    established = [session for session in sessions if session.established and session.name in exports]
    mismatches = set()
    for session in established:
        for route in exports[session.name]:
            if announced.get(route) is False:
                mismatches.add(ExportMismatch(route, session.name, MismatchKind.STILL_EXPORTED))
    for routes in _alike((route for route, is_wanted in announced.items() if is_wanted), prefixes):
        family = routes[0].version
        able = [session for session in established if family in session.families]
        expected = [
            session
            for session in able
            if _is_peer_for(family, session, peers) or any(route in exports[session.name] for route in routes)
        ]
        for session in expected or able:
            for route in routes:
                if route not in exports[session.name]:
                    mismatches.add(ExportMismatch(route, session.name, MismatchKind.NOT_EXPORTED))
    return frozenset(mismatches)


def _alike(routes: Iterable[Route], prefixes: Sequence[Network]) -> Iterator[list[Route]]:
    """Yield the addresses of each prefix, and the other routes of each family."""
    groups: dict[Network | int, list[Route]] = {}
    for route in routes:
        covering = (prefix for prefix in prefixes if not isinstance(route, Network) and route in prefix)
        groups.setdefault(next(covering, route.version), []).append(route)
    yield from groups.values()


def _is_peer_for(family: int, session: Session, peers: Collection[Address]) -> bool:
    return (
        session.neighbour is not None and session.neighbour in peers and session.neighbour.version == family
    )


class ExportMonitor:
    """Reports mismatches that last for `timeout` seconds, since a routing daemon needs time to follow.
    `reported` holds those that were reported and still exist."""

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
        new, ended = lasting - self.reported, self.reported - mismatches
        self.reported = (self.reported & mismatches) | lasting
        return sorted(new, key=str), sorted(ended, key=str)

    @property
    def has_pending(self) -> bool:
        """Return whether there are mismatches that have not lasted long enough to be reported."""
        return bool(self._since.keys() - self.reported)
