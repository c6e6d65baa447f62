"""Small top-level blocks of VRRP: `garp_group`, `track_group` and `interface_up_down_delays`. Pure.

The parser collects a block in a `Draft`: `head` is what follows the block's keyword, and `values` has the
settings by field. It calls `on_finish` before it builds the dataclass. EXTRA_KEYWORDS have no field of their
own. `join_blocks` makes one list of the lists that a repeated inner block has left.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from keepalive_py.config.blocks.vrrp.common import join_blocks
from keepalive_py.config.blocks.vrrp.sync_group import NAME_LINES
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Draft,
    Keyword,
    Kind,
    extra_keyword,
    keyword,
    used_as,
)
from keepalive_py.config.schema.value_types import Interface, Seconds, decimal, words_of

__all__ = ["DelayLine", "GarpGroup", "LinkDelay", "TrackGroup"]

PAUSE = Seconds(0.000001, 4294)


@dataclass(frozen=True, slots=True, kw_only=True)
class GarpGroup:
    """Interfaces that share a rate of gratuitous ARP. 0: no pause."""

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword("interface", Interface(), into="single", repeated=True, doc="One interface."),
    )

    garp_interval: float = keyword(
        "garp_interval", PAUSE, default=0.0, unit="s", doc="Pause between gratuitous ARPs."
    )
    gna_interval: float = keyword(
        "gna_interval", PAUSE, default=0.0, unit="s", doc="Pause between neighbour advertisements."
    )
    interfaces: tuple[str, ...] = keyword(
        "interfaces", NAME_LINES, default=(), repeated=True, doc="Interfaces of the group."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Join the names of all `interfaces { }` blocks and of the single `interface` lines."""
        join_blocks(draft, "interfaces")
        draft.values["interfaces"] = [*draft.values.get("interfaces", ()), *draft.values.get("single", ())]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackGroup:
    """Instances that static addresses and routes depend on."""

    name: str = ""
    members: tuple[str, ...] = keyword(
        "group", NAME_LINES, default=(), repeated=True, doc="Names of the instances."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["name"] = draft.head
        join_blocks(draft, "members")


@dataclass(frozen=True, slots=True)
class LinkDelay:
    """Times that an interface must be down or up before that counts, in seconds."""

    interface: str
    down: float
    up: float


@dataclass(frozen=True, slots=True)
class DelayLine(Kind):
    """A line of `interface_up_down_delays`: INTERFACE DOWN [UP]. UP defaults to DOWN.

    The line has no keyword, so `line.keyword`, its first word, is the interface."""

    WORDS = 2  # DOWN and UP; the parser warns of further words
    name: str = "interface down [up]"

    def parse(self, line: LogicalLine) -> LinkDelay:
        if len(line.words) < 2:
            summary = f"`{line.keyword}` has no delay"
            raise BadValue(summary, expected="a time in seconds", word=0, exit_class=None)  # only a warning
        # The BadValue for an invalid number may carry a substitute, which the parser stores anyway. `used_as`
        # turns that number into a `LinkDelay`, and raises the exception again.
        with used_as(lambda down: LinkDelay(line.keyword, down, down)):
            down = Seconds(0, 255).parse(line)
        up = down
        if len(line.words) > 2:
            with used_as(lambda up: LinkDelay(line.keyword, down, up)):
                # `Seconds` always reads the second word, so give it the line without its first word.
                up = Seconds(0, 255).parse(LogicalLine(line.words[1:], line.raw, line.span))
        return LinkDelay(line.words[0].text, down, up)

    def write(self, value: LinkDelay) -> str:
        return f"{words_of(value.interface)} {decimal(value.down)} {decimal(value.up)}"
