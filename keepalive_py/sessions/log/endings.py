"""Make one log record for each connection from its closing packets and its conntrack entry. Pure.

A connection is logged when a FIN or RST closes it, or else when its entry leaves conntrack. `follower`
supplies both kinds of reports, which can arrive in either order:

| first report | second report |
|---|---|
| a closing packet: log the connection, and note that in `_logged` | the removal: log nothing |
| the removal of a closed entry: keep the entry in `_removed` | the packet: log the kept entry |
| the removal of any other entry, as after a timeout: log it | none |

A `Segment` is a closing packet. Our nftables rules report these only for connections that have completed
their handshake (ASSURED). A `Usage` is a conntrack entry with its counters and times. Its `record` is the
connection as packed bytes, in which each of the four endpoints is an address and a port:

    | protocol (1 byte) | client | virtual | local | server | state of TCP (1 byte) |

The client sends to the virtual endpoint, and the server answers to the local one. A `FiveTuple` is packed
likewise: protocol, source, destination. `SIZES` gives the size of an address, 4 or 16, by a record's length.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Generic, NamedTuple, TypeVar

from keepalive_py.kernel.codecs.conntrack import ASSURED, CLOSE_INIT, SEEN_REPLY, TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import RECORDS, SIZES, FiveTuple, Record
from keepalive_py.kernel.codecs.conntrack_usage import Usage
from keepalive_py.kernel.codecs.nflog import Segment
from keepalive_py.net import Protocol
from keepalive_py.sessions.model import Session
from keepalive_py.wire.tcp import RST

K = TypeVar("K")
V = TypeVar("V")
# Pairs of (entry, needs_logging), the oldest first. There are several if the client has reused its port.
_RemovedEntries = list[tuple[Usage, bool]]

SECOND: Final = 10**9  # ns
# How long a logged connection is remembered, so that the removal of its entry does not log it again. A
# half-closed entry lasts 120 s, and the kernel may notice its expiry 60 s later.
LOGGED_TIME: Final = 200 * SECOND
# How long a removed entry is kept, because its closing packet may still wait in the queue.
REMOVED_TIME: Final = 5 * SECOND
# An entry in one of these states has seen a closing packet.
CLOSED: Final = frozenset(map(TCP_STATES.index, ("LAST_ACK", "TIME_WAIT", "CLOSE")))
RESET: Final = TCP_STATES.index("CLOSE")  # the state of an entry after an RST
PACKET_NUMBER_MODULUS: Final = 1 << 32  # the kernel's numbers of the reported packets wrap around here
MAX_REMOVED: Final = 3  # earlier entries with the same 5-tuple that are kept beside the latest
# Positions in a Record.
PROTOCOL_BYTE: Final = 0
STATE_BYTE: Final = -1


class Ending(enum.StrEnum):
    """How a connection has ended."""

    CLIENT_CLOSED = "client_closed"
    SERVER_CLOSED = "server_closed"
    CLIENT_RESET = "client_reset"
    SERVER_RESET = "server_reset"
    REFUSED = "refused"
    UNANSWERED = "unanswered"
    UNFINISHED = "unfinished"
    TIMEOUT = "timeout"
    DELETED = "deleted"


# The endings that a closing packet shows. Any other connection ends when its entry is removed, so its
# duration is mostly the entry's timeout.
BY_PACKET: Final = frozenset(
    (Ending.CLIENT_CLOSED, Ending.SERVER_CLOSED, Ending.CLIENT_RESET, Ending.SERVER_RESET)
)


class Ended(NamedTuple):
    """A connection that has ended; the state of its `session` is the Ending. Times are in ns since 1970. The
    start and the bytes are 0 if the kernel did not keep them when the connection began."""

    session: Session
    start: int
    end: int
    bytes_in: int
    bytes_out: int

    @property
    def duration(self) -> float | None:
        """In seconds. A step of the clock must not make it negative."""
        return max(self.end - self.start, 0) / SECOND if self.start else None


class ExpiringMap(Generic[K, V]):
    """A mapping that keeps an item for at least `lifetime`, and for at most twice as long.

    It has two generations of items. The owner calls `age` regularly, which drops the old generation once in
    each `lifetime`.
    """

    def __init__(self, lifetime: int) -> None:
        self._lifetime = lifetime
        self._rotated_at = 0
        self._new: dict[K, V] = {}
        self._old: dict[K, V] = {}

    def age(self, now: int) -> None:
        if abs(now - self._rotated_at) >= self._lifetime:
            self._old = self._new
            self._new = {}
            self._rotated_at = now

    def put(self, key: K, value: V) -> None:
        self._new[key] = value

    def get(self, key: K) -> V | None:
        return self._new.get(key) or self._old.get(key)

    def pop(self, key: K) -> V | None:
        older = self._old.pop(key, None)
        return self._new.pop(key, older)


class Endings:
    """Turns the kernel's reports into ended connections, each only once.

    It remembers which connections it has returned, because a FIN can be repeated, and conntrack reports the
    removal of the entry much later. `missed` counts the closing packets that were lost, or whose entry was
    gone when they were read.
    """

    def __init__(self) -> None:
        self.missed = 0
        self._next_number = 0
        self._logged = ExpiringMap[int, bool](LOGGED_TIME)  # a set of the results of `_key`
        # Closed entries that have left conntrack. The client's and the server's 5-tuple lead to the same
        # list, so a connection is logged once, whichever side's packet is read first.
        self._removed = ExpiringMap[FiveTuple, _RemovedEntries](REMOVED_TIME)

    def update(
        self, packets: Sequence[Segment], present: Iterable[Usage], removed: Iterable[Usage], now: int
    ) -> list[Ended]:
        """Return the connections that have ended, sorted by the time of their end.

        - `packets` are the closing packets since the last call.
        - `present` are the conntrack entries that were found for these packets.
        - `removed` are the entries that have left conntrack. The caller must read them after `present`, so
          that an entry that vanishes in between is in at least one of the two.
        """
        self._logged.age(now)
        self._removed.age(now)
        self._count_gaps(packets)
        by_tuple: dict[FiveTuple, Usage] = {}
        for usage in present:
            by_tuple.update(dict.fromkeys(_both_tuples(usage.record), usage))
        closing = {packet.five_tuple for packet in packets}
        # This comes before the packets, because `_take_entry` looks for their entries in `_removed` too.
        unclosed = list(self._note_removed(removed, closing))
        ended = []
        for packet in packets:
            entry = self._take_entry(packet, by_tuple.get(packet.five_tuple))
            if entry is not None and _is_translated(entry.record):
                ended.append(_make_ended(entry, _ending_by_packet(packet, entry), packet.time or now))
        ended += [_make_ended(usage, _ending_by_removal(usage), usage.stop or now) for usage in unclosed]
        return sorted(ended, key=lambda connection: connection.end)

    def _count_gaps(self, packets: Sequence[Segment]) -> None:
        """Count the packets that were lost, from the gaps in their numbers.

        If number 7 is next, and 8 and 10 arrive, then four packets were expected and two are lost.
        """
        if packets:
            last = packets[-1].number
            expected = (last - self._next_number) % PACKET_NUMBER_MODULUS + 1
            self.missed += expected - len(packets)
            self._next_number = last + 1

    def _note_removed(self, removed: Iterable[Usage], closing: set[FiveTuple]) -> Iterator[Usage]:
        """Yield the removed entries that no packet has closed, which have to be logged now.

        An entry that a packet has closed goes into `_removed` instead, where `_take_entry` finds it when that
        packet is read. `closing` are the 5-tuples of the packets of this update.
        """
        for usage in removed:
            record = usage.record
            is_logged = bool(self._logged.pop(_key(usage)))
            tuples = _both_tuples(record)
            is_tcp = record[PROTOCOL_BYTE] == Protocol.TCP
            is_closed = is_tcp and (record[STATE_BYTE] in CLOSED or not closing.isdisjoint(tuples))
            is_reported_by_packet = is_closed and usage.status & ASSURED
            # A logged entry is kept too, so that a repeated FIN does not count as `missed`.
            if is_logged or is_reported_by_packet:
                client_tuple, _ = tuples
                earlier = self._removed.get(client_tuple) or ()
                needs_logging = not is_logged
                entries = [*earlier[-MAX_REMOVED:], (usage, needs_logging)]
                for five_tuple in tuples:
                    self._removed.put(five_tuple, entries)
            elif _is_translated(record):
                yield usage

    def _take_entry(self, packet: Segment, present: Usage | None) -> Usage | None:
        """Return the entry of a closing packet and note it as logged. Return None if it is logged or unknown.

        `present` is the entry that conntrack has for the packet's 5-tuple now. If the client has reused its
        port, that entry belongs to a later connection. So the removed entries are tried first, and the
        packet's time selects the right entry.
        """
        earlier = self._removed.get(packet.five_tuple) or []
        for index, (usage, needs_logging) in enumerate(earlier):
            if needs_logging and not _is_outside_lifetime(packet.time, usage):
                earlier[index] = (usage, False)  # in place, because both 5-tuples share this list
                # The entry may also be among `present`, if it was removed just after that lookup. Noting it
                # as logged prevents a second record.
                self._logged.put(_key(usage), True)
                return usage
        if present is None or _is_outside_lifetime(packet.time, present):
            if not earlier:  # otherwise the packet counts as a repeated FIN of a logged connection
                self.missed += 1
            return None
        if self._logged.get(_key(present)):
            return None
        self._logged.put(_key(present), True)
        return present


def _key(usage: Usage) -> int:
    """Identify a connection in less memory than its 5-tuple takes."""
    return hash((usage.record[:STATE_BYTE], usage.start))


def _is_outside_lifetime(time: int, usage: Usage) -> bool:
    """Return whether a packet has certainly not come during the life of an entry.

    That is so if it came before the entry's start, or after its stop.
    Times are in ns, and 0 means unknown. A packet's time is cut to whole µs, hence the margin of 1000 ns.
    """
    return bool(time) and (time + 1000 < usage.start or 0 < usage.stop < time)


def _both_tuples(record: Record) -> tuple[FiveTuple, FiveTuple]:
    """Return the 5-tuples of the client's packets, and those of the server's."""
    width = SIZES[len(record)] + 2  # of an address with its port
    local_at = 1 + 2 * width
    server_at = 1 + 3 * width
    client_tuple = record[:local_at]
    server_tuple = record[:1] + record[server_at:STATE_BYTE] + record[local_at:server_at]
    return client_tuple, server_tuple


def _is_translated(record: Record) -> bool:
    """Tell whether the destination was rewritten to a server. Only such connections are logged."""
    width = SIZES[len(record)] + 2  # of an address with its port
    virtual = record[1 + width : 1 + 2 * width]
    server = record[1 + 3 * width : STATE_BYTE]
    return virtual != server


def _ending_by_packet(packet: Segment, usage: Usage) -> Ending:
    # A record begins with the client's 5-tuple, so the prefix tells who has sent a reset. CLOSE_INIT is
    # conntrack's flag for the side that sent the first FIN.
    if packet.flags & RST:
        return Ending.CLIENT_RESET if usage.record.startswith(packet.five_tuple) else Ending.SERVER_RESET
    return Ending.CLIENT_CLOSED if usage.client_flags & CLOSE_INIT else Ending.SERVER_CLOSED


def _ending_by_removal(usage: Usage) -> Ending:
    """Return how a connection has ended whose entry was removed without a closing packet."""
    is_tcp = usage.record[PROTOCOL_BYTE] == Protocol.TCP
    if not usage.status & SEEN_REPLY:
        return Ending.REFUSED if is_tcp and usage.record[STATE_BYTE] == RESET else Ending.UNANSWERED
    if is_tcp and not usage.status & ASSURED:
        return Ending.UNFINISHED
    # `sender` is not 0 if a program has deleted the entry.
    return Ending.DELETED if usage.sender else Ending.TIMEOUT


def _make_ended(usage: Usage, ending: Ending, end: int) -> Ended:
    layout = RECORDS[SIZES[len(usage.record)]]
    flow = layout.unpack(usage.record)[:STATE_BYTE]
    # The last two fields of a Session are its state and its timeout.
    session = Session(*flow, ending, 0)  # type: ignore[call-arg]
    if (session.local, session.local_port) == (session.client, session.client_port):  # no source NAT
        session = session._replace(local=b"", local_port=0)
    return Ended(session, usage.start, end, usage.bytes_in, usage.bytes_out)
