"""Bring an outline up to date after a splice, by reading only the lines that it touches. Pure.

Without this, each operation of a session would read all files again. The splice is widened to whole physical
lines, and to a run of whole entries of one block. The new text of that *stretch* is read alone, and its
entries replace the old ones. All other entries stay, and their `Document` keeps track of their positions.

That is right only if a stretch means the same alone as in its file. In any doubt, such as at a variable or an
include, `NeedsRereading` tells the caller to read everything again.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from itertools import accumulate
from typing import Final, NamedTuple

from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import LineReader, ReadOptions
from keepalive_py.editing.document import Document, Splice
from keepalive_py.editing.outline import Entry, outline

__all__ = ["NeedsRereading", "Refreshed", "refresh"]

# Text that can depend on other lines or affect them: a variable, an include, a loop, or a continued line.
NOT_SELF_CONTAINED: Final = re.compile(r"\$[\w{]|include|~(?:SEQ|LST)|\\[ \t\r]*(?:[#!]|$)", re.MULTILINE)


class NeedsRereading(Exception):
    """The outline cannot be updated in part, and must not be used any more."""


class Refreshed(NamedTuple):
    """In the block `parent`, the entries `new` have replaced `old`."""

    parent: Entry
    old: list[Entry]
    new: list[Entry]


class _Range(NamedTuple):
    start: int
    end: int


def refresh(first: Entry, document: Document, splice: Splice, options: ReadOptions) -> Refreshed:
    """Apply a splice to a document and its entries. `first` is any entry of the file's outermost level."""
    root = first.parent
    assert root is not None
    text = document.text
    closes_root = root.closing is not None and root.closing.span.file == document.file
    may_continue_definition = splice.start == len(text) and "\\" in text
    if closes_root or may_continue_definition:
        raise NeedsRereading
    parent, indexes, (start, end) = _locate(root, document, _touched_lines(document, splice))
    new_text = text[start : splice.start] + splice.text + text[splice.end : end]
    if NOT_SELF_CONTAINED.search(text, start, end) or NOT_SELF_CONTAINED.search(new_text):
        raise NeedsRereading
    lines = _read(new_text, options)
    _renumber(lines, first.line.span.origin, document.replace_lines(start, end, new_text))
    new = outline(document.file, lines).children
    for entry in new:
        entry.parent = parent
    old = parent.children[indexes]
    parent.children[indexes] = new
    return Refreshed(parent, old, new)


def _touched_lines(document: Document, splice: Splice) -> _Range:
    start = splice.start - len(document.line_prefix(splice.start))
    has_whole_lines = (
        start == splice.start and not document.line_prefix(splice.end) and splice.text[-1:] in ("", "\n")
    )
    return _Range(start, splice.end if has_whole_lines else _end_of_line(document, splice.end))


def _end_of_line(document: Document, position: int) -> int:
    return document.text.find("\n", position) + 1 or len(document.text)


def _locate(root: Entry, document: Document, stretch: _Range) -> tuple[Entry, slice, _Range]:
    """Widen the stretch to whole entries of one block. Return the block, their indexes, and the stretch."""
    block = root
    while True:
        indexes = _overlapping(block, document, stretch)
        entries = block.children[indexes]
        if not entries:
            return block, indexes, stretch
        if len(entries) == 1 and _encloses(entries[0], document, stretch):
            block = entries[0]
            continue
        start = min(stretch.start, _line_of(entries[0].line, document).start)
        end = max(stretch.end, _line_of(entries[-1].last_line, document).end)
        if (start, end) == stretch:
            return block, indexes, stretch
        # The wider stretch may reach a brace of the block itself, so search from the top again.
        stretch = _Range(start, end)
        block = root


def _overlapping(block: Entry, document: Document, stretch: _Range) -> slice:
    """Return the indexes of the block's entries that have a physical line in the stretch, or around it."""
    children = block.children
    # A block around an included file can have further entries before and after those of that file.
    low, high = 0, len(children)
    while low < high and _span_in(children[low].line, document) is None:
        low += 1
    while low < high and _span_in(children[high - 1].line, document) is None:
        high -= 1
    if low == high and children:
        raise NeedsRereading
    start = bisect_right(
        children, stretch.start, low, high, key=lambda entry: _line_of(entry.last_line, document).end
    )
    end = bisect_left(
        children, stretch.end, start, high, key=lambda entry: _line_of(entry.line, document).start
    )
    return slice(start, end)


def _encloses(entry: Entry, document: Document, stretch: _Range) -> bool:
    """Tell whether the stretch lies between the physical lines of the entry's braces."""
    if entry.opening is None:
        return False
    if entry.closing is None or not entry.file == entry.closing.span.file == document.file:
        raise NeedsRereading
    is_after_opening = _line_of(entry.opening, document).end <= stretch.start
    return is_after_opening and stretch.end <= _line_of(entry.closing, document).start


def _span_in(line: LogicalLine, document: Document) -> Span | None:
    """Return the position of a line in the document, or of the `include` there that leads to it."""
    span: Span | None = line.span
    while span is not None and span.file != document.file:
        span = span.origin.included_from
    return span


def _line_of(line: LogicalLine, document: Document) -> _Range:
    span = _span_in(line, document)
    if span is None:
        raise NeedsRereading
    start = document.start_of_physical_line(span.line)
    return _Range(start, _end_of_line(document, start))


def _read(text: str, options: ReadOptions) -> list[LogicalLine]:
    reader = LineReader("stretch", Documents({"stretch": text}), options)
    lines = list(reader)
    depths = [0, *accumulate({"{": 1, "}": -1}.get(line.brace, 0) for line in lines)]
    if min(depths) < 0 or depths[-1] or list(reader.diagnostics):
        raise NeedsRereading
    return lines


def _renumber(lines: list[LogicalLine], origin: Origin, first_number: int) -> None:
    for line in lines:
        span = line.span
        line.span = Span(origin, first_number + span.line - 1, span.column, span.end_column)
