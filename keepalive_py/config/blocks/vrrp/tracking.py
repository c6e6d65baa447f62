"""Lines of `track_*` blocks, and the block `vrrp_track_process`. Pure.

A `Kind` parses one line, whose words count from 0, and writes a value back. The parser warns if more than
`WORDS` words follow the first. `IS_TEXT` means that blanks, `!` and `#` can be a part of the value.

For a mistake, `parse` raises `BadValue`. The parser reports it and ignores the line, unless the exception
carries a substitute value in `used`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from keepalive_py.config.blocks.track_file import WeightLine
from keepalive_py.config.language.diagnostics import Span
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
from keepalive_py.config.schema.value_types import (
    Flag,
    Integer,
    Lines,
    Report,
    Seconds,
    first_argument,
    words_of,
)

__all__ = ["BFD_LINES", "TRACK_LINES", "ProcessTracker", "TrackedName", "list_of"]

MAX_WEIGHT: Final = 254


@dataclass(frozen=True, slots=True)
class TrackedName:
    """A line of a `track_*` block. If `weight` or `reverse` is None, the line does not set it, and the value
    of the tracked object's own block applies, such as its `vrrp_script`."""

    name: str
    weight: int | None = None
    reverse: bool | None = None


@dataclass(frozen=True, slots=True)
class TrackLine(Kind):
    """NAME [weight N [reverse|noreverse]]."""

    WORDS = 3
    name: str = "name [weight N [reverse|noreverse]]"
    max_weight: int = MAX_WEIGHT

    def parse(self, line: LogicalLine) -> TrackedName:
        name = line.words[0].text
        words = [word.text for word in line.words[1:]]
        if not words:
            return TrackedName(name)
        if words[0] != "weight" or len(words) < 2:
            raise BadValue(
                f"`{words[0]}` is not an option of a tracked object",
                expected="weight N", word=1, notes=(f"{name} is not tracked, as in keepalived",),
            )  # fmt: skip
        # None if the word is missing or invalid. An invalid word is reported below.
        reverse = {"reverse": True, "noreverse": False}.get(words[2]) if len(words) > 2 else None
        weight_kind = Integer(-self.max_weight, self.max_weight, lenient=True, clamp=True)
        # The substitute for `5x` is 5, and for `999` the maximum. `used_as` wraps it in a `TrackedName`.
        with used_as(lambda weight: TrackedName(name, weight, reverse)):
            weight = weight_kind.read(words[1], word=2)
        if len(words) > 2 and reverse is None:
            raise BadValue(
                f"`{words[2]}` is not an option of a weight",
                expected="reverse or noreverse", word=3, used=TrackedName(name, weight),
            )  # fmt: skip
        return TrackedName(name, weight, reverse)

    def write(self, value: TrackedName) -> str:
        text = words_of(value.name)
        if value.weight is not None:
            text += f" weight {value.weight}"
            text += {None: "", True: " reverse", False: " noreverse"}[value.reverse]
        return text


def list_of(head: Any, entries: list[Any], report: Report) -> list[Any]:
    """Build the value of a block of lines from its entries."""
    return entries


TRACK_LINES: Final = Lines(TrackLine(), list_of)
# -253..253 is also the range of the `weight` in a `bfd_instance`, which such a line overrides.
BFD_LINES: Final = Lines(TrackLine(max_weight=MAX_WEIGHT - 1), list_of)


@dataclass(frozen=True, slots=True)
class CommandLine(Kind):
    """The value of `process`: a program and its arguments, as a tuple. A quoted text is one argument."""

    IS_TEXT = True
    name: str = "text [argument ...]"

    def parse(self, line: LogicalLine) -> tuple[str, ...]:
        return first_argument(line, "a program"), *(word.text for word in line.words[2:])

    def write(self, value: tuple[str, ...]) -> str:
        return words_of(*value)


@dataclass(frozen=True, slots=True)
class ParamMatch(Kind):
    """The value of `param_match`: `initial` or `partial`, or "" if the line has only the keyword."""

    WORDS = 1
    name: str = "[initial | partial]"

    def parse(self, line: LogicalLine) -> str:
        text = line.text(1) or ""
        if text not in ("", "initial", "partial"):
            raise BadValue(f"`{text}` is not a way to match", expected="initial, partial or nothing")
        return text

    def write(self, value: str) -> str:
        return value


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessTracker:
    """A process whose presence changes VRRP priorities. Times are in seconds."""

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "process", CommandLine(), into="command", doc="Name or path of the program, and its arguments."
        ),
        extra_keyword(
            "weight",
            WeightLine(),
            into="weight_line",
            default_text="0",
            doc="A positive weight raises the priority of tracking VRRP instances while the process runs."
            " A negative one lowers it otherwise. With 0, a missing process causes the state FAULT.",
        ),
        extra_keyword(
            "delay", Seconds(0.000001, 3600), unit="s", doc="Default of fork_delay and terminate_delay."
        ),
    )

    name: str = ""
    # `on_finish` sets these two from the `process` line, and `weight` and `reverse` from the `weight` line.
    process: str = ""
    arguments: tuple[str, ...] = ()
    param_match: str | None = keyword(
        "param_match", ParamMatch(), default=None,
        doc="How arguments match. With `partial`, more arguments may follow. "
        "With `initial`, the last one may "
        "also be longer. Without a value, no other arguments may follow.",
    )  # fmt: skip
    weight: int = 0
    reverse: bool = False
    quorum: int = keyword(
        "quorum", Integer(1, 65535, lenient=True), default=1, doc="Number of processes that must run."
    )
    quorum_max: int | None = keyword(
        "quorum_max",
        Integer(0, 65535, lenient=True),
        default=None,
        default_text="no limit",
        doc="Largest number of processes that may run.",
    )
    terminate_delay: float = keyword(
        "terminate_delay",
        Seconds(0.000001, 3600),
        default=0.0,
        unit="s",
        doc="Time until a process that has ended counts as missing.",
    )
    fork_delay: float = keyword(
        "fork_delay",
        Seconds(0.000001, 3600),
        default=0.0,
        unit="s",
        doc="Time until a process that has appeared counts as running.",
    )
    full_command: bool = keyword(
        "full_command", Flag(), default=False, doc="Compare the command line, not the name of the process."
    )
    where: Span | None = field(default=None, compare=False)

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the lines of EXTRA_KEYWORDS, for the tools that print a configuration."""
        yield "process", (self.process, *self.arguments)
        if (self.weight, self.reverse) != (0, False):
            yield "weight", (self.weight, self.reverse)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Fill the fields from the block's name (`head`) and EXTRA_KEYWORDS, once the block is read."""
        values = draft.values
        values["name"] = draft.head
        values["weight"], values["reverse"] = values.get("weight_line", (0, False))
        command = values.get("command", ("",))
        values["process"] = command[0]
        values["arguments"] = command[1:]
        for name in ("terminate_delay", "fork_delay"):
            values.setdefault(name, values.get("delay", 0.0))
        if not values.get("process"):
            draft.refuse("no-process", f"vrrp_track_process {draft.head} has no process: it is left out")
