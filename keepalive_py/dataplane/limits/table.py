"""The table of the limits in the kernel. The calls block, and raise KeepaliveError and OSError.

The table changes in place, so a reload leaves the counts of other services alone. A new set, as for another
limit, first gets the connections that the kernel has, and only then do the rules use it.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from typing import Final

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.dataplane.limits import rules
from keepalive_py.dataplane.limits.rules import IdleTimes
from keepalive_py.dataplane.limits.services import LimitedService, Owners
from keepalive_py.dataplane.session_rules.timeout_table import TimeoutTable
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs.nft_objects import SET_TIMEOUT, Objects
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import Family, Protocol
from keepalive_py.sessions import kernel
from keepalive_py.sessions.model import Session

ELEMENTS_PER_TRANSACTION: Final = 1024  # it has to fit net.core.wmem_max in a container
PORT: Final = struct.Struct(">H2x")

Members = dict[bytes, tuple[int, int]]  # by key: the seconds that it may be idle, and those that are left


@dataclass(frozen=True, slots=True)
class OpenConnections:
    """Reads the connections that belong into the sets.

    The kernel also has connections whose end this node will not see: those of clients that vanished days
    ago, and copies from other nodes. With places they would close a service that is nearly idle.
    `is_replicated`: with `session_replication`. `is_synced`: with `lvs_sync_daemon`."""

    services: Sequence[LimitedService]
    owners: Owners
    idle: IdleTimes
    namespace: str | None
    in_ipvs: bool
    is_replicated: bool = False
    is_synced: bool = False

    def read(self, names: Collection[str]) -> dict[str, Members]:
        return run_in(self.namespace, lambda: self._sort(names))

    def _sort(self, names: Collection[str]) -> dict[str, Members]:
        members: dict[str, Members] = {name: {} for name in names}
        by_key = {key: service for service in self.services for key in service.keys}
        copies = {_encode(session) for session in kernel.synced()} if self.is_synced else set()
        established_time = kernel.established_time()
        for session in kernel.read() if self.in_ipvs else kernel.tracked():
            if session.protocol != Protocol.UDP and session.state != "ESTABLISHED":
                continue
            left = self._time_left(session, established_time)
            if left <= 0 or _encode(session) in copies:
                continue
            keys = self.owners.of(session)
            for key in keys & by_key.keys():
                for name in self._sets(by_key[key], session, is_certain=len(keys) == 1):
                    if name in members:
                        seconds = self.idle.of(session.protocol)
                        members[name][_encode(session)] = (seconds, left)
        return members

    def _time_left(self, session: Session, established_time: int) -> int:
        """Return the seconds for which the session still counts. Conntrack keeps one of TCP for longer than
        that, and what it has used of its `established_time` is the silence of the connection."""
        if session.protocol == Protocol.UDP or session.timeout <= self.idle.tcp:
            return max(1, session.timeout)
        silence = max(0, established_time - session.timeout)
        return self.idle.tcp - silence

    def _sets(self, service: LimitedService, session: Session, *, is_certain: bool) -> Iterator[str]:
        """A session that may be another service's must pass, but must not take a place. Nor does a flow of
        UDP that may be a copy, which looks like any other: it takes its place with its next datagram."""
        family = Family.INET if len(session.virtual) == 4 else Family.INET6
        may_be_copy = self.is_replicated and service.is_tracked and session.protocol == Protocol.UDP
        if is_certain and not may_be_copy:
            yield rules.open_set(service, family, self.idle)
        if session.protocol == Protocol.UDP:
            yield rules.flow_set(service, family, self.idle)


def _encode(session: Session) -> bytes:
    return session.client + PORT.pack(session.client_port) + session.virtual + PORT.pack(session.virtual_port)


@dataclass(slots=True)
class LimitObjects(Objects):
    """The content of the table, with the source of the elements of its new sets."""

    connections: OpenConnections | None = field(default=None, compare=False)


class LimitTable(TimeoutTable):
    """Keeps `LimitObjects` in the kernel."""

    needs = "Linux 5.10 with nf_tables (CONFIG_NFT_LIMIT, CONFIG_NFT_NUMGEN)"

    def __init__(self, name: str, namespace: str | None = None) -> None:
        super().__init__(name, namespace)
        self._filled: set[str] = set()
        # The sets always have private names. A saved ruleset would fail if it added to a set that is full.
        self._was_flushed = True

    def repair(self) -> bool:
        wanted = self._wanted
        if not isinstance(wanted, LimitObjects) or wanted.connections is None:
            return False
        if self.is_intact():
            return False
        present = self.reusable(self.listing(), wanted)
        self._filled &= set() if present is None else present.sets.keys()
        expiring = {name for name, declared in wanted.sets.items() if declared.flags & SET_TIMEOUT}
        new_sets = expiring - self._filled
        before = wanted.connections.read(new_sets) if new_sets else {}
        if present is None:
            self.transact([*self.replacement(), *self.codec.changes(Objects(), Objects(sets=wanted.sets))])
        elif missing := {name: wanted.sets[name] for name in new_sets - present.sets.keys()}:
            self.transact(list(self.codec.changes(Objects(), Objects(sets=missing))))
        for name, members in before.items():
            self._add(name, dict(islice(members.items(), wanted.sets[name].size)))
        has_changed = super().repair()
        if new_sets:
            for name, members in wanted.connections.read(new_sets).items():
                self._catch_up(
                    name, before[name], members, is_quota=wanted.sets[name].size != rules.MAX_FLOWS
                )
        self._filled = expiring
        return has_changed

    def _catch_up(self, name: str, before: Members, after: Members, *, is_quota: bool) -> None:
        """Follow what has happened while the set was filled. A connection that has begun meanwhile gets no
        place from us, because it could end before it has it, and would then keep it."""
        if not is_quota:
            self._add(name, {key: after[key] for key in after.keys() - before.keys()})
        elif closed := before.keys() - after.keys():
            stale = [key for key, _ in self.expirations(name) if key in closed]
            for start in range(0, len(stale), ELEMENTS_PER_TRANSACTION):
                self._delete(name, stale[start : start + ELEMENTS_PER_TRANSACTION])

    def _delete(self, name: str, keys: Sequence[bytes]) -> None:
        """One element that has just expired fails the whole transaction, so the halves are tried then."""
        try:
            self.transact(list(self.codec.delete_elements(name, keys)))
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
            if len(keys) > 1:
                self._delete(name, keys[: len(keys) // 2])
                self._delete(name, keys[len(keys) // 2 :])

    def _add(self, name: str, members: Members) -> None:
        for idle in {seconds for seconds, _ in members.values()}:
            elements = [
                (key, b"", left * 1000) for key, (seconds, left) in members.items() if seconds == idle
            ]
            for start in range(0, len(elements), ELEMENTS_PER_TRANSACTION):
                part = elements[start : start + ELEMENTS_PER_TRANSACTION]
                try:
                    self.transact(list(self.codec.add_expiring(name, part, idle)))
                except KernelError as error:
                    if error.errno != errno.ENFILE:  # packets have filled it since an attempt that failed
                        raise

    def dropped(self) -> dict[tuple[int, str], int]:
        """Return the dropped packets by the number of the service, and the keyword."""
        return {
            (struct.unpack("=I", key)[0], keyword): packets
            for keyword, name in rules.COUNTERS.items()
            for key, (packets, _) in self.counters(name).items()
        }
