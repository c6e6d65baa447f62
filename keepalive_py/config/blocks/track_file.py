"""The top-level block `track_file NAME { }`: a file with a number that changes weights. Pure.

It must be above the virtual_server whose FILE_CHECK uses it.

A `Draft` is the block while it is being read. Its `head` is the NAME, and its `values` become the fields. An
extra keyword has no field: its value passes `check`, and is kept in `values` under `into`. A `BadValue` is
reported, and the parser then stores its substitute `used`, or else ignores the line.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Draft,
    Keyword,
    Kind,
    MissingValue,
    OnDuplicate,
    OnMissingValue,
    extra_keyword,
    keyword,
    used_as,
)
from keepalive_py.config.schema.value_types import Integer, Text

WEIGHT_LIMIT: Final = 254


@dataclass(frozen=True, slots=True)
class WeightLine(Kind):
    """NUMBER [reverse], as the pair (weight, reverse). If any other word follows the number, that is an
    error, but the number is still used."""

    WORDS = 2  # after the keyword; the parser warns of further words
    limit: int = WEIGHT_LIMIT
    name: str = "number [reverse]"

    def parse(self, line: LogicalLine) -> tuple[int, bool]:
        text = line.text(1)
        if text is None:
            raise MissingValue(line.keyword, "a weight")
        option = line.text(2)
        # A BadValue can carry a substitute (`used`) for the invalid number. Make that a pair too.
        with used_as(lambda weight: (weight, option == "reverse")):
            weight = Integer(-self.limit, self.limit, lenient=True).read(text)
        if option not in (None, "reverse"):
            raise BadValue(
                f"`{option}` is not an option of a weight", expected="reverse", word=2, used=(weight, False)
            )
        return weight, option == "reverse"

    def write(self, value: tuple[int, bool]) -> str:
        weight, reverse = value
        return f"{weight} reverse" if reverse else str(weight)


@dataclass(frozen=True, slots=True)
class InitLine(Kind):
    """[VALUE] [overwrite] in any order, as a pair. VALUE is 0 by default."""

    name: str = "[number] [overwrite]"

    def parse(self, line: LogicalLine) -> tuple[int, bool]:
        """As in keepalived, the valid words are used even if another word is invalid."""
        value = 0
        overwrite = False
        errors = []
        for index, word in enumerate(line.texts[1:], 1):
            if word == "overwrite":
                overwrite = True
            elif word[:1].isdigit() or word[:1] in "+-":
                try:
                    value = Integer(-(2**31), 2**31 - 1, fallback=0).read(word, index)
                except BadValue as bad:
                    value = bad.used  # the fallback
                    errors.append(bad)
            else:
                errors.append(
                    BadValue(f"`{word}` is not an option of init_file", expected="overwrite", word=index)
                )
        if errors:
            errors[0].used = value, overwrite
            raise errors[0]
        # A value outside the range is reported, but is still used.
        if abs(value) > WEIGHT_LIMIT:
            raise BadValue(f"{value} is outside -{WEIGHT_LIMIT}..{WEIGHT_LIMIT}", used=(value, overwrite))
        return value, overwrite

    def write(self, value: tuple[int, bool]) -> str:
        number, overwrite = value
        return f"{number} overwrite" if overwrite else str(number)


def _keep_weight(weight: tuple[int, bool], draft: Draft) -> tuple[int, bool]:
    """Refuse a second `weight` line unless the first had the default, 1, as keepalived does."""
    earlier_weight, _ = draft.values.get("weight_line", (1, False))
    if earlier_weight != 1:
        raise BadValue("`weight` is already set", word=0, code="repeated", notes=("the first one counts",))
    return weight


@dataclass(frozen=True, slots=True)
class TrackFile:
    """A `track_file` block.

    The lines `weight` and `init_file` each set two fields. `on_finish` splits their values, and
    `extra_values` joins them again when a configuration is written."""

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "weight",
            WeightLine(),
            into="weight_line",
            check=_keep_weight,
            on_missing=OnMissingValue.ERROR,
            default_text="1",
            doc="The file's number times this factor is added to the VRRP priority or server weight. With"
            " factor 0, any nonzero number is a failure.",
        ),
        extra_keyword(
            "init_file", InitLine(), into="init_line", doc="Create the file at start with this number."
        ),
    )

    name: str
    path: str = keyword(
        "file",
        Text(),
        on_duplicate=OnDuplicate.REFUSED,
        on_missing=OnMissingValue.ERROR,
        doc="File to watch; its first line is a number.",
    )
    weight: int = 1
    reverse: bool = False
    init_value: int | None = None
    init_overwrite: bool = False
    where: Span | None = field(default=None, compare=False)

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        if (self.weight, self.reverse) != (1, False):
            yield "weight", (self.weight, self.reverse)
        if self.init_value is not None:
            yield "init_file", (self.init_value, self.init_overwrite)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        values = draft.values
        values["name"] = draft.head
        if "path" not in values:
            # This does not raise. The block is dropped afterwards.
            draft.refuse("no-file", f"track_file {draft.head} has no file: it is left out")
        values["weight"], values["reverse"] = values.get("weight_line", (1, False))
        values["init_value"], values["init_overwrite"] = values.get("init_line", (None, False))
