"""New connections that are not sent yet. They are known by the server's ends. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from itertools import islice, repeat
from typing import Final, NamedTuple

from keepalive_py.kernel.codecs.conntrack_changes import Ends, Record, extract_server_ends

LINGER_TIME: Final = 2.0  # s after the server's last packet, which may have to be repeated


class Events(NamedTuple):
    """Connections that were established, those that the server has closed, and those that the client has
    reset, with the flows of UDP that are gone. `lost` are open ones that the kernel has dropped, as IPVS does
    when it forgets an earlier use of the port; `deleted` are those of TCP that a program has removed.
    `expired` are closing ones whose end no packet has shown, in groups with their timeout."""

    opened: Sequence[Record] = ()
    closed: Sequence[Ends] = ()
    abandoned: Sequence[Ends] = ()
    lost: Sequence[Ends] = ()
    deleted: Sequence[Ends] = ()
    expired: Sequence[tuple[int, Sequence[Ends]]] = ()


class PendingChanges:
    """Holds new connections back for `copy_after` seconds, because most end before and are never copied."""

    def __init__(self, copy_after: float) -> None:
        self.copy_after = copy_after
        self._opened: dict[Ends, tuple[Record, float]] = {}  # with the stamp, in its order
        self._shared: set[Ends] = set()  # those of them that a member has already
        self._offered: deque[set[Ends]] = deque([set()], maxlen=2)  # to members, since each of two updates

    def exclude_new(self, records: Collection[Record]) -> list[Record]:
        """Return the connections that are not held back, for a member."""
        pairs = zip(extract_server_ends(records), records, strict=True)
        older = {ends: record for ends, record in pairs if ends not in self._opened}
        self._offered[-1].update(older)
        return list(older.values())

    def update(self, opened: Sequence[Record], now: float) -> set[Ends]:
        """Add what the kernel has reported since the last call, and return its ends."""
        new = extract_server_ends(opened)
        if in_use := set(new):
            for ends in self._opened.keys() & in_use:
                del self._opened[ends]
            self._opened.update(zip(new, zip(opened, repeat(now)), strict=True))
            self._shared.update(*(in_use & offered for offered in self._offered))
        self._offered.append(set())
        return in_use

    def share(self, ends: Collection[Ends]) -> None:
        """Note that a member has these connections, so it must learn of their end. Their begin may not have
        been reported yet."""
        self._shared |= self._opened.keys() & ends
        self._offered[-1].update(ends)

    def drop(self, ended: Iterable[Ends]) -> list[Ends]:
        """Do not copy these connections. Return those that other nodes may have."""
        return [ends for ends in ended if self._opened.pop(ends, None) is None or ends in self._shared]

    def take(self, now: float) -> dict[Record, float]:
        """Remove the connections that have lasted, and return them with their stamps."""
        lasting, limit = {}, now - self.copy_after
        for record, stamp in self._opened.values():
            if stamp > limit:
                break
            lasting[record] = stamp
        for ends in list(islice(self._opened, len(lasting))):
            del self._opened[ends]
        if self._shared:
            self._shared &= self._opened.keys()
        return lasting
