"""Count how the handshakes of clients end, from samples of the kernel's connections. Pure."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final

from keepalive_py.diagnosis.half_open import HALF_OPEN, SAMPLE_SIZE, UNPROVEN, connection_of
from keepalive_py.sessions.model import Session

__all__ = ["HandshakeCounter", "Result"]

STUCK_TIME: Final = 0.9  # s, just under the time after which a client repeats its SYN
# A sample is the first entries of the kernel's table. If the table is larger, old connections drift in and
# out at the end of the sample, and would look new. So only this first part is searched for new connections.
STEADY_PART: Final = SAMPLE_SIZE * 3 // 4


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
