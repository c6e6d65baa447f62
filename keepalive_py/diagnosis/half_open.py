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

from keepalive_py.kernel.codecs.nft_frame import kind_of
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.net import IPVS, Protocol
from keepalive_py.plan.table import Table
from keepalive_py.sessions import kernel
from keepalive_py.sessions.model import Session

SAMPLE_SIZE: Final = 2000  # entries
# nftables has no total of all packets. The counters of more servers than this cost a good part of a sample.
MAX_COUNTED_SERVERS: Final = 100
HALF_OPEN: Final = frozenset(("SYN_RECV", "SYN_SENT", "SYNACK"))
# The states that do not prove a completed handshake. CLOSE is one, because a reset may have refused the SYN.
UNPROVEN: Final = HALF_OPEN | {"CLOSE", "NONE"}
MIN_STUCK: Final = 2  # connections; one may be a stray packet

# The first fields of a Session identify its connection: protocol, client, virtual address, and their ports.
IDENTITY_FIELDS: Final = 5

Connection = tuple[object, ...]  # see `connection_of`
Target = tuple[bytes, int, bytes, int]  # the virtual address and the server, with their ports


def read_sample(dataplane: str, *, copies_too: bool = False) -> list[Session]:
    """Return the TCP connections among the first SAMPLE_SIZE entries of `ipvs` or `nftables`.

    `copies_too` includes the entries that were replicated from other nodes. Blocks. Raises KeepaliveError,
    OSError.
    """
    if dataplane == IPVS:
        sessions = list(kernel.read_ipvs(lambda lines: islice(lines, SAMPLE_SIZE), synced_too=copies_too))
    else:
        with contextlib.closing(kernel.entries()) as entries:
            sessions = list(kernel.decode_sessions(islice(entries, SAMPLE_SIZE), copies_too=copies_too))
    # An entry without the client's port is a template of persistence.
    return [session for session in sessions if session.protocol == Protocol.TCP and session.client_port]


def traffic_fingerprint(dataplane: str, table: Table) -> str:
    """Return a text that changes with each packet of the services in `table`, or "" if there is no such text.

    It is cheaper than a sample, for which the kernel walks through all hash buckets, even empty ones. So a
    caller can skip the sample while the text stays the same. Blocks. Raises KeepaliveError, OSError.
    """
    if dataplane == IPVS:
        with contextlib.suppress(FileNotFoundError):
            return (thread_net() / "ip_vs_stats_percpu").read_text()
    elif sum(len(entry.destinations) for entry in table.values()) <= MAX_COUNTED_SERVERS:
        with contextlib.closing(NamedTable(SERVICES_TABLE)) as rules:
            return repr(
                {kind.name: rules.counters(kind.packets) for kind in dict.fromkeys(map(kind_of, table))}
            )
    return ""


def connection_of(session: Session) -> Connection:
    """Return the key of an entry. A client that is redispatched has another entry with each server."""
    return (*session[:IDENTITY_FIELDS], session.server, session.server_port)


def target_of(session: Session) -> Target:
    return session.virtual, session.virtual_port, session.server, session.server_port


class HalfOpenTracker:
    """Finds stuck handshakes by comparing samples that are at least a second apart.

    After each `update`, a connection that was half open in the last two samples is in one of these lists:

    - `stuck`: its server has completed no connection since it began.
    - `overtaken`: its server has completed a later connection, so the server works.
    - Neither, if it first appeared together with a completed connection, because their order is unknown.

    For example, with three connections to one server:

        sample    half open    completed    stuck    overtaken
        1         A
        2         A                         A
        3         A B          C                     A
        4         A B          C                     A

    The other results are by target, which is a virtual address with one of its servers:

    - `completed` counts the connections of the last sample that prove a handshake.
    - `progressing` has the targets with a new connection that is not closed.
    - `reset` has the targets with a new connection that is closed.

    Here a connection is *new* if the previous sample lacked it or had it half open, and *closed* means the
    state CLOSE, which follows a reset.
    """

    def __init__(self) -> None:
        self.stuck: list[Session] = []
        self.overtaken: list[Session] = []
        self.completed = Counter[Target]()
        self.progressing: set[Target] = set()
        self.reset: set[Target] = set()
        # The connections of the last sample: those that were half open, and all others.
        self._half_open: set[Connection] = set()
        self._settled: set[Connection] = set()
        # The half-open connections that never count as stuck, because their server has completed another
        # connection at the same time or later.
        self._exempt: set[Connection] = set()

    @property
    def has_half_open(self) -> bool:
        return bool(self._half_open)

    def update(self, sample: Iterable[Session], *, is_baseline: bool = False) -> None:
        """Compare the next sample with the previous one.

        Set `is_baseline` for a first sample. Its completed connections may be old, so they do not show that a
        server works now.
        """
        sessions = {connection_of(session): session for session in sample}
        half_open = {key: session for key, session in sessions.items() if session.state in HALF_OPEN}
        completed = {
            key: target_of(session) for key, session in sessions.items() if session.state not in UNPROVEN
        }

        new = [session for key, session in sessions.items() if key not in self._settled]
        self.reset = {target_of(session) for session in new if session.state == "CLOSE"}
        self.progressing = {target_of(session) for session in new if session.state != "CLOSE"}
        working = set()  # the targets that have just completed a handshake
        if not is_baseline:
            working = {target for key, target in completed.items() if key not in self._settled}

        self._classify(half_open, working)
        self.completed = Counter(completed.values())
        self._half_open = set(half_open)
        self._settled = sessions.keys() - self._half_open

    def _classify(self, half_open: dict[Connection, Session], working: set[Target]) -> None:
        """Sort the half-open connections of the new sample into `stuck` and `overtaken`."""
        was_exempt = self._exempt
        was_overtaken = {connection_of(session) for session in self.overtaken}
        self._exempt = set()
        self.stuck = []
        self.overtaken = []
        for key, session in half_open.items():
            is_old = key in self._half_open
            is_server_working = target_of(session) in working
            if is_server_working or key in was_exempt:
                self._exempt.add(key)
            elif is_old:
                self.stuck.append(session)
            if key in was_overtaken or (is_old and is_server_working):
                self.overtaken.append(session)
