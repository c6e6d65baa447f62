"""Count how the handshakes of clients end, from samples of the kernel's connections. Pure."""

from __future__ import annotations

import enum
import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from keepalive_py.config.model import SchedulerFlag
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

    A scanner leaves handshakes unfinished at all servers alike, and the clients complete theirs at all
    servers alike, unless the service keeps each client at one server. There, a server that gets only a scan
    must not look broken beside one with a busy client. So in such a service:

    - If the dataplane `sees_answers`, a server's fault shows as UNANSWERED, and UNFINISHED is left out.
    - Otherwise the totals count clients: each counts once in a PERIOD for each result.
    - With persistence, a new server may get nothing but new addresses, as a scan has them. So there a client
      counts as UNFINISHED only when it tries again.
    """

    def __init__(self, *, sees_answers: bool) -> None:
        self.totals: dict[Member, Counter[Result]] = {}
        self._sees_answers = sees_answers
        self._counted_in: dict[Handshake, int] = {}  # the number of the client's period
        self._forgets_at = 0.0

    def add(self, handshakes: Iterable[Handshake], table: Table, now: float) -> None:
        if now >= self._forgets_at:
            self._forget(table, now)
        for handshake in handshakes:
            member = handshake.server
            if member is not None and self._counts(handshake, table[member[0]].service, now):
                self.totals.setdefault(member, Counter())[handshake.result] += 1

    def _counts(self, handshake: Handshake, service: Service, now: float) -> bool:
        if not _keeps_clients(service):
            return True
        is_unfinished = handshake.result is Result.UNFINISHED
        if self._sees_answers:
            return not is_unfinished
        period = _period_of(handshake.client, now)
        if is_unfinished and service.persistence_timeout > 0 and handshake not in self._counted_in:
            self._counted_in[handshake] = period - 1  # so that its next attempt counts
            return False
        is_first = self._counted_in.get(handshake) != period
        self._counted_in[handshake] = period
        return is_first

    def _forget(self, table: Table, now: float) -> None:
        """Forget the clients that have not come back, and the servers that have been removed."""
        self._forgets_at = now + PERIOD
        self._counted_in = {
            handshake: period
            for handshake, period in self._counted_in.items()
            if period >= _period_of(handshake.client, now) - 2
        }
        self.totals = {
            (key, server): counts
            for (key, server), counts in self.totals.items()
            if key in table and server in table[key].destinations
        }


def _period_of(client: bytes, now: float) -> int:
    """Return the number of a client's period. Each client's periods begin at another time, so that the totals
    rise evenly and not once a minute."""
    return int(now / PERIOD + int.from_bytes(hashlib.blake2s(client, digest_size=1).digest(), "big") / 256)


def _keeps_clients(service: Service) -> bool:
    hashes_port = service.scheduler in ("sh", "mh") and SchedulerFlag.SCHED2 in service.flags
    return service.persistence_timeout > 0 or (service.scheduler in ADDRESS_SCHEDULERS and not hashes_port)
