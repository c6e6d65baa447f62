"""What session replication sees of conntrack and of its own rules, for TCP. It stands for ConnectionTable."""

import asyncio
from dataclasses import dataclass
from functools import cached_property

from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import extract_client_tuples, extract_server_tuples
from keepalive_py.sessions.port_usage import closed_time
from keepalive_py.sessions.replication import entry_rules, rules
from keepalive_py.sessions.replication.entry_rules import CLOSED_STATES, UNKNOWN, Timeouts
from keepalive_py.sessions.replication.messages import decode_records, decode_tuples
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
    timestamp: float
    is_copy: bool = False
    fins: frozenset = frozenset()
    reports_expiry: bool = True

    @property
    def record(self):
        return self.translation + bytes([self.state])

    @cached_property
    def ends(self):
        return (*extract_client_tuples([self.record]), *extract_server_tuples([self.record]))


class Conntrack:
    """`readers` are the callbacks for `packets` and `resets`, which the event loop would call. The node's
    clock is `skew` seconds ahead."""

    timeouts = TIMEOUTS

    def __init__(self, skew=0.0):
        self.entries, self.readers, self.skew = {}, {}, skew
        self._noted_resets, self._noted_syns = {}, {}
        self.packets, self.resets = (self, "packets"), (self, "resets")
        self.forget_events()

    def forget_events(self):
        self._events, self._unknown, self._resets, self.reopened = (
            Events([], [], [], [], [], []),
            set(),
            {},
            [],
        )

    # ------------------------------------------------------------ packets

    def open(self, translation):
        """A handshake has passed, in a new entry or in one that missed the end of its connection."""
        entry = Entry(translation, ESTABLISHED, now() + TIMEOUTS.tcp[ESTABLISHED], self.now())
        if (left := self.lookup(entry.ends[0])) and left.state not in CLOSED_STATES:
            entry.timestamp = left.timestamp
            self.reopened.append(entry.ends[1])
            self._noted_syns[entry.ends[1]] = self.now()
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
            self._noted_resets[entry.ends[1]] = self.now()
        seconds = TIMEOUTS.tcp[entry.state]
        if entry.state == TIME_WAIT and not entry.is_copy:
            seconds = closed_time(seconds)
        entry.expires_at, entry.is_copy = now() + seconds, False
        return entry.translation

    def lookup(self, ends):
        if (entry := self.entries.get(ends)) and entry.expires_at <= now():
            self.destroy(entry)
        return self.entries.get(ends)

    def destroy(self, entry):
        self._remove(entry)
        if entry.reports_expiry and entry.state == ESTABLISHED:
            self._events.lost.append(entry.ends[1])
        elif entry.reports_expiry:
            self._events.expired.append((TIMEOUTS.tcp[entry.state], [entry.ends[1]]))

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

    def now(self):
        return now() + self.skew

    def end_reports(self):
        """The model holds no report back."""

    async def read_events(self, virtual):
        events, self._events = self._events, Events([], [], [], [], [], [])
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

    def read_noted(self, sets):
        noted = (
            self._noted_resets if sets is rules.RESETS else self._noted_syns if sets is rules.REOPENED else {}
        )
        return [(ends, at) for ends, at in noted.items() if at > self.now() - rules.RESET_TIME]

    async def read_all(self):
        yield self._describe(entry for entry in self.all() if entry.state == ESTABLISHED)

    def find(self, size, ends, attempts_too=False):
        return self._describe(filter(None, map(self.lookup, decode_tuples(size, ends))))

    def _describe(self, entries):
        return {
            entry.record: entry_rules.Entry(
                entry.timestamp,
                entry.is_copy,
                UNKNOWN
                if entry.is_copy
                else self.now() - TIMEOUTS.idle_time(entry.record, int(entry.expires_at - now())),
                entry.state in CLOSED_STATES or True in entry.fins,
            )
            for entry in entries
        }

    def create(self, size, records, timestamps):
        taken = []
        for record, timestamp in zip(decode_records(size, records), timestamps, strict=True):
            entry = Entry(record[:-1], record[-1], now() + TIMEOUTS.copy, timestamp, is_copy=True)
            taken.append(record) if any(map(self.lookup, entry.ends)) else self._insert(entry)
        return taken, []

    def prolong(self, size, records, timestamps):
        for ends, timestamp in zip(
            extract_client_tuples(decode_records(size, records)), timestamps, strict=True
        ):
            if entry := self.lookup(ends):
                entry.expires_at, entry.timestamp = now() + TIMEOUTS.copy, timestamp

    def restamp(self, connections):
        for ends, timestamp in zip(extract_client_tuples(connections), connections.values(), strict=True):
            if entry := self.lookup(ends):
                entry.timestamp = timestamp

    def delete(self, size, ends):
        for each in decode_tuples(size, ends):
            if entry := self.lookup(each):
                self._remove(entry)
