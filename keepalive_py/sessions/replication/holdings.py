"""What each node should hold of a connection, and the changes that lead there. Pure.

- While a connection is open, a node that forwards it has an entry, and its buddy has a copy.
- When it has ended, no node has it as open.
- A client's address and port belong to its newest connection, on every node.

The client's ends of a connection recur on any node, so its end is named by the server's ends: only the node
with that local address can use them again.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_address
from typing import Final

from keepalive_py.dataclasses import dataclass, field
from keepalive_py.kernel.codecs.conntrack import TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import Ends, Record, extract_ends, extract_server_ends
from keepalive_py.net import Protocol

ESTABLISHED: Final = TCP_STATES.index("ESTABLISHED")
OPEN_STATES: Final = frozenset((0, ESTABLISHED))  # 0: UDP
HALF_CLOSED_STATES: Final = frozenset(map(TCP_STATES.index, ("FIN_WAIT", "CLOSE_WAIT")))
CLOSED_STATES: Final = frozenset(map(TCP_STATES.index, ("LAST_ACK", "TIME_WAIT", "CLOSE")))
CLOSING_STATES: Final = HALF_CLOSED_STATES | CLOSED_STATES
# A flow with more time left is a copy. This is half of a copy's life: with more, two old copies would pass
# for used and renew each other for ever.
MAX_UDP_TIME: Final = 450  # s
ACK_TIME: Final = 3  # s within which data is acknowledged or sent again

Entries = Mapping[Record, int]  # of the kernel's table, each with the seconds until it expires


@dataclass(frozen=True, slots=True)
class Timeouts:
    """The seconds that an entry lives: as a `copy`, and after its last packet. `tcp` is by state. So the time
    that is left tells whether this node uses an entry, and when it last did."""

    copy: int
    tcp: Mapping[int, int]
    unacknowledged: int

    def is_used(self, record: Record, left: int) -> bool:
        return left > self.copy if record[0] == Protocol.TCP else left < MAX_UDP_TIME

    def is_busy(self, record: Record, left: int) -> bool:
        """A connection that had a packet in the last second is the newest of its port. The time of a flow of
        UDP tells only that it is used. If two nodes use one differently, it has lost its server already."""
        return self.is_used(record, left) and self.idle_time(record, left) <= 1

    def is_alive(self, record: Record, left: int) -> bool:
        """After a FIN, the other side can go on sending for a long time."""
        return is_open(record) or (
            record[-1] in HALF_CLOSED_STATES and self.idle_time(record, left) <= ACK_TIME
        )

    def has_doubted_reset(self, record: Record, left: int, age: float) -> bool:
        """Return whether an entry is still established, and had no packet after a RST of this age. Kernels
        differ in the time that they give it, and with IPVS our timeouts leave it the full time."""
        given = (self.tcp[TCP_STATES.index("CLOSE")], self.unacknowledged, self.tcp[ESTABLISHED])
        return record[-1] == ESTABLISHED and any(full - ACK_TIME < left + age <= full + 0.1 for full in given)

    def idle_time(self, record: Record, left: int) -> float:
        """Return the seconds since the last packet, rounded up; infinity for a copy."""
        if record[0] != Protocol.TCP:
            return 0.0 if self.is_used(record, left) else math.inf
        if record[-1] == ESTABLISHED and not self.is_used(record, left):
            # It awaits an acknowledgement, or is a copy: an old one passes through the same seconds.
            return self.unacknowledged - left if 0 <= self.unacknowledged - left < ACK_TIME else math.inf
        full = self.tcp.get(record[-1], 0)
        return full - left if left <= full else math.inf


@dataclass(slots=True)
class Changes:
    """To be made in this order. `refused` are open connections whose ends another open one has."""

    delete: list[Ends] = field(default_factory=list)
    create: list[Record] = field(default_factory=list)
    prolong: list[Record] = field(default_factory=list)
    refused: list[Record] = field(default_factory=list)


def is_open(record: Record) -> bool:
    return record[-1] in OPEN_STATES


def buddy_of(own: str, members: Iterable[str]) -> str | None:
    """Return the member that keeps the copies of `own`: the next one in the order of addresses."""
    ordered = sorted(members, key=lambda text: ip_address(text).packed)
    later = [member for member in ordered if ip_address(member).packed > ip_address(own).packed]
    return next(iter(later or ordered), None)


def keeps_copies(protocol: int, *, is_buddy: bool) -> bool:
    """The kernel gives an unknown datagram to any real server without asking, so all members keep UDP."""
    return is_buddy or protocol == Protocol.UDP


def merge(offered: Sequence[Record], held: Entries, timeouts: Timeouts, *, are_new: bool) -> Changes:
    """Return what to do with connections of another node whose ends are taken here, by the entries `held`.

    A connection that has just been opened replaces any other. An older one replaces only those that have
    ended, and flows of UDP that never lasted, which `held` lacks: of two open ones, nobody knows which is
    left over."""
    by_ends = dict(zip([*extract_ends(held), *extract_server_ends(held)], [*held, *held], strict=True))
    changes = Changes()
    for record, *ends in zip(offered, extract_ends(offered), extract_server_ends(offered), strict=True):
        rivals = [by_ends[each] for each in ends if each in by_ends]
        same = next((rival for rival in rivals if rival[:-1] == record[:-1]), None)
        if not is_open(record) or (same and not is_open(same) and not are_new):
            continue
        is_taken = any(timeouts.is_alive(rival, held[rival]) for rival in rivals)
        if same and is_open(same):
            if timeouts.idle_time(same, held[same]) == math.inf:  # else the time tells of its last packet
                changes.prolong.append(record)
        elif are_new or ((rivals or record[0] == Protocol.UDP) and not is_taken):
            changes.delete += ends
            changes.create.append(record)
        else:
            changes.refused.append(record)
    return changes


def split_by_use(held: Entries, timeouts: Timeouts, age: float) -> tuple[list[Record], list[Record]]:
    """Take the entries of connections that are said to have ended `age` seconds ago. Return those to
    delete, and those that had a packet since: the report was wrong, or the ports are in use again."""
    ended: list[Record] = []
    alive: list[Record] = []
    for record, left in held.items():
        (ended if timeouts.idle_time(record, left) >= age else alive).append(record)
    return ended, alive
