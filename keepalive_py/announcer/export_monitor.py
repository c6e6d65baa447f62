"""Compare what a routing daemon exports with what it should export. Pure; time is an argument."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping, Sequence

from keepalive_py.announcer.routing.client import Exports, Route, Session
from keepalive_py.dataclasses import dataclass


class MismatchKind(enum.Enum):
    NOT_EXPORTED = "not_exported"
    STILL_EXPORTED = "still_exported"


@dataclass(frozen=True, slots=True)
class ExportMismatch:
    address: Route
    session: str
    kind: MismatchKind

    def __str__(self) -> str:
        if self.kind is MismatchKind.NOT_EXPORTED:
            return f"{self.address} is announced and not exported to {self.session}"
        return f"{self.address} is withdrawn and still exported to {self.session}"


def export_mismatches(
    announced: Mapping[Route, bool], sessions: Iterable[Session], exports: Exports
) -> frozenset[ExportMismatch]:
    """Return the routes whose export differs from `announced`, for each established session that carries
    their address family."""
    mismatches = set()
    for session in sessions:
        if not session.established or session.name not in exports:
            continue
        exported = exports[session.name]
        for address, is_announced in announced.items():
            if address.version in session.families and is_announced is not (address in exported):
                kind = MismatchKind.NOT_EXPORTED if is_announced else MismatchKind.STILL_EXPORTED
                mismatches.add(ExportMismatch(address, session.name, kind))
    return frozenset(mismatches)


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
