"""Remembers where clients get through, which refutes suspicions about addresses and routes. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keepalive_py.diagnosis.half_open import IDENTITY_FIELDS, UNPROVEN, Target, target_of
from keepalive_py.problem import Problem, Severity, server_place
from keepalive_py.sessions.model import Session, show_end

# The warnings that can be false alarms. A router may deliver an address that this node lacks or does not
# answer ARP for, and what looks like a router before a DR server may be that server itself.
SUSPICIONS: Final = frozenset({"address_missing", "address_hidden", "not_on_link"})
MAX_AGE: Final = 60.0  # s for which a new connection is evidence


def is_suspicion(problem: Problem) -> bool:
    return problem.kind in SUSPICIONS and problem.severity is Severity.WARNING


class Served:
    """The services and servers with which a client has completed a connection since the first sample."""

    def __init__(self) -> None:
        # The completed connections of the previous sample; None before the first sample.
        self._known: set[object] | None = None
        self._seen_at: dict[Target, float] = {}

    def update(self, sample: Iterable[Session], now: float) -> None:
        # A connection from the virtual address is this node's own, and does not show that others reach it.
        complete = [
            session
            for session in sample
            if session.state not in UNPROVEN and session.client != session.virtual
        ]
        known = self._known
        self._known = {session[:IDENTITY_FIELDS] for session in complete}
        seen_at = {target: at for target, at in self._seen_at.items() if now - at < MAX_AGE}
        if known is not None:  # the connections of the first sample may be old
            for session in complete:
                if session[:IDENTITY_FIELDS] not in known:
                    seen_at[target_of(session)] = now
        self._seen_at = seen_at

    def locations(self, now: float) -> set[str]:
        """Return the services and servers that were served within MAX_AGE, spelled as in `Problem.where`."""
        locations = set()
        for (virtual, port, server, server_port), at in self._seen_at.items():
            if now - at < MAX_AGE:
                service = f"TCP {show_end(virtual, port)}"
                locations |= {service, server_place(show_end(server, server_port), service)}
        return locations
