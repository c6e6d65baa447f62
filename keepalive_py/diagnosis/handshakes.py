"""The recent handshakes of clients, which the daemon remembers and sends to the doctor. Pure.

The doctor needs them because conntrack forgets a closed connection within a minute.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from keepalive_py.diagnosis.half_open import SAMPLE_SIZE, UNPROVEN, Target, target_of
from keepalive_py.net import Protocol
from keepalive_py.sessions.model import Session, parse_end, show_end

MEMORY_TIME: Final = 120.0  # s


class Handshakes(NamedTuple):
    """What the daemon has lately seen of the handshakes of clients."""

    completed: Sequence[Session] = ()  # a recent connection of each client with each server
    # Half-open connections. One is stuck if its server has completed no connection since it began, and
    # overtaken if the server has.
    stuck: Sequence[Session] = ()
    overtaken: Sequence[Session] = ()

    def as_json(self) -> dict[str, Any]:
        return {name: list(map(_as_row, sessions)) for name, sessions in self._asdict().items()}

    @classmethod
    def from_json(cls, reply: Mapping[str, Any]) -> Handshakes:
        return cls(*(list(map(_from_row, reply[name])) for name in cls._fields))


class RecentClients:
    """The latest completed connection of each client with each server. It keeps at most SAMPLE_SIZE, and
    forgets the oldest first."""

    def __init__(self) -> None:
        self._latest: dict[tuple[bytes, Target], tuple[Session, float]] = {}

    def update(self, sample: Iterable[Session], now: float) -> None:
        completed = (session for session in sample if session.state not in UNPROVEN)
        new = {(session.client, target_of(session)): (session, now) for session in completed}
        older = [(key, latest) for key, latest in self._latest.items() if key not in new]
        self._latest = dict([*older, *new.items()][-SAMPLE_SIZE:])

    def sessions(self, now: float) -> list[Session]:
        return [session for session, at in self._latest.values() if now - at < MEMORY_TIME]


def _as_row(session: Session) -> dict[str, str]:
    return {
        "client": show_end(session.client, session.client_port),
        "virtual": show_end(session.virtual, session.virtual_port),
        "local": show_end(session.local, session.local_port) if session.local else "",
        "server": show_end(session.server, session.server_port),
        "state": session.state,
    }


def _from_row(row: Mapping[str, str]) -> Session:
    client, virtual, server = (parse_end(row[name]) for name in ("client", "virtual", "server"))
    local = parse_end(row["local"]) if row["local"] else (b"", 0)
    return Session(Protocol.TCP, *client, *virtual, *local, *server, row["state"], 0)
