"""The block `vrrp_sync_group NAME { }`: instances that change state together. Pure."""

from __future__ import annotations

from keepalive_py.config.blocks.vrrp.common import StateKeywords, finish_trackers, join_blocks
from keepalive_py.config.blocks.vrrp.tracking import list_of
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import Custom, Draft, keyword
from keepalive_py.config.schema.value_types import Flag, Lines, words_of
from keepalive_py.dataclasses import dataclass, field

__all__ = ["NAME_LINES", "SyncGroup"]


def _names(line: LogicalLine) -> str:
    return line.words[0].text


NAME_LINES = Lines(Custom("name", _names, words_of), list_of)


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncGroup(StateKeywords):
    """Instances that are master together."""

    name: str = ""
    members: tuple[str, ...] = keyword(
        "group", NAME_LINES, default=(), repeated=True, doc="Names of the instances."
    )
    tracking_weight: bool = keyword(
        "sync_group_tracking_weight", Flag(), default=False, aliases=("global_tracking",),
        doc="Let tracked objects change the priorities of members.",
    )  # fmt: skip
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["name"] = draft.head
        join_blocks(draft, "members")
        finish_trackers(draft)
        if not draft.values.get("members"):
            draft.refuse("empty-group", f"vrrp_sync_group {draft.head} has no instances: it is left out")
