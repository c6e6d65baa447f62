"""The block `vrrp_sync_group NAME { }`: instances that change state together. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from keepalive_py.config.blocks.vrrp.common import StateKeywords, finish_trackers, join_blocks
from keepalive_py.config.language.diagnostics import Severity, Span
from keepalive_py.config.schema.declarations import Custom, Draft, keyword
from keepalive_py.config.schema.value_types import Flag, Lines, words_of

__all__ = ["NAME_LINES", "SyncGroup"]


def _all_names(head: None, lines: list[list[str]], report: object) -> list[str]:
    return [name for names in lines for name in names]


# A block of names, with any number of names on each line.
NAME_LINES = Lines(Custom("name", lambda line: list(line.texts), words_of), _all_names)


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncGroup(StateKeywords):
    """Instances that are master together."""

    name: str = ""
    members: tuple[str, ...] = keyword(
        "group", NAME_LINES, default=(), repeated=True, doc="Names of the instances."
    )
    tracking_weight: bool = keyword(
        "sync_group_tracking_weight", Flag(), default=False, aliases=("global_tracking",),
        doc="Let each member's own tracked scripts, files and BFD sessions change its priority.",
    )  # fmt: skip
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        draft.values["name"] = draft.head
        # Until `join_blocks` has run, "members" has one list for each `group { }` block. So this counts
        # blocks.
        if len(draft.values.get("members", ())) > 1:
            text = "keepalived loses a sync group with a second `group`: put all names into one"
            draft.report("two-groups", text, field="members", severity=Severity.WARNING)
        join_blocks(draft, "members")
        finish_trackers(draft)
        if not draft.values.get("members"):
            draft.refuse(
                "empty-group", f"vrrp_sync_group {draft.head} has no instances: it is left out", loses=False
            )
