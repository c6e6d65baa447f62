"""A change of files as a unified diff, without their secrets. Pure."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from keepalive_py.config.redact import redact

__all__ = ["unified_diff"]

CONTEXT: Final = 3  # lines


def unified_diff(old: Mapping[str, str], new: Mapping[str, str]) -> str:
    """Both have all texts by name, because one file can define a secret that another uses."""
    shown_old, shown_new = redact(old), redact(new)
    parts = []
    for name, text in new.items():
        before = old.get(name, "")
        if text == before:
            continue
        parts += [f"--- {name if name in old else '/dev/null'}\n", f"+++ {name}\n"]
        compared = _lines(before), _lines(text)
        shown = _lines(shown_old.get(name, "")), _lines(shown_new[name])
        has_same_lines = [*map(len, compared)] == [*map(len, shown)]  # a secret of several lines becomes one
        parts += _hunks(*(compared if has_same_lines else shown), *shown)
    return "".join(parts)


def _lines(text: str) -> list[str]:
    """Split only at line feeds, as the parser does."""
    *lines, last = text.split("\n")
    unfinished = [f"{last}\n\\ No newline at end of file\n"] if last else []
    return [f"{line}\n" for line in lines] + unfinished


def _hunks(
    old: Sequence[str], new: Sequence[str], shown_old: Sequence[str], shown_new: Sequence[str]
) -> Iterator[str]:
    """Leave the equal ends out of the comparison, which takes minutes for many similar lines."""
    head = _common_length(old, new)
    tail = _common_length(old[head:][::-1], new[head:][::-1])
    head, tail = max(0, head - CONTEXT), max(0, tail - CONTEXT)
    matcher = difflib.SequenceMatcher(None, old[head : len(old) - tail], new[head : len(new) - tail])
    for group in matcher.get_grouped_opcodes(CONTEXT):
        old_range = _range(head + group[0][1], head + group[-1][2])
        new_range = _range(head + group[0][3], head + group[-1][4])
        yield f"@@ -{old_range} +{new_range} @@\n"
        for tag, old_start, old_end, new_start, new_end in group:
            mark = " " if tag == "equal" else "-"
            yield from (mark + line for line in shown_old[head + old_start : head + old_end])
            if tag != "equal":
                yield from (f"+{line}" for line in shown_new[head + new_start : head + new_end])


def _common_length(one: Sequence[str], other: Sequence[str]) -> int:
    for index, (first, second) in enumerate(zip(one, other, strict=False)):
        if first != second:
            return index
    return min(len(one), len(other))


def _range(start: int, end: int) -> str:
    return f"{start + 1 if end > start else start},{end - start}"
