"""FILE_CHECK: a number in a file changes a real server's weight or state. keepalived.conf(5).

The check is event-driven: the `track_file` package reads the file when it changes.

| weight | number v in the file | verdict |
|---|---|---|
| 0 | v ≠ 0 (`reverse`: v = 0) | fault: the server is down |
| w | v × w ≤ -2^31 | fault |
| w | any other | v × w is added to the server's weight (`reverse`: subtracted) |
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from keepalive_py.checkers.operations import Checker
from keepalive_py.config.blocks.check import TIMING, CheckConfig
from keepalive_py.config.language.characters import misleading_characters, wide_encoding
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    BadValue,
    Draft,
    Keyword,
    Kind,
    MissingValue,
    OnMissingValue,
    extra_keyword,
    keyword,
    used_as,
)
from keepalive_py.config.schema.value_types import Integer, Word
from keepalive_py.health.checker_state import CheckBehaviour
from keepalive_py.health.events import AttemptFailed, CheckEvent, CheckFailed, CheckPassed, CheckReported
from keepalive_py.health.messages.check_messages import CheckMessages, Line, server_name
from keepalive_py.health.verdict import Failed, Passed, Reason, Verdict
from keepalive_py.text import decode_text

MIN_NUMBER: Final = -(2**31)
MAX_NUMBER: Final = 2**31 - 1
# As strtol(3) with base 0: blanks, a sign, then a hexadecimal, octal or decimal number.
NUMBER: Final = re.compile(rb"\s*([-+]?)(?:0[xX]([0-9a-fA-F]+)|(0[0-7]*)|([1-9][0-9]*))")
MAX_LINE_LENGTH: Final = 256  # a number with more digits is out of range anyway


@dataclass(frozen=True, slots=True)
class SignedWeight(Kind):
    """The value type of `weight NUMBER [reverse | noreverse]`.

    The value is a pair: the number, and True for `reverse`, False for `noreverse`, or None for neither.
    """

    WORDS = 2  # after the keyword; the parser warns of further words
    name: str = "number [reverse | noreverse]"

    def parse(self, line: LogicalLine) -> tuple[int, bool | None]:
        if line.text(1) is None:
            raise MissingValue(line.keyword, "a weight")
        option = line.text(2)
        reverse = {"reverse": True, "noreverse": False}.get(option or "")
        # A BadValue can carry a substitute that the parser stores, such as 5 for `5;`. Make that a pair too.
        with used_as(lambda weight: (weight, reverse)):
            weight = Integer(-MAX_NUMBER, MAX_NUMBER, lenient=True).read(line.words[1].text)
        if option not in (None, "reverse", "noreverse"):
            raise BadValue(
                f"`{option}` is not an option of a weight", expected="reverse or noreverse", word=2
            )
        return weight, reverse

    def write(self, value: tuple[int, bool | None]) -> str:
        weight, reverse = value
        if reverse is None:
            return str(weight)
        return f"{weight} reverse" if reverse else f"{weight} noreverse"


class FileMessages(CheckMessages):
    """The log lines and mails about this check. None: nothing is logged or sent."""

    def passed(self, event: CheckPassed) -> Line:
        return self._fault(event, "leaving") if event.recovered else None

    def failed(self, event: CheckFailed) -> Line:
        return self._fault(event, "now")

    def attempt(self, event: AttemptFailed) -> Line:
        return None

    def mail(self, event: CheckReported) -> Line:
        return None

    @staticmethod
    def _fault(event: CheckEvent, verb: str) -> str:
        return f"({server_name(event)}): tracked file {event.check.label()} {verb} FAULT state"


@dataclass(frozen=True, slots=True, kw_only=True)
class FileCheck(CheckConfig):
    """The FILE_CHECK block. Without a line `weight`, it has `weight` and `reverse` of the track_file."""

    KIND: ClassVar[str] = "FILE_CHECK"
    SUMMARY: ClassVar[str] = "Follow the number in a track_file."
    EXAMPLE: ClassVar[str] = "track_file maintenance"
    NAMES_A_BLOCK: ClassVar[bool] = True  # so the check changes when its track_file block does
    TESTS_UDP: ClassVar[bool] = True  # `config lint` accepts it for a UDP service
    MESSAGES: ClassVar = FileMessages()
    BEHAVIOUR: ClassVar = CheckBehaviour(event_driven=True)
    WITHOUT: ClassVar[tuple[str, ...]] = TIMING  # it lacks these keywords of other checks, such as delay_loop
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "weight",
            SignedWeight(),
            into="weight_line",
            on_missing=OnMissingValue.ERROR,
            default_text="that of the track_file",
            doc="The file's number times this factor is added to the server's weight.",
        ),
    )

    track_file: str = keyword("track_file", Word(), doc="Name of the track_file to follow.")
    weight: int = 1
    reverse: bool = False

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Complete the values that the parser has read, or drop the block (`refuse`)."""
        values = draft.values
        values["retry"] = 0  # a change of the file takes effect at once
        name = values.get("track_file")
        if name is None:
            return draft.refuse("no-track-file", "FILE_CHECK has no track_file: the check is ignored")
        declared = draft.context.track_files.get(name)
        if declared is None:
            summary = f"track_file `{name}` is not declared before this virtual_server"
            return draft.refuse("unknown-track-file", summary, "the check is ignored", field="track_file")
        weight, reverse = values.get("weight_line", (declared.weight, declared.reverse))
        values["weight"] = weight
        values["reverse"] = bool(reverse)
        return None

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the values of EXTRA_KEYWORDS, for writing the block as text."""
        yield "weight", (self.weight, self.reverse)

    def identity(self) -> tuple[object, ...]:
        return (self.KIND, self.track_file)

    def label(self) -> str:
        return self.track_file


def value_of(content: bytes) -> int:
    """Return the number after any blanks and empty lines, clamped to 32 bits; 0 if there is none."""
    match = NUMBER.match(content[:MAX_LINE_LENGTH])
    if match is None:
        return 0
    sign, hexadecimal, octal, decimal = match.groups()
    if hexadecimal:
        number = int(hexadecimal, 16)
    elif octal:
        number = int(octal, 8)
    else:
        number = int(decimal)
    if sign == b"-":
        number = -number
    return max(MIN_NUMBER, min(MAX_NUMBER, number))


def misreading(content: bytes) -> str:
    """Explain why `value_of` finds no number in a file that may seem to have one. Return "" if all is well.

    Like keepalived, `value_of` reads such a file as 0. The text continues a sentence about the file.
    """
    if encoding := wide_encoding(content):
        return f"is in {encoding}"
    if not content.strip() or NUMBER.match(content):
        return ""
    for _, name in misleading_characters(decode_text(content)):
        return f"has the character {name}"
    return "does not begin with a number"


def file_verdict(check: FileCheck, value: int, server_weight: int) -> Verdict:
    """Return the verdict for a real server with the configured weight `server_weight`."""
    detail = f"{check.track_file} is {value}"
    if check.weight == 0:
        # Any value but 0 is a fault. With `reverse`, only 0 is.
        fault = (value != 0) is not check.reverse
        return Failed(Reason.FAULT, detail) if fault else Passed(detail)
    change = value * check.weight * (-1 if check.reverse else 1)
    if change <= MIN_NUMBER:
        return Failed(Reason.FAULT, detail)
    if not change:
        return Passed(detail)
    return Passed(detail, weight=server_weight + min(change, MAX_NUMBER))


CHECKER: Final = Checker("FILE_CHECK", FileCheck, probe=None)
