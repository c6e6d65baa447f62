"""Find connections that never complete their handshake, in a sample of the kernel's table.

The kernel lists connections in the order of their hash, so the first ones are a fair sample, and nearly the
same one at the next reading.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Final

from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.net import IPVS, Protocol
from keepalive_py.sessions import kernel
from keepalive_py.sessions.model import Session

SAMPLE_SIZE: Final = 2000  # entries
HALF_OPEN: Final = frozenset(("SYN_RECV", "SYN_SENT", "SYNACK"))
UNPROVEN: Final = HALF_OPEN | {"CLOSE", "NONE"}  # a reset may have refused the connection
MIN_STUCK: Final = 2  # connections; one may be a stray packet

Connection = tuple[object, ...]
Target = tuple[bytes, int, bytes, int]  # the virtual address and the server, with their ports


def read_sample(dataplane: str, *, copies_too: bool = False) -> list[Session]:
    """Return TCP connections of `ipvs` or `nftables`. Blocks. Raises KeepaliveError, OSError."""
    if dataplane == IPVS:
        sessions = list(kernel.read_ipvs(lambda lines: islice(lines, SAMPLE_SIZE), synced_too=copies_too))
    else:
        with contextlib.closing(kernel.entries()) as entries:
            sessions = list(kernel.decode_sessions(islice(entries, SAMPLE_SIZE), copies_too=copies_too))
    # An entry without the client's port is a template of persistence.
    return [each for each in sessions if each.protocol == Protocol.TCP and each.client_port]


def traffic_stamp(dataplane: str) -> str:
    """Return a text that changes with each packet through IPVS, or "". It costs less than a sample."""
    with contextlib.suppress(FileNotFoundError):
        return (thread_net() / "ip_vs_stats_percpu").read_text() if dataplane == IPVS else ""
    return ""


def connection_of(session: Session) -> Connection:
    """Return the name of an entry. A client that is redispatched has another entry with each server."""
    return (*session[:5], session.server, session.server_port)


def target_of(session: Session) -> Target:
    return session.virtual, session.virtual_port, session.server, session.server_port


class HalfOpenTracker:
    """Compares samples that are at least a second apart.

    `stuck` are the connections that were half open in the last two, and since whose start their server has
    completed none; for those in `overtaken` it has. One that appears together with a completed one is in
    neither. `completed` counts those of the last sample that prove a handshake. Since the sample before, the
    targets in `progressing` have got such a connection or a half open one, and those in `reset` one that is
    closed."""

    def __init__(self) -> None:
        self.stuck: list[Session] = []
        self.overtaken: list[Session] = []
        self.completed = Counter[Target]()
        self.progressing: set[Target] = set()
        self.reset: set[Target] = set()
        self._was_half_open: dict[Connection, bool] = {}
        self._excused: set[Connection] = set()

    @property
    def has_half_open(self) -> bool:
        return any(self._was_half_open.values())

    def update(self, sample: Iterable[Session], *, is_baseline: bool = False) -> None:
        """`is_baseline`: the age of the completed connections in this sample is unknown."""
        sessions, before = {connection_of(session): session for session in sample}, self._was_half_open
        half_open = {name: each for name, each in sessions.items() if each.state in HALF_OPEN}
        others = {name: target_of(each) for name, each in sessions.items() if each.state not in UNPROVEN}
        new = [each for name, each in sessions.items() if before.get(name, True)]
        self.reset = {target_of(each) for each in new if each.state == "CLOSE"}
        self.progressing = {target_of(each) for each in new if each.state != "CLOSE"}
        working = (
            set() if is_baseline else {target for name, target in others.items() if before.get(name, True)}
        )
        self._excused = {
            name for name, each in half_open.items() if name in self._excused or target_of(each) in working
        }
        self.stuck = [
            each for name, each in half_open.items() if before.get(name) and name not in self._excused
        ]
        overtaken = set(map(connection_of, self.overtaken))
        self.overtaken = [
            each
            for name, each in half_open.items()
            if name in overtaken or (before.get(name) and target_of(each) in working)
        ]
        self.completed = Counter(others.values())
        self._was_half_open = {name: name in half_open for name in sessions}
