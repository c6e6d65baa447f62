"""`virtual_server_group NAME { }` and the extension `local_address_group NAME { }`: lists of addresses. Pure.

A line of a group is `ADDRESS [PORT]`, where ADDRESS may be a range (`10.0.0.1-9`, `10.0.0.1-10.0.0.9`,
`10.0.0.0/28`, likewise for IPv6), or `fwmark N [inet|inet6]`.

A `Kind` parses one such line, and raises BadValue for a fault. That exception may carry a *substitute* in
`used`, which the parser stores instead of dropping the line. `used_as` turns the substitute for one word into
that for the whole line. The parser warns of the words that `extra_words` returns.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address
from typing import Any, Final

from keepalive_py.config.blocks.real_server import read_port
from keepalive_py.config.language.diagnostics import Grade, Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind, MissingValue, used_as
from keepalive_py.config.schema.value_types import UINT32, Integer, Lines, Report, Word, literal_address
from keepalive_py.net import Address, AddressRange, Family

__all__ = [
    "GROUP_LINES",
    "GroupMember",
    "LOCAL_LINES",
    "LocalAddressGroup",
    "LocalSpan",
    "VirtualServerGroup",
]

FAMILIES: Final = {"inet": Family.INET, "inet6": Family.INET6}
PORT: Final = Integer(0, 65535)
PREFIX_LENGTH: Final = re.compile(r"[0-9]{1,3}")
FWMARK: Final = Integer(0, UINT32, lenient=True)  # `5x` has the substitute 5
# The most addresses that one line may have. keepalived counts only the last 16 bits of an IPv6 range.
MAX_SERVICES: Final = 65536


@dataclass(frozen=True, slots=True)
class GroupMember:
    """One line of a virtual_server_group: an address range with a port, or a fwmark."""

    addresses: AddressRange | None = None
    port: int = 0
    fwmark: int = 0
    family: Family | None = None  # of a fwmark line, when written
    where: Span | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class VirtualServerGroup:
    name: str
    members: tuple[GroupMember, ...]
    where: Span | None = field(default=None, compare=False)

    @property
    def only_fwmarks(self) -> bool:
        return all(member.addresses is None for member in self.members)

    @property
    def has_fwmark(self) -> bool:
        return any(member.addresses is None for member in self.members)


@dataclass(frozen=True, slots=True)
class LocalSpan(AddressRange):
    """A range of local addresses whose line names an interface. The daemon, or DPVS, adds them to that
    interface.

    A line without an interface is a plain `AddressRange`. Its addresses must be on the node already, or be
    routed to it."""

    interface: str = ""

    def __str__(self) -> str:
        return f"{AddressRange.__str__(self)} {self.interface}"


@dataclass(frozen=True, slots=True)
class LocalAddressGroup:
    """Source addresses of FULLNAT."""

    name: str
    addresses: tuple[AddressRange, ...]
    where: Span | None = field(default=None, compare=False)


def read_range(text: str, word: int = 0) -> AddressRange:
    """Read ADDRESS, ADDRESS-END or ADDRESS/PREFIX. Raises BadValue, which points at word number `word`."""
    if "/" in text:
        return _read_prefix(text, word)
    first_text, dash, last_text = text.partition("-")
    first = literal_address(first_text, word)
    if not dash:
        return AddressRange(first, first)
    if re.search(r"[.:]", last_text):
        return _ascending_range(first, literal_address(last_text, word), text, word)
    return _read_short_range(first, last_text, text, word)


def _ascending_range(first: Address, last: Address, text: str, word: int) -> AddressRange:
    if first.version != last.version or int(last) < int(first):
        raise BadValue(f"`{text}` does not go from a lower to a higher address", word=word, code="bad-range")
    return AddressRange(first, last)


def _read_short_range(first: Address, end: str, text: str, word: int) -> AddressRange:
    """Read a range such as `10.0.0.1-9`. `end` replaces the last byte of an IPv4 address, or, in hexadecimal,
    the last 16 bits of an IPv6 address."""
    if isinstance(first, IPv4Address):
        base = 10
        mask = 0xFF
        digits = r"[0-9]{1,9}"
    else:
        base = 16
        mask = 0xFFFF
        digits = r"[0-9A-Fa-f]{1,9}"
    # -1 stands for an invalid end, and fails the second test below.
    value = int(end, base) if re.fullmatch(digits, end) else -1
    if value > mask:
        raise BadValue(f"the end of `{text}` is too large", word=word, code="bad-range")
    if value <= int(first) & mask:
        raise BadValue(f"`{text}` must end above its start", word=word, code="bad-range")
    return AddressRange(first, type(first)((int(first) & ~mask) | value))


def _read_prefix(text: str, word: int) -> AddressRange:
    address_text, _, bits_text = text.partition("/")
    first = literal_address(address_text, word)
    bits = int(bits_text) if PREFIX_LENGTH.fullmatch(bits_text) else 0
    if not 1 <= bits <= first.max_prefixlen:
        raise BadValue(f"`{text}` is not a prefix", word=word, code="bad-range")
    host_bits = (1 << (first.max_prefixlen - bits)) - 1
    if int(first) & host_bits:
        raise BadValue(f"`{text}` has host bits set", word=word, code="bad-range")
    return AddressRange(first, type(first)(int(first) | host_bits))


@dataclass(frozen=True, slots=True)
class MemberLine(Kind):
    """A line of a virtual_server_group."""

    name: str = "address [port] | fwmark N"

    def extra_words(self, line: LogicalLine) -> list[str]:
        return line.texts[3 if line.keyword == "fwmark" else 2 :]

    def parse(self, line: LogicalLine) -> GroupMember:
        if line.words[0].text == "fwmark":
            return self._fwmark(line)
        addresses = read_range(line.words[0].text)
        port = line.text(1)
        fits = int(addresses.last) - int(addresses.first) < MAX_SERVICES
        # At most one fault of a line is repaired. A faulty port may get a substitute (80 for `80;`), or an
        # oversized range is truncated. A line with both faults is dropped.
        with used_as(lambda substitute: GroupMember(addresses, substitute, where=line.span)):
            if port is None:
                number = 0
            elif fits:
                number = read_port(port, 1)
            else:
                number = PORT.read(port, word=1)  # strict: it offers no substitute
        if fits:
            return GroupMember(addresses, number, where=line.span)
        # This is only a warning (no `exit_class`), and the parser stores the value in `used`.
        truncated = AddressRange(addresses.first, addresses.first + (MAX_SERVICES - 1))
        raise BadValue(
            f"{addresses} are more than {MAX_SERVICES} addresses",
            word=0,
            code="range-too-large",
            exit_class=None,
            used=GroupMember(truncated, number, where=line.span),
            notes=(f"{truncated} is used",),
        )

    def _fwmark(self, line: LogicalLine) -> GroupMember:
        mark = line.text(1)
        if mark is None:
            raise MissingValue("fwmark", "a number")
        family = line.text(2)
        if family is not None and family not in FAMILIES:
            raise BadValue(f"`{family}` is not a family", expected="inet or inet6", word=2)
        member = GroupMember(family=FAMILIES[family] if family else None, where=line.span)
        with used_as(lambda number: replace(member, fwmark=number)):
            return replace(member, fwmark=FWMARK.read(mark))

    def write(self, value: GroupMember) -> str:
        if value.addresses is not None:
            return f"{value.addresses} {value.port}" if value.port else str(value.addresses)
        family = "" if value.family is None else f" {value.family.name.lower()}"
        return f"fwmark {value.fwmark}{family}"


@dataclass(frozen=True, slots=True)
class LocalLine(Kind):
    """A line of a local_address_group."""

    WORDS = 1  # words after the first one: the interface
    name: str = "address, range or prefix [interface]"

    def parse(self, line: LogicalLine) -> AddressRange:
        span = read_range(line.words[0].text)
        if int(span.last) - int(span.first) >= MAX_SERVICES:
            raise BadValue(
                f"{span} are more than {MAX_SERVICES} addresses",
                expected="the addresses of this node, some tens at most",
                word=0,
                code="range-too-large",
            )
        interface = line.text(1)
        return LocalSpan(span.first, span.last, interface) if interface else span

    def write(self, value: AddressRange) -> str:
        return str(value)


def _build_group(head: str, members: list[Any], report: Report) -> VirtualServerGroup | None:
    """Build a `virtual_server_group` from its lines, or return None to drop it (see `Lines.build`)."""
    families = {member.addresses.family for member in members if member.addresses}
    if not members:
        report("empty-group", f"virtual_server_group {head} has no lines: it is removed", loses=False)
        return None
    if len(families) > 1 and any(member.fwmark and not member.family for member in members):
        report(
            "mixed-group",
            f"virtual_server_group {head} mixes families and a fwmark without one: it is removed",
            drops_block=True,
            grade=Grade.MISREAD,
        )
        return None
    return VirtualServerGroup(head, tuple(members), members[0].where)


def _build_local_group(head: str, ranges: list[Any], report: Report) -> LocalAddressGroup | None:
    if not ranges:
        report("empty-group", f"local_address_group {head} has no lines: it is removed", loses=False)
        return None
    return LocalAddressGroup(head, tuple(ranges))


# `head` reads NAME, which must be a single word. `keyed`: the configuration has the groups in a dict by name.
GROUP_LINES: Final = Lines(MemberLine(), _build_group, head=Word(alone=True), keyed=True)
LOCAL_LINES: Final = Lines(LocalLine(), _build_local_group, head=Word(alone=True), keyed=True)
