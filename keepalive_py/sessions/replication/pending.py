"""Delay the copying of new connections until they have lasted long enough. Pure.

Most connections are short, and are never copied to another member of the replication. The replicator passes
the kernel's events to `PendingChanges`. Connections are identified by their *ends*: the packed 5-tuple of the
server's packets. A *stamp* is the time at which a connection began.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from itertools import islice, repeat
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.conntrack_changes import Ends, Record, extract_server_ends

# Seconds for which an entry is kept after the server's last packet, which may have to be retransmitted.
LINGER_TIME: Final = 2.0


class Events(NamedTuple):
    """A batch of the kernel's events about connections."""

    opened: Sequence[Record] = ()  # were established
    closed: Sequence[Ends] = ()  # by the server
    abandoned: Sequence[Ends] = ()  # reset by the client, or UDP flows that are gone
    # Open connections that the kernel has dropped, as IPVS does when it forgets an earlier use of the port.
    lost: Sequence[Ends] = ()
    deleted: Sequence[Ends] = ()  # TCP connections that a program has removed
    # Closing connections whose end no packet has shown, in groups with their timeout.
    expired: Sequence[tuple[int, Sequence[Ends]]] = ()


class PendingChanges:
    """The *pending* connections: those that are younger than `copy_after` seconds, and not copied yet.

    For each batch of events, the replicator calls `update` with the new connections, `drop` with the ended
    ones, and `take` for those that are due to be copied.

    The members need not hear of the end of a pending connection, unless one of them has got the connection in
    another way, such as by asking for it. `share` and `exclude_new` record that.
    """

    def __init__(self, copy_after: float) -> None:
        self.copy_after = copy_after
        self._opened: dict[Ends, tuple[Record, float]] = {}  # each with its stamp, the oldest first
        self._shared: set[Ends] = set()  # the keys of `_opened` that a member has already
        # The ends that were sent to members, in one set for each of the last two calls of `update`. A
        # connection can be sent before its opening event is read, and `update` then has to count it as
        # shared.
        self._offered: deque[set[Ends]] = deque([set()], maxlen=2)

    def exclude_new(self, records: Collection[Record]) -> list[Record]:
        """Return the connections that are not pending, and note that they are sent to a member."""
        pairs = zip(extract_server_ends(records), records, strict=True)
        older = {ends: record for ends, record in pairs if ends not in self._opened}
        self._offered[-1].update(older)
        return list(older.values())

    def update(self, opened: Sequence[Record], now: float) -> set[Ends]:
        """Add the connections that were established since the last call, and return their ends."""
        new = extract_server_ends(opened)
        in_use = set(new)
        if in_use:
            for ends in self._opened.keys() & in_use:  # a reused key has to move to the end of the order
                del self._opened[ends]
            with_stamps = zip(opened, repeat(now))
            self._opened.update(zip(new, with_stamps, strict=True))
            for offered in self._offered:
                self._shared |= in_use & offered
        self._offered.append(set())
        return in_use

    def share(self, ends: Collection[Ends]) -> None:
        """Note that a member has these connections, so it must learn of their end. The kernel may not have
        reported their opening yet."""
        self._shared |= self._opened.keys() & ends
        self._offered[-1].update(ends)

    def drop(self, ended: Iterable[Ends]) -> list[Ends]:
        """Cancel the copying of ended connections. Return those that other nodes may have already."""
        known_elsewhere = []
        for ends in ended:
            was_held_back = self._opened.pop(ends, None) is not None
            if not was_held_back or ends in self._shared:
                known_elsewhere.append(ends)
        return known_elsewhere

    def take(self, now: float) -> dict[Record, float]:
        """Remove the connections that have lasted `copy_after`, and return them with their stamps."""
        lasting = {}
        limit = now - self.copy_after
        for record, stamp in self._opened.values():
            if stamp > limit:
                break
            lasting[record] = stamp
        for ends in list(islice(self._opened, len(lasting))):
            del self._opened[ends]
        if self._shared:
            self._shared &= self._opened.keys()
        return lasting
