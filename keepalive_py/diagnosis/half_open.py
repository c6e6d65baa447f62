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

# The first fields of a Session identify its connection: protocol, client, virtual address, and their ports.
IDENTITY_FIELDS: Final = 5

Connection = tuple[object, ...]  # see `connection_of`
Target = tuple[bytes, int, bytes, int]  # the virtual address and the server, with their ports


def read_sample(dataplane: str, *, copies_too: bool = False) -> list[Session]:
    """Return TCP connections of `ipvs` or `nftables`. Blocks. Raises KeepaliveError, OSError."""
    if dataplane == IPVS:
        sessions = list(kernel.read_ipvs(lambda lines: islice(lines, SAMPLE_SIZE), synced_too=copies_too))
    else:
        with contextlib.closing(kernel.entries()) as entries:
            sessions = list(kernel.decode_sessions(islice(entries, SAMPLE_SIZE), copies_too=copies_too))
    # An entry without the client's port is a template of persistence.
    return [session for session in sessions if session.protocol == Protocol.TCP and session.client_port]


def traffic_stamp(dataplane: str) -> str:
    """Return a text that changes with each packet through IPVS, or "". It costs less than a sample."""
    with contextlib.suppress(FileNotFoundError):
        return (thread_net() / "ip_vs_stats_percpu").read_text() if dataplane == IPVS else ""
    return ""


def connection_of(session: Session) -> Connection:
    """Return the key of an entry. A client that is redispatched has another entry with each server."""
    return (*session[:IDENTITY_FIELDS], session.server, session.server_port)


def target_of(session: Session) -> Target:
    return session.virtual, session.virtual_port, session.server, session.server_port


class HalfOpenTracker:
    """Finds stuck handshakes by comparing samples that are at least a second apart.

    A connection that was half open in the last two samples is `stuck` if its server has completed no
    connection since it began, and `overtaken` if the server has. A half-open connection that first appears
    together with a completed one is in neither list, because their order is unknown.

    `completed` counts, by target, the connections of the last sample that prove a handshake. Since the sample
    before, the targets in `progressing` have got a new connection that is not closed, and those in `reset` a
    closed one.
    """

    def __init__(self) -> None:
        self.stuck: list[Session] = []
        self.overtaken: list[Session] = []
        self.completed = Counter[Target]()
        self.progressing: set[Target] = set()
        self.reset: set[Target] = set()
        self._was_half_open: dict[Connection, bool] = {}
        self._excused: set[Connection] = set()  # half open, but their server has completed another one

    @property
    def has_half_open(self) -> bool:
        return any(self._was_half_open.values())

    def update(self, sample: Iterable[Session], *, is_baseline: bool = False) -> None:
        """Take the next sample. With `is_baseline`, the age of its completed connections is unknown."""
        sessions = {connection_of(session): session for session in sample}
        was_half_open = self._was_half_open
        half_open = {key: session for key, session in sessions.items() if session.state in HALF_OPEN}
        completed = {
            key: target_of(session) for key, session in sessions.items() if session.state not in UNPROVEN
        }

        # A connection is new if the last sample lacked it, or had it half open.
        new = [session for key, session in sessions.items() if was_half_open.get(key, True)]
        self.reset = {target_of(session) for session in new if session.state == "CLOSE"}
        self.progressing = {target_of(session) for session in new if session.state != "CLOSE"}
        working = set()  # the targets that have just completed a handshake
        if not is_baseline:
            working = {target for key, target in completed.items() if was_half_open.get(key, True)}

        was_excused = self._excused
        was_overtaken = {connection_of(session) for session in self.overtaken}
        self._excused = set()
        self.stuck = []
        self.overtaken = []
        for key, session in half_open.items():
            is_old = was_half_open.get(key, False)
            is_server_working = target_of(session) in working
            if is_server_working or key in was_excused:
                self._excused.add(key)
            elif is_old:
                self.stuck.append(session)
            if key in was_overtaken or (is_old and is_server_working):
                self.overtaken.append(session)
        self.completed = Counter(completed.values())
        self._was_half_open = {key: key in half_open for key in sessions}
