"""Allocate firewall marks for the addresses of groups (`nftables_ipvs`). Pure.

With `nftables_ipvs` a virtual_server_group is one IPVS service per family instead of one per address.
The service has a firewall mark, which an nf_tables table sets on packets to the addresses of the group.
So persistence holds across the addresses of a group, and a /16 is one service. A *line* is one entry of a
group, and a *use* (`GroupUse`) is a group with one protocol and family, which gets one mark.

As in keepalived 2.2.7 (observed):
- each group, protocol and family has a mark, counted from `nftables_ipvs_start_fwmark` in the order of
  the virtual servers; virtual servers of one group and protocol share it;
- a group that has a `fwmark` line is not served this way;
- a mark stays with its group across reloads and is not reused for another.

Differences:
- marks that the configuration uses itself are skipped;
- a line without a port means every port (keepalived matches port 0, which no packet has);
- where lines overlap the first one applies, and a line with a port before one without (with keepalived
  the kernel refuses the whole transaction);
- after a restart the marks are taken from the kernel's table, so existing connections continue.
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple

from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.net import Address, AddressRange, Family, Protocol
from keepalive_py.plan.table import FwmarkRange, ServiceKey, Table

ANY_PORT: Final = 0
LAST_PORT: Final = 65535
UINT32: Final = 0xFFFFFFFF
ADDRESS: Final[Mapping[Family, Callable[[int], Address]]] = {
    Family.INET: IPv4Address,
    Family.INET6: IPv6Address,
}


@dataclass(frozen=True, slots=True)
class FwmarkSettings:
    """Settings of the nf_tables table; they do not change while the daemon runs."""

    table: str
    priority: int = -1
    counters: bool = False

    @classmethod
    def of(cls, defs: GlobalDefs) -> FwmarkSettings | None:
        """Return None if `nftables_ipvs` is not set."""
        if defs.nftables_ipvs is None:
            return None
        return cls(defs.nftables_ipvs, defs.nftables_ipvs_priority, defs.nftables_counters)


class GroupUse(NamedTuple):
    """The key of a mark: a group, the protocol of its virtual servers, and one address family."""

    group: str
    protocol: Protocol
    family: Family


@dataclass(frozen=True, slots=True)
class FwmarkAllocation:
    """The allocated marks. `given` has the mark of each `GroupUse`. `ranges` has the addresses and ports that
    get the mark of each service."""

    given: Mapping[GroupUse, int] = field(default_factory=dict)
    ranges: Mapping[ServiceKey, tuple[FwmarkRange, ...]] = field(default_factory=dict)

    def of_group(self, group: str, protocol: Protocol) -> list[ServiceKey]:
        """Return the services of the group; none if each of its addresses is a service."""
        uses = (GroupUse(group, protocol, family) for family in Family)
        return [ServiceKey(use.family, fwmark=self.given[use]) for use in uses if use in self.given]


class _Line(NamedTuple):
    """One entry of a group."""

    addresses: AddressRange
    port: int  # or ANY_PORT


class _Start(NamedTuple):
    """The first address and port of a range, by which its mark is recognized after a restart."""

    family: Family
    protocol: Protocol
    address: Address
    port: int


NO_MARKS: Final = FwmarkAllocation()


def allocate(config: Config, before: FwmarkAllocation, present: Table) -> FwmarkAllocation:
    """Allocate a mark for every use of a group. Without `nftables_ipvs` there are no marks.

    `before` is the allocation of the running configuration, and `present` is the kernel's table."""
    if config.global_defs.nftables_ipvs is None:
        return NO_MARKS
    uses = _lines_by_use(config)
    ranges = _disjoint(uses)
    configured = _configured_marks(config)

    # First choice: the mark that the use has now.
    mark_by_use: dict[GroupUse, int] = {}
    for use in uses:
        mark = before.given.get(use, 0)
        if mark and mark not in configured:
            mark_by_use[use] = mark

    # Second choice: the mark from before a restart, recognized by the start of one of its ranges.
    kernel_marks = _marks_by_start(present)
    taken = {*configured, *before.given.values()}
    for use in uses:
        starts = (_start(use.family, range_) for range_ in ranges[use])
        old = next((kernel_marks[start] for start in starts if start in kernel_marks), 0)
        if use not in mark_by_use and old and old not in taken:
            mark_by_use[use] = old
            taken.add(old)

    # Otherwise the next free mark. The search wraps around to 1.
    taken.update(key.fwmark for key in present)
    first = config.global_defs.nftables_ipvs_start_fwmark
    free = (mark for mark in itertools.chain(range(first, UINT32 + 1), range(1, first)) if mark not in taken)
    mark_by_use = {use: mark_by_use.get(use) or next(free) for use in uses}
    return FwmarkAllocation(
        mark_by_use, {ServiceKey(use.family, fwmark=mark): ranges[use] for use, mark in mark_by_use.items()}
    )


def _lines_by_use(config: Config) -> dict[GroupUse, list[_Line]]:
    """Return the address ranges and ports of each use, in the order of the virtual servers and of the
    group."""
    uses: dict[GroupUse, list[_Line]] = {}
    for vs in config.virtual_servers:
        group = config.groups.get(vs.group) if vs.group is not None else None
        if group is None or group.has_fwmark:
            continue
        lines: dict[GroupUse, list[_Line]] = {}
        for member in group.members:
            assert member.addresses is not None
            use = GroupUse(group.name, vs.protocol, member.addresses.family)
            lines.setdefault(use, []).append(_Line(member.addresses, member.port))
        for use, lines_of_use in lines.items():
            uses.setdefault(use, lines_of_use)
    return uses


def _configured_marks(config: Config) -> set[int]:
    marks = {vs.fwmark or 0 for vs in config.virtual_servers}
    return marks.union(member.fwmark for group in config.groups.values() for member in group.members)


def _marks_by_start(table: Table) -> dict[_Start, int]:
    return {
        _start(key.family, range_): key.fwmark
        for key, entry in table.items()
        for range_ in entry.fwmark_ranges
    }


def _start(family: Family, range_: FwmarkRange) -> _Start:
    return _Start(family, range_.protocol, range_.first, range_.first_port)


# Lines that overlap.


class _Piece(NamedTuple):
    """A range of addresses as numbers, and the use that it belongs to."""

    first: int
    last: int
    use: GroupUse


class _NumericRange(NamedTuple):
    """Addresses as numbers, and ports. All ends are included."""

    first: int
    last: int
    first_port: int
    last_port: int


_PiecesByPort = dict[int, list[_Piece]]  # each list is sorted and disjoint


def _disjoint(
    uses: Mapping[GroupUse, Sequence[_Line]],
) -> dict[GroupUse, tuple[FwmarkRange, ...]]:
    """Return disjoint ranges for each use, because nf_tables accepts no overlapping ones.

    For example, if use A has `10.0.0.1 80` and use B has `10.0.0.1` without a port, then A gets port 80, and
    B gets the ports 0-79 and 81-65535.
    """
    by_port = _claim_addresses(uses)
    # A line with a port gets that port. A line without one gets all remaining ports.
    ranges: dict[GroupUse, list[_NumericRange]] = {use: [] for use in uses}
    for ports in by_port.values():
        any_port = ports.pop(ANY_PORT, [])
        for port, pieces in ports.items():
            for piece in pieces:
                ranges[piece.use].append(_NumericRange(piece.first, piece.last, port, port))
        if any_port:
            for piece, first_port, last_port in _other_ports(any_port, ports):
                ranges[piece.use].append(_NumericRange(piece.first, piece.last, first_port, last_port))
    return {use: _fwmark_ranges(use, numbers) for use, numbers in ranges.items()}


def _claim_addresses(
    uses: Mapping[GroupUse, Sequence[_Line]],
) -> dict[tuple[Family, Protocol], _PiecesByPort]:
    """For each port, give each address to the first line that has it."""
    by_port: dict[tuple[Family, Protocol], _PiecesByPort] = {}
    for use, lines in uses.items():
        ports = by_port.setdefault((use.family, use.protocol), {})
        for addresses, port in lines:
            claimed = ports.setdefault(port, [])
            whole = _Piece(int(addresses.first), int(addresses.last), use)
            for piece in list(_uncovered(whole, claimed)):
                claimed.insert(bisect_right(claimed, piece.first, key=_first_of), piece)
    return by_port


def _fwmark_ranges(use: GroupUse, numbers: list[_NumericRange]) -> tuple[FwmarkRange, ...]:
    make = ADDRESS[use.family]
    return tuple(
        FwmarkRange(use.protocol, make(first), make(last), first_port, last_port)
        for first, last, first_port, last_port in sorted(numbers)
    )


def _first_of(piece: _Piece) -> int:
    return piece.first


def _uncovered(piece: _Piece, claimed: Sequence[_Piece]) -> Iterator[_Piece]:
    """Yield the parts of `piece` that are not in `claimed` (sorted, disjoint)."""
    first = piece.first
    index = max(bisect_right(claimed, first, key=_first_of) - 1, 0)
    while index < len(claimed) and claimed[index].first <= piece.last:
        other = claimed[index]
        index += 1
        if other.last < first:
            continue
        if first < other.first:
            yield piece._replace(first=first, last=other.first - 1)
        first = other.last + 1
    if first <= piece.last:
        yield piece._replace(first=first)


def _other_ports(
    any_port: Iterable[_Piece], ports: Mapping[int, Sequence[_Piece]]
) -> Iterator[tuple[_Piece, int, int]]:
    """Yield what is left for the lines without a port: addresses, each with a first and last free port.

    If such a line has the addresses 10-19, and another line has port 80 on 15-19, then 10-14 get the ports
    0-65535, and 15-19 get 0-79 and 81-65535.
    """
    borders, busy = _busy_ports(ports)
    for piece in any_port:
        first = piece.first
        inner_borders = borders[bisect_right(borders, first) : bisect_right(borders, piece.last)]
        for next_first in (*inner_borders, piece.last + 1):
            part = piece._replace(first=first, last=next_first - 1)
            for lowest, highest in _gaps(busy[bisect_right(borders, first)]):
                yield part, lowest, highest
            first = next_first


def _busy_ports(ports: Mapping[int, Sequence[_Piece]]) -> tuple[list[int], list[tuple[int, ...]]]:
    """Split the address space into intervals in which the same ports have a line of their own.

    Return the addresses at which an interval begins, and the ports of each interval. The second list is one
    longer: it begins with the interval before the first address. With port 80 on the addresses 10 to 19, and
    port 443 on 15 to 29:

        borders      10       15           20        30
        ports    ()  |  (80,) |  (80, 443) |  (443,) |  ()
    """
    starts: dict[int, list[int]] = {}
    ends: dict[int, list[int]] = {}
    for port, pieces in ports.items():
        for piece in pieces:
            starts.setdefault(piece.first, []).append(port)
            ends.setdefault(piece.last + 1, []).append(port)
    borders = sorted({*starts, *ends})
    busy: set[int] = set()
    states: list[tuple[int, ...]] = [()]
    for border in borders:
        busy.difference_update(ends.get(border, ()))
        busy.update(starts.get(border, ()))
        states.append(tuple(sorted(busy)))
    return borders, states


def _gaps(busy: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the first and last port of each range that has none of the sorted ports `busy`."""
    first = 0
    for port in busy:
        if first < port:
            yield first, port - 1
        first = port + 1
    if first <= LAST_PORT:
        yield first, LAST_PORT


class Coverage:
    """An index of the ranges of one family, for finding overlaps.

    Ranges whose addresses overlap are merged into one interval. The intervals are disjoint and sorted, so a
    binary search finds them.
    """

    def __init__(self, ranges: Iterable[FwmarkRange]) -> None:
        # For each interval: its first address, its last address, and its ranges.
        self._starts: list[int] = []
        self._ends: list[int] = []
        self._members: list[list[FwmarkRange]] = []
        for range_ in sorted(ranges, key=lambda range_: int(range_.first)):
            first = int(range_.first)
            last = int(range_.last)
            if self._ends and first <= self._ends[-1]:
                self._ends[-1] = max(last, self._ends[-1])
                self._members[-1].append(range_)
            else:
                self._starts.append(first)
                self._ends.append(last)
                self._members.append([range_])

    def reaches(self, first: int, last: int) -> bool:
        """Return whether any range contains one of these addresses."""
        index = bisect_right(self._starts, last) - 1
        return index >= 0 and self._ends[index] >= first

    def overlaps(self, range_: FwmarkRange) -> bool:
        # Only the intervals between the range's first and last address matter.
        for index in reversed(range(bisect_right(self._starts, int(range_.last)))):
            if self._ends[index] < int(range_.first):
                return False
            if any(map(range_.overlaps, self._members[index])):
                return True
        return False
