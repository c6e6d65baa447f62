"""A change of files as a unified diff, without their secrets. Pure."""

from __future__ import annotations

import difflib
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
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
    """Compare `old` with `new`, and yield the hunks with the same lines of `shown_old` and `shown_new`."""
    for group in _Matcher(old, new).get_grouped_opcodes(CONTEXT):
        _, first_old, _, first_new, _ = group[0]
        _, _, last_old, _, last_new = group[-1]
        old_range = _range(first_old, last_old)
        new_range = _range(first_new, last_new)
        yield f"@@ -{old_range} +{new_range} @@\n"
        for tag, old_start, old_end, new_start, new_end in group:
            mark = " " if tag == "equal" else "-"
            yield from (mark + line for line in shown_old[old_start:old_end])
            if tag != "equal":
                yield from (f"+{line}" for line in shown_new[new_start:new_end])


class _Matcher(difflib.SequenceMatcher[str]):
    """Finds equal lines by the rare ones, such as the heads of blocks, as `git diff --patience` does.

    difflib's own search takes quadratic time for the many similar lines of a large configuration.
    """

    def __init__(self, old: Sequence[str], new: Sequence[str]) -> None:
        super().__init__()
        self._old = old
        self._new = new

    def get_matching_blocks(self) -> list[difflib.Match]:
        blocks: list[difflib.Match] = []
        for in_old, in_new in sorted(_equal_lines(self._old, self._new)):
            last = blocks[-1] if blocks else None
            if last and (last.a + last.size, last.b + last.size) == (in_old, in_new):
                blocks[-1] = difflib.Match(last.a, last.b, last.size + 1)
            else:
                blocks.append(difflib.Match(in_old, in_new, 1))
        return [*blocks, difflib.Match(len(self._old), len(self._new), 0)]


def _equal_lines(old: Sequence[str], new: Sequence[str]) -> Iterator[tuple[int, int]]:
    """Yield the indexes of the lines that have stayed, in any order."""
    gaps = [(0, len(old), 0, len(new))]  # the stretches of both sides that are still to compare
    while gaps:
        old_start, old_end, new_start, new_end = gaps.pop()
        before = old[old_start:old_end]
        after = new[new_start:new_end]
        head = _common_length(before, after)
        tail = _common_length(before[head:][::-1], after[head:][::-1])
        yield from ((old_start + index, new_start + index) for index in range(head))
        yield from ((old_end - index, new_end - index) for index in range(1, tail + 1))
        anchors = _anchors(before[head : len(before) - tail], after[head : len(after) - tail])
        if anchors:
            # Each further gap begins with an anchor, which it yields as a part of its equal head.
            starts = [(old_start + head + one, new_start + head + other) for one, other in anchors]
            borders = [(old_start + head, new_start + head), *starts, (old_end - tail, new_end - tail)]
            gaps += [(start[0], end[0], start[1], end[1]) for start, end in pairwise(borders)]


def _anchors(old: Sequence[str], new: Sequence[str]) -> list[tuple[int, int]]:
    """Pair the rarest lines that both sides have, and return the longest ascending run of those pairs."""
    in_old = Counter(old)
    in_new = Counter(new)
    # Lines that have become neither more nor fewer come first.
    ranks = {line: (count != in_new[line], count) for line, count in in_old.items() if line in in_new}
    best = min(ranks.values(), default=None)
    places: dict[str, list[int]] = {line: [] for line, rank in ranks.items() if rank == best}
    for index in reversed(range(len(new))):
        if new[index] in places:
            places[new[index]].append(index)
    pairs = [(index, places[line].pop()) for index, line in enumerate(old) if places.get(line)]
    # Patience sorting: `ends[n]` is the last pair of the best run with n + 1 pairs.
    ends: list[tuple[int, int]] = []
    previous: dict[tuple[int, int], tuple[int, int]] = {}
    for pair in pairs:
        length = bisect_left(ends, pair[1], key=lambda end: end[1])
        if length:
            previous[pair] = ends[length - 1]
        ends[length : length + 1] = [pair]
    run = ends[-1:]
    while run and run[-1] in previous:
        run.append(previous[run[-1]])
    return run[::-1]


def _common_length(one: Sequence[str], other: Sequence[str]) -> int:
    for index, (first, second) in enumerate(zip(one, other, strict=False)):
        if first != second:
            return index
    return min(len(one), len(other))


def _range(start: int, end: int) -> str:
    """Format a range of a hunk header. An empty range is given by the line before it, as in diff(1)."""
    return f"{start + 1 if end > start else start},{end - start}"
