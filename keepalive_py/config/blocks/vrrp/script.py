"""The block `vrrp_script NAME { }`: a command whose result changes VRRP priorities. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar

from keepalive_py.config.blocks.track_file import WeightLine
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import (
    Draft,
    Keyword,
    OnDuplicate,
    OnMissingValue,
    extra_keyword,
    keyword,
)
from keepalive_py.config.schema.value_types import Account, Flag, Integer, Script, ScriptLine, Seconds
from keepalive_py.dataclasses import dataclass, field, replace

__all__ = ["TrackScript"]

MAX_WEIGHT = 253


def _keep_reverse(line: tuple[int, bool], draft: Draft) -> tuple[int, bool]:
    """A second line replaces only the number, as in keepalived."""
    return line[0], line[1] or draft.values.get("weight_line", line)[1]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackScript:
    """A command that runs at an interval. With weight 0 its failure is a fault. Times are in seconds."""

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "weight", WeightLine(MAX_WEIGHT), into="weight_line", on_missing=OnMissingValue.ERROR,
            check=_keep_reverse, default_text="0",
            doc="Change of the VRRP priority; with 0 a failure is a fault.",
        ),
        extra_keyword(
            "user", Account(), into="account", on_missing=OnMissingValue.ERROR,
            doc="User and group of the script.",
        ),
    )  # fmt: skip

    name: str = ""
    script: Script | None = keyword(
        "script", ScriptLine(account=False), default=None, on_duplicate=OnDuplicate.REFUSED,
        on_missing=OnMissingValue.ERROR, doc="Command to run, without a shell. Status 0 is a success.",
    )  # fmt: skip
    interval: float = keyword(
        "interval",
        Seconds(0.001, 1_000_000, lenient=True),
        default=1.0,
        unit="s",
        doc="Time between two starts of the script.",
    )
    timeout: float | None = keyword(
        "timeout", Seconds(0.001, 1_000_000, lenient=True), default=None, unit="s",
        doc="Time after which the script has failed and is ended; by default the interval.",
    )  # fmt: skip
    weight: int = 0
    reverse: bool = False
    rise: int = keyword(
        "rise",
        Integer(1, 2**31 - 1, lenient=True),
        default=1,
        doc="Consecutive successes until the script counts as successful.",
    )
    fall: int = keyword(
        "fall",
        Integer(1, 2**31 - 1, lenient=True),
        default=1,
        doc="Consecutive failures until the script counts as failed.",
    )
    init_fail: bool = keyword(
        "init_fail", Flag(), default=False, doc="Count as failed until the first success."
    )
    where: Span | None = field(default=None, compare=False)

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        if (self.weight, self.reverse) != (0, False):
            yield "weight", (self.weight, self.reverse)
        if self.script is not None and self.script.user is not None:
            yield "user", (self.script.user, self.script.group)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        values = draft.values
        values["name"] = draft.head
        values["weight"], values["reverse"] = values.get("weight_line", (0, False))
        script = values.get("script")
        if script is None:
            draft.refuse("no-script", f"vrrp_script {draft.head} has no script: it is left out")
        elif "account" in values:
            user, group = values["account"]
            values["script"] = replace(script, user=user, group=group)
