"""Count how the handshakes of clients end, from samples of the kernel's connections. Pure."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from keepalive_py.diagnosis.half_open import HALF_OPEN, SAMPLE_SIZE, UNPROVEN, connection_of
from keepalive_py.plan.table import Service, ServiceKey, Table
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.owners import Member, Owners

__all__ = ["Handshake", "HandshakeCounter", "Result", "ServerResults", "with_owners"]

STUCK_TIME: Final = 0.9  # s, just under the time after which a client repeats its SYN
# A sample is the first entries of the kernel's table. If the table is larger, old connections drift in and
# out at the end of the sample, and would look new. So only this first part is searched for new connections.
STEADY_PART: Final = SAMPLE_SIZE * 3 // 4
ADDRESS_SCHEDULERS: Final = ("sh", "mh", "dh", "lblc", "lblcr")  # they choose the server by an address
PERIOD: Final = 60.0  # s after which `ServerResults` counts a client again, and forgets removed servers


class Result(enum.Enum):
    """How a handshake has ended. IPVS does not show whether the server has answered, so there every stuck one
    is UNFINISHED."""

    COMPLETED = "completed"
    UNANSWERED = "unanswered"  # stuck, and no answer of the server has passed this node
    UNFINISHED = "unfinished"  # stuck; a scanner or a false source address looks like this, too


class HandshakeCounter:
    """Reports the result of each new connection's handshake exactly once.

    The connections of the first sample began before the counting did, and are not reported.
    """

    def __init__(self) -> None:
        self._present: set[object] | None = None
        self._waiting_since: dict[object, float] = {}

    def update(self, sample: Sequence[Session], now: float) -> list[tuple[Session, Result]]:
        """Return the results that are new with this sample."""
        earlier = self._present
        self._present = set(map(connection_of, sample))
        if earlier is None:
            return []
        results = []
        waiting_since: dict[object, float] = {}
        for index, session in enumerate(sample):
            connection = connection_of(session)
            since = self._waiting_since.get(connection)
            if connection not in earlier and index < STEADY_PART:
                since = now
            # The connection is neither new nor still waiting, so it has been reported or is too old.
            if since is None:
                continue
            # UNPROVEN is HALF_OPEN plus CLOSE and NONE. Those two give no result: a reset, for example, may
            # have come before or after the end of the handshake.
            if session.state not in UNPROVEN:
                results.append((session, Result.COMPLETED))
            elif session.state in HALF_OPEN and now - since < STUCK_TIME:
                waiting_since[connection] = since
            elif session.state == "SYN_SENT":
                results.append((session, Result.UNANSWERED))
            elif session.state in HALF_OPEN:
                results.append((session, Result.UNFINISHED))
        self._waiting_since = waiting_since
        return results


class Handshake(NamedTuple):
    """A handshake that has ended. `server` is None if its real server is no longer in the table."""

    service: ServiceKey
    server: Member | None
    client: bytes
    result: Result


def with_owners(results: Iterable[tuple[Session, Result]], owners: Owners) -> list[Handshake]:
    """Return those of the results of `HandshakeCounter` that belong to a service."""
    handshakes = []
    for session, result in results:
        if keys := owners.find(session):
            server = next(iter(owners.members(session)), None)
            handshakes.append(Handshake(keys[0], server, session.client, result))
    return handshakes


class ServerResults:
    """The totals of the results at each real server, with which an alert compares the servers of a service.

    A scanner leaves handshakes unfinished at all servers alike, unless the service keeps each client at one
    server. In such a service, a client's unfinished handshakes therefore count only once in each PERIOD.
    """

    def __init__(self) -> None:
        self.totals: dict[Member, Counter[Result]] = {}
        self._counted_clients: set[tuple[Member, bytes]] = set()
        self._period_ends = 0.0

    def add(self, handshakes: Iterable[Handshake], table: Table, now: float) -> None:
        if now >= self._period_ends:
            self._begin_period(table, now)
        for _, member, client, result in handshakes:
            if member is None:
                continue
            key, _ = member
            if result is Result.UNFINISHED and _keeps_clients(table[key].service):
                if (member, client) in self._counted_clients:
                    continue
                self._counted_clients.add((member, client))
            self.totals.setdefault(member, Counter())[result] += 1

    def _begin_period(self, table: Table, now: float) -> None:
        self._period_ends = now + PERIOD
        self._counted_clients.clear()
        self.totals = {
            (key, server): counts
            for (key, server), counts in self.totals.items()
            if key in table and server in table[key].destinations
        }


def _keeps_clients(service: Service) -> bool:
    return service.persistence_timeout > 0 or service.scheduler in ADDRESS_SCHEDULERS
