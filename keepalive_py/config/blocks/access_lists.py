"""`allow_address_group NAME { }`, `deny_address_group NAME { }`, and the keywords that attach them. Pure.

They come from the keepalived of DPVS. As there, the deny list wins, and a list without lines has no effect.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from keepalive_py.config.blocks.virtual_server_group import read_range
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, keyword
from keepalive_py.config.schema.value_types import Lines, Report, Word
from keepalive_py.dataclasses import dataclass
from keepalive_py.net import AddressRange, parse_address

ALLOW, DENY = "allow_address_group", "deny_address_group"
NOT_SERVED: Final = "a virtual server whose list cannot be installed is not served"
EVERYBODY: Final = {
    "0.0.0.0/0": AddressRange(parse_address("0.0.0.0"), parse_address("255.255.255.255")),
    "::/0": AddressRange(parse_address("::"), parse_address("ffff:" * 7 + "ffff")),
}


@dataclass(frozen=True, slots=True)
class AccessList:
    """A line that cannot be read stays as its text: without it a list would admit other clients."""

    name: str
    entries: tuple[AddressRange | str, ...]


@dataclass(frozen=True, slots=True)
class ClientLine(Kind):
    name: str = "address, range or prefix"

    def parse(self, line: LogicalLine) -> AddressRange:
        text = line.keyword
        try:
            if line.text(1) is not None:
                raise BadValue("a line has one entry", expected="a line for each address, range or prefix")
            if text.startswith("ipset:"):
                raise BadValue("the sets of DPVS cannot be used", expected="the addresses of the set", word=0)
            return EVERYBODY[text] if text in EVERYBODY else read_range(text)
        except BadValue as bad:
            bad.used, bad.notes = " ".join(line.texts), (NOT_SERVED,)
            raise

    def write(self, value: AddressRange | str) -> str:
        return str(value)


def _made(head: str, entries: list[Any], report: Report) -> AccessList:
    return AccessList(head, tuple(entries))


CLIENT_LINES: Final = Lines(ClientLine(), _made, head=Word(alone=True), keyed=True)


@dataclass(frozen=True, kw_only=True)
class AccessKeywords:
    """The keywords of a virtual server."""

    __slots__ = ()

    allow_list: str | None = keyword(
        "waddr_group_name",
        Word(),
        default=None,
        aliases=("whtlst_group_name",),
        since="ours",
        doc="allow_address_group with the only clients that are served.",
    )
    deny_list: str | None = keyword(
        "daddr_group_name",
        Word(),
        default=None,
        aliases=("blklst_group_name",),
        since="ours",
        doc="deny_address_group with clients that are not served, even if they are allowed.",
    )


def check_lists(draft: Draft, allow_lists: Mapping[str, bool], deny_lists: Collection[str]) -> None:
    """`allow_lists` tells by name whether a list has lines."""
    for field, block, known in (("allow_list", ALLOW, allow_lists), ("deny_list", DENY, deny_lists)):
        if (name := draft.values.get(field)) is not None and name not in known:
            draft.report("unknown-group", f"there is no {block} {name}", NOT_SERVED, field=field)
    if not allow_lists.get(name := draft.values.get("allow_list", ""), True):
        draft.warn("empty-allow-list", f"{ALLOW} {name} has no lines: it bars nobody", field="allow_list")
