"""`~SEQ(…) text` and `~LST(…) text`: one line for each value. Pure.

The text after the parentheses is repeated for each row of values, with the names defined as `$NAME`:

    ~SEQ(N,3)                N is 1, 2, 3
    ~SEQ(N,10,5,20)          N is 10, 15, 20; ~SEQx gives the numbers in hexadecimal
    ~LST({A,B},{1,x},{2,y})  A and B are 1 and x, then 2 and y
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass

__all__ = ["MAX_VALUES", "BadSequence", "Sequence", "is_sequence", "parse_sequence"]

# keepalived.conf(5) shows an example of 65024 values. A billion is a typo.
MAX_VALUES = 1_000_000

_HEAD = re.compile(r"~(SEQx|SEQ|LST)[ \t]*\(")
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_NUMBER = re.compile(r"[+-]?(?:0[xX][0-9a-fA-F]+|0[0-7]*|[1-9][0-9]*)")
_VALUE = r"(?:\$\{[^{}]*\}|[^ \t,(){}])*"
# One item of a list: several values in braces or a single value, and then `,` or `)`.
_LIST_ITEM = re.compile(
    r"[ \t]*"
    r"(?:\{(?P<set>(?:\$\{[^{}]*\}|[^{}])*)\}"  # `{1,x}`; inner braces only as in `${NAME}`
    rf"|(?P<one>{_VALUE}))"
    r"[ \t]*(?P<separator>[,)])"
)
_MAX_DIGITS = 20


@dataclass(frozen=True, slots=True)
class Sequence:
    """A parsed `~SEQ(…)` or `~LST(…)`."""

    names: tuple[str, ...]  # of the variables
    values: Iterable[tuple[str, ...]]  # rows with one value for each name
    count: int  # the number of rows
    text_at: int  # the index of the text that is repeated for each row


class BadSequence(ValueError):
    """An invalid sequence. `start` and `end` delimit the wrong part of the line."""

    def __init__(self, summary: str, start: int, end: int) -> None:
        super().__init__(summary)
        self.start = start
        self.end = end


def is_sequence(text: str) -> bool:
    return text.startswith(("~SEQ", "~LST"))


def parse_sequence(text: str, expand: Callable[[str], str]) -> Sequence:
    """The sequence at the start of `text`, or BadSequence. `expand` resolves references in
    the numbers of a `~SEQ`; the values of a `~LST` are taken as they are."""
    head = _HEAD.match(text)
    if not head:
        raise BadSequence("a sequence begins with ~SEQ(, ~SEQx( or ~LST(", 0, min(4, len(text)))
    if head.group(1) == "LST":
        return _parse_list(text, head.end())
    return _parse_number_sequence(text, head.end(), expand, hexadecimal=head.group(1) == "SEQx")


def _parse_number_sequence(
    text: str, start: int, expand: Callable[[str], str], *, hexadecimal: bool
) -> Sequence:
    end = text.find(")", start)
    if end < 0:
        raise BadSequence("the sequence has no closing parenthesis", 0, len(text))
    name, *numbers = (word.strip(" \t") for word in expand(text[start:end]).split(","))
    if not _NAME.fullmatch(name):
        raise BadSequence(f"`{name}` cannot be the name of a sequence", start, end)
    try:
        steps = _make_range([_parse_number(word) for word in numbers])
        count = _checked_length(steps)
        if hexadecimal and min(steps[0], steps[-1]) < 0:
            raise ValueError("~SEQx is for numbers from 0 up")
    except ValueError as problem:
        raise BadSequence(str(problem), start, end) from None
    values = ((f"{number:x}" if hexadecimal else str(number),) for number in steps)
    return Sequence((name,), values, count, end + 1)


def _parse_number(text: str) -> int:
    """A number in C's syntax: decimal, 0x hexadecimal, 0 octal."""
    if not _NUMBER.fullmatch(text) or len(text) > _MAX_DIGITS:
        raise ValueError(f"`{text}` is not a number")
    digits = text.lstrip("+-")
    if digits[:2] in {"0x", "0X"}:
        value = int(digits[2:], 16)
    else:
        value = int(digits, 8 if digits.startswith("0") else 10)
    return -value if text.startswith("-") else value


def _make_range(numbers: list[int]) -> range:
    """Return the range for the numbers of a `~SEQ`: END, or START and END, or START, STEP and END.

    END is included. START defaults to 1, or to -1 for a negative END. STEP defaults to 1 or -1, towards END.
    """
    if not 1 <= len(numbers) <= 3:
        raise ValueError("a sequence is ~SEQ(name,end), (name,start,end) or (name,start,step,end)")
    end = numbers[-1]
    if len(numbers) == 1:
        start = 1 if end >= 0 else -1
        step = -1 if end < 1 else 1
    elif len(numbers) == 2:
        start = numbers[0]
        step = 1 if end >= start else -1
    else:
        start, step, _ = numbers
    if step == 0 or (end - start) * step < 0:
        raise ValueError(f"from {start} in steps of {step} there is no way to {end}")
    return range(start, end + (1 if step > 0 else -1), step)


def _checked_length(steps: range) -> int:
    # `len(steps)` would raise OverflowError for a huge range.
    count = abs(steps.stop - steps.start + (-1 if steps.step > 0 else 1)) // abs(steps.step) + 1
    if count > MAX_VALUES:
        raise ValueError(f"a sequence of {count} values; the most is {MAX_VALUES}")
    return count


def _parse_list(text: str, start: int) -> Sequence:
    items: list[tuple[str, ...]] = []
    position = start
    while True:
        match = _LIST_ITEM.match(text, position)
        if not match:
            raise BadSequence("this list is not `~LST(name,value,…)`", position, len(text))
        items.append(_row(match))
        position = match.end()
        if match["separator"] == ")":
            break
    names, *rows = items
    _check_list(names, rows, start, position)
    padded = [row + ("",) * (len(names) - len(row)) for row in rows]
    return Sequence(names, padded, len(rows), position)


def _row(match: re.Match[str]) -> tuple[str, ...]:
    if match["set"] is None:
        return (match["one"],)
    return tuple(value.strip(" \t") for value in match["set"].split(","))


def _check_list(names: tuple[str, ...], rows: list[tuple[str, ...]], start: int, end: int) -> None:
    if not all(_NAME.fullmatch(name) for name in names):
        raise BadSequence(f"`{','.join(names)}` cannot be the name of a list", start, end)
    if not rows:
        raise BadSequence("the list has no values", start, end)
    for row in rows:
        if len(row) > len(names):
            raise BadSequence(f"`{','.join(row)}` has more values than there are names", start, end)
        if any(" " in value or "\t" in value for value in row):
            raise BadSequence(f"a value of a list cannot hold a blank: `{','.join(row)}`", start, end)
