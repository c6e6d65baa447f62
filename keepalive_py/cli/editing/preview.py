"""A change of files as a unified diff, without their secrets. Pure."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from keepalive_py.config.redact import redact

__all__ = ["unified_diff"]

CONTEXT: Final = 3  # lines


def unified_diff(old: Mapping[str, str], new: Mapping[str, str]) -> str:
    """Return the diff of texts by file name.

    `old` and `new` must have all files, because one file can define a secret that another uses.
    """
    shown_old = redact(old)
    shown_new = redact(new)
    parts = []
    for name, text in new.items():
        before = old.get(name, "")
        if text == before:
            continue
        parts += [f"--- {name if name in old else '/dev/null'}\n", f"+++ {name}\n"]
        # Compare the real lines and print the redacted ones, so that a changed secret still shows as a
        # change.
        old_lines = _lines(before)
        new_lines = _lines(text)
        redacted_old = _lines(shown_old.get(name, ""))
        redacted_new = _lines(shown_new[name])
        # Redaction turns a secret of several lines into one line. The line numbers then no longer correspond,
        # so compare the redacted texts instead.
        if len(old_lines) != len(redacted_old) or len(new_lines) != len(redacted_new):
            old_lines = redacted_old
            new_lines = redacted_new
        parts += _hunks(old_lines, new_lines, redacted_old, redacted_new)
    return "".join(parts)


def _lines(text: str) -> list[str]:
    """Split only at line feeds, as the parser does."""
    *lines, last = text.split("\n")
    unfinished = [f"{last}\n\\ No newline at end of file\n"] if last else []
    return [f"{line}\n" for line in lines] + unfinished


def _hunks(
    old: Sequence[str], new: Sequence[str], shown_old: Sequence[str], shown_new: Sequence[str]
) -> Iterator[str]:
    """Compare `old` with `new`, and yield the hunks with the same lines of `shown_old` and `shown_new`.

    The equal lines at both ends are cut off first, except for the context, because difflib takes minutes for
    many similar lines. `head` and `tail` are the numbers of lines that are cut off.
    """
    head = _common_length(old, new)
    tail = _common_length(old[head:][::-1], new[head:][::-1])
    head = max(0, head - CONTEXT)
    tail = max(0, tail - CONTEXT)
    matcher = difflib.SequenceMatcher(None, old[head : len(old) - tail], new[head : len(new) - tail])
    for group in matcher.get_grouped_opcodes(CONTEXT):
        _, first_old, _, first_new, _ = group[0]
        _, _, last_old, _, last_new = group[-1]
        old_range = _range(head + first_old, head + last_old)
        new_range = _range(head + first_new, head + last_new)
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
    """Format a range of a hunk header. An empty range is given by the line before it, as in diff(1)."""
    return f"{start + 1 if end > start else start},{end - start}"
