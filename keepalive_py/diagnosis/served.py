"""Clients that get through refute what addresses and routes only suggest. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from keepalive_py.diagnosis.half_open import UNPROVEN, Target, target_of
from keepalive_py.problem import Problem, Severity, server_place
from keepalive_py.sessions.model import Session, show_end

# A router may have a route to the address, and the next hop to a DR server may be that server.
SUSPICIONS: Final = frozenset({"address_missing", "address_hidden", "not_on_link"})
MAX_AGE: Final = 60.0  # s for which a new connection is evidence


def is_suspicion(problem: Problem) -> bool:
    return problem.kind in SUSPICIONS and problem.severity is Severity.WARNING


class Served:
    """The services and servers with which a client has completed a connection since the first sample."""

    def __init__(self) -> None:
        self._known: set[object] | None = None
        self._seen_at: dict[Target, float] = {}

    def update(self, sample: Iterable[Session], now: float) -> None:
        complete = [each for each in sample if each.state not in UNPROVEN and each.client != each.virtual]
        known, self._known = self._known, {each[:5] for each in complete}
        recent = {target: at for target, at in self._seen_at.items() if now - at < MAX_AGE}
        new = () if known is None else (each for each in complete if each[:5] not in known)
        self._seen_at = recent | dict.fromkeys(map(target_of, new), now)

    def places(self, now: float) -> set[str]:
        """Return them as problems name them."""
        places = set()
        for (virtual, port, server, server_port), at in self._seen_at.items():
            if now - at < MAX_AGE:
                service = f"TCP {show_end(virtual, port)}"
                places |= {service, server_place(show_end(server, server_port), service)}
        return places
