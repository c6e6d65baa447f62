"""Find the connections of chosen servers in the kernel's table, however many the other services have."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Generator, Iterable, Iterator
from typing import Final, TypeVar

from keepalive_py.daemon.trial.services import ConfiguredServices
from keepalive_py.kernel.codecs import conntrack
from keepalive_py.net import IPVS
from keepalive_py.sessions import kernel
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.owners import Member, path_of

__all__ = ["ConnectionReader"]

MAX_READING_TIME: Final = 2.0  # s of a processor
CLOCK_INTERVAL: Final = 256  # entries between two looks at the clock

T = TypeVar("T")


class ConnectionReader:
    """Reads the table of `ipvs` or `nftables` again and again.

    A table that takes too long is read only in part. The kernel lists entries in the order of their hash, and
    later readings end earlier than the first. So no old connection drifts into them and looks new."""

    def __init__(self, dataplane: str) -> None:
        self.is_partial = False
        self._dataplane = dataplane
        self._max_entries: int | None = None
        self._members: dict[object, Member | None] = {}  # by path, in the present reading

    def skip(self, session: Session) -> None:
        """Leave the other connections between its service and its server out of the present reading."""
        self._members[path_of(session)] = None

    def read(
        self, services: ConfiguredServices, wanted: Collection[Member], *, synced_too: bool = False
    ) -> Generator[tuple[Member, Session], None, None]:
        """Blocks, in the network namespace of the table. Raises KeepaliveError, OSError.

        `synced_too` includes the copies of `lvs_sync_daemon`. They tell a backup who its clients would be,
        but not whether it could serve them."""
        members = self._members = {}

        def find_member(flow: conntrack.Flow | Session) -> Member | None:
            path = path_of(flow)
            if path not in members:
                member = services.member_of(flow)
                members[path] = member if member in wanted else None
            return members[path]

        if self._dataplane == IPVS:
            for session in kernel.read_ipvs(self._within_limits, synced_too=synced_too):
                # An entry without the client's port is a template of persistence.
                if session.client_port and (member := find_member(session)):
                    yield member, session
            return
        longest_copy = kernel.copy_time()
        with contextlib.closing(kernel.entries()) as entries:
            for view in self._within_limits(entries):
                flow = conntrack.decode(view, 0)
                if flow is not None and (member := find_member(flow)):
                    session = kernel.session_of(flow, view)
                    if not kernel.is_copy(view, session, longest_copy):
                        yield member, session

    def _within_limits(self, entries: Iterable[T]) -> Iterator[T]:
        end = time.thread_time() + MAX_READING_TIME
        for count, entry in enumerate(entries, 1):
            yield entry
            if count == self._max_entries:
                return
            if count % CLOCK_INTERVAL == 0 and time.thread_time() > end:
                self.is_partial = True
                self._max_entries = count * 3 // 4
                return
