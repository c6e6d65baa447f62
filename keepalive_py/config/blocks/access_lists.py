"""`allow_address_group NAME { }`, `deny_address_group NAME { }`, and the keywords that attach them. Pure.

They come from the keepalived of DPVS. As there, the deny list wins. But an empty allow list admits nobody.

A list *fails closed*: if one of its lines is invalid or may have been lost, the virtual servers that use the
list serve nobody. Skipping that line could admit clients that the operator meant to deny.

A `Kind` parses a line into a value, and writes it back. A `Draft` is the block that the parser is reading:
`values` has its fields so far, and `title` begins with its keyword.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from keepalive_py.config.blocks.virtual_server_group import read_range
from keepalive_py.config.language.diagnostics import Diagnostic, Severity, Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, keyword
from keepalive_py.config.schema.value_types import Flag, Lines, Report, Word, first_argument, words_of
from keepalive_py.net import AddressRange, parse_address, unmapped

ALLOW: Final = "allow_address_group"
DENY: Final = "deny_address_group"
NOT_SERVED: Final = "a virtual server whose list cannot be installed is not served"
# A placeholder entry for lost lines. Like every entry that is a `str`, it marks the list as broken.
UNREAD: Final = "not-read-whole"
LIST_FIELDS: Final = {"allow_list": ALLOW, "deny_list": DENY}  # of a virtual server
# `read_range` refuses a prefix of length 0.
EVERYBODY: Final = {
    "0.0.0.0/0": AddressRange(parse_address("0.0.0.0"), parse_address("255.255.255.255")),
    "::/0": AddressRange(parse_address("::"), parse_address("ffff:" * 7 + "ffff")),
}
MAPPED_RANGE: Final = re.compile(r"(?i)[0:]+:ffff:(\d+(?:\.\d+){3}-[\d.]+)")


@dataclass(frozen=True, slots=True)
class AccessList:
    """A named list of client addresses.

    An invalid line stays in `entries` as its text, because without it the list would admit other clients. If
    lines were lost before they reached the list, it has the entry UNREAD, and `loss` says why."""

    name: str
    entries: tuple[AddressRange | str, ...]
    loss: str = field(default="", compare=False)
    where: Span | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class ClientLine(Kind):
    name: str = "address, range or prefix"

    def parse(self, line: LogicalLine) -> AddressRange:
        text = line.keyword  # the first word
        try:
            if line.text(1) is not None:
                raise BadValue("a line has one entry", expected="a line for each address, range or prefix")
            if text.startswith("ipset:"):
                raise BadValue("the sets of DPVS cannot be used", expected="the addresses of the set", word=0)
            return EVERYBODY[text] if text in EVERYBODY else read_clients(text)
        except BadValue as bad:
            # The parser reports the error, and stores `used` as the entry. A text marks the list as broken.
            bad.used = " ".join(line.texts)
            bad.notes = (NOT_SERVED,)
            raise

    def write(self, value: AddressRange | str) -> str:
        return str(value)


def read_clients(text: str) -> AddressRange:
    """Read an entry. Raises BadValue.

    Servers with one socket for both families log IPv4 clients as `::ffff:10.1.0.2`, which means 10.1.0.2. But
    `::ffff:0:0/96` and shorter prefixes stay IPv6: lists of bogons have them, and do not mean all of IPv4.
    """
    if dotted := MAPPED_RANGE.fullmatch(text):  # its end is decimal, and not hexadecimal as after IPv6
        return read_range(dotted[1])
    entry = read_range(text)
    first, last = unmapped(entry.first), unmapped(entry.last)
    if first is entry.first or last is entry.last:
        return entry
    as_ipv4 = AddressRange(first, last)
    return entry if as_ipv4 == EVERYBODY["0.0.0.0/0"] else as_ipv4


def _build_list(head: str, entries: list[Any], report: Report) -> AccessList:
    return AccessList(head, tuple(entries))


def _check_complete(access_list: AccessList, draft: Draft, cause: str, has_empty_include: bool) -> AccessList:
    """Return the list, with the entry UNREAD if it may have lost lines.

    The parser calls this after the block (see `Lines`). `cause` says why lines may be lost, or is ""."""
    # An allow list is not meant to be empty if its `include` matched no file.
    if has_empty_include and not access_list.entries and draft.title.startswith(ALLOW):
        cause = cause or "its `include` matches no file"
    if cause:
        draft.report("incomplete-list", f"{draft.title} was not read whole: {cause}", NOT_SERVED)
        access_list = replace(access_list, entries=(*access_list.entries, UNREAD), loss=cause)
    return replace(access_list, where=access_list.where or draft.where)


# A block with one entry on each line. Its `head` is the name of the list, by which the lists are `keyed`.
CLIENT_LINES: Final = Lines(
    ClientLine(), _build_list, head=Word(alone=True), keyed=True, check_complete=_check_complete
)


@dataclass(frozen=True, slots=True)
class ListNames(Kind):
    name: str = "names"

    def parse(self, line: LogicalLine) -> tuple[str, ...]:
        first_argument(line, "the name of a list")  # raises if there is none
        return tuple(line.texts[1:])

    def write(self, value: tuple[str, ...]) -> str:
        return words_of(*value)


def with_earlier_lists(into: str, names: tuple[str, ...], draft: Draft) -> tuple[str, ...]:
    """Return the lists of earlier lines together with `names`: each further line adds its lists.

    This is the `check` of a keyword, whose result the parser stores in the field `into`.
    """
    return tuple(dict.fromkeys((*draft.values.get(into, ()), *names)))


@dataclass(frozen=True, kw_only=True)
class AccessKeywords:
    """The keywords that attach access lists to a virtual server."""

    __slots__ = ()

    allow_list: tuple[str, ...] | None = keyword(
        "waddr_group_name",
        ListNames(),
        check=partial(with_earlier_lists, "allow_list"),
        default=None,
        aliases=("whtlst_group_name",),
        since="ours",
        doc="Names of allow_address_group blocks. Only their clients are served. Further lines add more "
        "names.",
    )
    deny_list: tuple[str, ...] | None = keyword(
        "daddr_group_name",
        ListNames(),
        check=partial(with_earlier_lists, "deny_list"),
        default=None,
        aliases=("blklst_group_name",),
        since="ours",
        doc="Names of deny_address_group blocks. Their clients are not served, even if an allow list "
        "contains them. Further lines add more names.",
    )
    bypass_input_filter: bool = keyword(
        "bypass_input_filter",
        Flag(),
        default=False,
        since="ours",
        doc="Accept that, with the nftables dataplane, this service serves clients that the host's firewall "
        "denies in `input`. The problems `fallback_closed` and `filter_bypassed` then do not apply.",
    )


def check_lists(draft: Draft, allow_lists: Mapping[str, bool], deny_lists: Collection[str]) -> None:
    """Report unknown lists, and empty allow lists. `allow_lists` says for each name whether it has lines."""
    for into, known in (("allow_list", allow_lists), ("deny_list", deny_lists)):
        for name in draft.values.get(into, ()):
            if name not in known:
                draft.report(
                    "unknown-group", f"there is no {LIST_FIELDS[into]} {name}", NOT_SERVED, field=into
                )
    names = draft.values.get("allow_list", ())
    # The allow lists of a service add up, so one list with lines is enough. An unknown list was reported
    # above.
    if any(allow_lists.get(name, True) for name in names):
        return
    for name in names:
        note = f"{draft.title} admits no client: fill the list, or remove `waddr_group_name`"
        draft.warn("empty-allow-list", f"{ALLOW} {name} has no lines", note, field="allow_list")


def unattached_lists(
    services: Collection[AccessKeywords], allow: Mapping[str, AccessList], deny: Mapping[str, AccessList]
) -> Iterator[Diagnostic]:
    """Yield a warning for each list that no virtual server uses."""
    for block, word, lists, attached in (
        (ALLOW, "waddr_group_name", allow, {name for vs in services for name in vs.allow_list or ()}),
        (DENY, "daddr_group_name", deny, {name for vs in services for name in vs.deny_list or ()}),
    ):
        for name in sorted(lists.keys() - attached):
            summary = f"no virtual server has {block} {name}: it denies nobody"
            notes = (f"add `{word} {name}` to a virtual_server, or remove the list",)
            yield Diagnostic(
                Severity.WARNING, "unattached-list", summary, lists[name].where, notes=notes, loses=False
            )
