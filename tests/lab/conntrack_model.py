"""What session replication sees of conntrack and of its own rules, for TCP. It stands for ConnectionTable."""

import asyncio
import math
from dataclasses import dataclass

from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import extract_ends, extract_server_ends
from keepalive_py.sessions.replication.holdings import CLOSED_STATES, CLOSING_STATES, Timeouts
from keepalive_py.sessions.replication.messages import decode_ends, decode_records
from keepalive_py.sessions.replication.pending import Events

ESTABLISHED, FIN_WAIT, TIME_WAIT, CLOSE = map(
    TCP_STATES.index, ("ESTABLISHED", "FIN_WAIT", "TIME_WAIT", "CLOSE")
)
# Shorter than the kernel's, so that copies expire within a history.
TIMEOUTS = Timeouts(90, {ESTABLISHED: 100_000, FIN_WAIT: 40, TIME_WAIT: 40, CLOSE: 10}, 30)


def now():
    return asyncio.get_running_loop().time()


@dataclass
class Entry:
    """`translation` is a record without its state. `fins` are the directions that have closed."""

    translation: bytes
    state: int
    expires_at: float
    fins: frozenset = frozenset()
    reports_expiry: bool = True

    @property
    def record(self):
        return self.translation + bytes([self.state])

    @property
    def ends(self):
        return (*extract_ends([self.record]), *extract_server_ends([self.record]))


class Conntrack:
    """`readers` are the callbacks for `packets` and `resets`, which the event loop would call."""

    timeouts = TIMEOUTS

    def __init__(self):
        self.entries, self.readers = {}, {}
        self.packets, self.resets = (self, "packets"), (self, "resets")
        self.forget_events()

    def forget_events(self):
        self._events, self._unknown, self._resets, self.reopened = Events([], [], [], []), set(), {}, []

    # ------------------------------------------------------------ packets

    def open(self, translation):
        """A handshake has passed, in a new entry or in one that missed the end of its connection."""
        entry = Entry(translation, ESTABLISHED, now() + TIMEOUTS.tcp[ESTABLISHED])
        self._insert(entry)
        self._events.opened.append(entry.record)

    def forward(self, ends, flag=""):
        """Return the translation of a packet with "", "FIN" or "RST"; None if it is dropped as unknown."""
        if (entry := self.lookup(ends)) is None:
            self._resets.update({ends: 1}) if flag == "RST" else self._unknown.add(ends)
            if reader := self.readers.get("resets" if flag == "RST" else "packets"):
                asyncio.get_running_loop().call_soon(reader)
            return None
        is_answer = ends == entry.ends[1]
        if flag == "FIN":
            entry.fins |= {is_answer}
            entry.state = TIME_WAIT if len(entry.fins) == 2 else FIN_WAIT
        elif flag == "RST":
            entry.state = CLOSE
        if flag and (is_answer or flag == "RST"):
            (self._events.closed if is_answer else self._events.abandoned).append(entry.ends[1])
            entry.reports_expiry = False
        entry.expires_at = now() + TIMEOUTS.tcp[entry.state]
        return entry.translation

    def lookup(self, ends):
        if (entry := self.entries.get(ends)) and entry.expires_at <= now():
            self.destroy(entry)
        return self.entries.get(ends)

    def destroy(self, entry):
        self._remove(entry)
        if entry.reports_expiry:
            (self._events.lost if entry.state == ESTABLISHED else self._events.abandoned).append(
                entry.ends[1]
            )

    def all(self):
        return [
            entry for ends in list(self.entries) if (entry := self.lookup(ends)) and ends == entry.ends[0]
        ]

    def _insert(self, entry):
        self.entries.update(dict.fromkeys(entry.ends, entry))

    def _remove(self, entry):
        for ends in entry.ends:
            del self.entries[ends]

    # ------------------------------------------------------------ ConnectionTable

    def end_reports(self):
        """The model holds no report back."""

    async def read_events(self, virtual):
        events, self._events = self._events, Events([], [], [], [])
        return events, False

    def read_packets(self):
        packets, self._unknown = self._unknown, set()
        return sorted(packets)

    def read_reopened(self):
        reopened, self.reopened = self.reopened, []
        return reopened

    def read_resets(self):
        resets, self._resets = self._resets, {}
        return resets

    def read_doubted_resets(self):
        return ()  # this model accepts every reset

    async def read_all(self):
        entries = _with_time_left(entry for entry in self.all() if entry.state == ESTABLISHED)
        used = [record for record, left in entries.items() if TIMEOUTS.is_used(record, left)]
        yield used, [record for record in entries if record not in used]

    async def read_closed(self, virtual, limit):
        return {
            entry.record: TIMEOUTS.idle_time(entry.record, int(entry.expires_at - now()))
            if entry.state in CLOSED_STATES or True in entry.fins
            else math.inf
            for entry in self.all()
            if entry.state in CLOSING_STATES
        }

    def find(self, size, ends):
        return _with_time_left(filter(None, map(self.lookup, decode_ends(size, ends))))

    def create(self, size, records):
        offered, taken = decode_records(size, records), []
        for record in offered:
            entry = Entry(record[:-1], record[-1], now() + TIMEOUTS.copy)
            taken.append(record) if any(map(self.lookup, entry.ends)) else self._insert(entry)
        return taken, []

    def prolong(self, size, records):
        for entry in map(self.lookup, extract_ends(decode_records(size, records))):
            entry.expires_at = now() + TIMEOUTS.copy

    def delete(self, size, ends):
        for each in decode_ends(size, ends):
            if entry := self.lookup(each):
                self._remove(entry)


def _with_time_left(entries):
    return {entry.record: int(entry.expires_at - now()) for entry in entries}
