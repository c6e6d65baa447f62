"""The text of one configuration file, and insertions and removals that keep its style. Pure.

A method for an edit returns a `Splice`, and `spliced` applies these. A logical line is a setting or a brace
as the parser sees it, and a physical line may hold several of them. An `Entry` is a logical line together
with the block that it opens, if any.

A removal takes exactly what an insertion at that position adds, so the two together restore the bytes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Final, NamedTuple

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.editing.outline import Entry

__all__ = ["Document", "NewLine", "Splice", "nested", "spliced"]

BLANKS: Final = " \t"
DEFAULT_INDENT: Final = "    "
# The rest of a physical line that has no code: blanks, perhaps a comment, and the line end.
TRAILING_COMMENT: Final = re.compile(r"[ \t\r]*(?:[#!][^\n]*)?(?:\n|\Z)")
FIRST_INDENTATION: Final = re.compile(r"^([ \t]+)[^\s#!]", re.MULTILINE)


class Splice(NamedTuple):
    """Replace the characters of a file from `start` up to `end`."""

    file: str
    start: int
    end: int
    text: str = ""


class NewLine(NamedTuple):
    """A line to insert, indented `depth` levels deeper than the place of the insertion.

    The text may itself have several lines, as a copied block does.
    """

    text: str
    depth: int = 0


def nested(head: str, lines: Iterable[NewLine]) -> list[NewLine]:
    inner = [NewLine(line.text, line.depth + 1) for line in lines]
    return [NewLine(f"{head} {{"), *inner, NewLine("}")]


def spliced(text: str, splices: Iterable[Splice]) -> str:
    """Apply splices. Of two that overlap, the second removes only what the first has left."""
    parts = []
    position = 0
    for splice in sorted(dict.fromkeys(splices), key=lambda splice: splice.start):
        parts += [text[position : splice.start], splice.text]
        position = max(position, splice.end)
    return "".join([*parts, text[position:]])


class Document:
    """A file's text, with its indentation and line ends. Positions are indexes of `text`.

    A physical line keeps the number under which it was read, also if `replace_lines` has moved it. So the
    entries of the other lines stay valid. `present_number` gives the number that a reader would count.
    """

    def __init__(self, file: str, text: str) -> None:
        self.file = file
        self.text = text
        # For each line by number: its start, and how many of `_shifts` that includes.
        self._starts = [0, *accumulate(len(line) + 1 for line in text.split("\n"))]
        self._shifts_included = [0] * len(self._starts)
        self._shifts: list[tuple[int, int]] = []  # from which position on the text has moved, and how far

    def start_of_physical_line(self, number: int) -> int:
        index = number - 1
        start = self._starts[index]
        for position, distance in self._shifts[self._shifts_included[index] :]:
            if start >= position:
                start += distance
        self._starts[index] = start
        self._shifts_included[index] = len(self._shifts)
        return start

    def present_number(self, number: int) -> int:
        return self.text.count("\n", 0, self.start_of_physical_line(number)) + 1 if self._shifts else number

    def replace_lines(self, start: int, end: int, text: str) -> int:
        """Replace whole physical lines. The new ones get unused numbers; return the first of these."""
        self.text = self.text[:start] + text + self.text[end:]
        self._shifts.append((end, len(text) - (end - start)))
        first_number = len(self._starts) + 1
        starts = list(accumulate((len(line) + 1 for line in text.split("\n")), initial=start))
        self._starts += starts
        self._shifts_included += [len(self._shifts)] * len(starts)
        return first_number

    def start_of(self, line: LogicalLine) -> int:
        return self.start_of_physical_line(line.span.line) + line.span.column - 1

    def end_of(self, line: LogicalLine) -> int:
        return self.start_of_physical_line(line.span.line) + line.span.end_column - 1

    def text_of(self, entry: Entry) -> str:
        return self.text[self.start_of(entry.line) : self.end_of(entry.last_line)]

    def line_prefix(self, position: int) -> str:
        """Return the part of the physical line before a position."""
        return self.text[self.text.rfind("\n", 0, position) + 1 : position]

    def trailing_comment(self, position: int) -> str | None:
        """Return the rest of the physical line, including its line end, or None if more code follows on
        it.
        """
        rest = TRAILING_COMMENT.match(self.text, position)
        return None if rest is None else rest[0]

    def insert_after(self, anchor: LogicalLine, indent: str, lines: Sequence[NewLine]) -> Splice:
        """Insert below the physical line of `anchor`, or right after `anchor` if more code follows it."""
        position = self.end_of(anchor)
        rest = self.trailing_comment(position)
        if rest is None:
            return self._insert_within_line(position, indent, lines)
        return self._insert_lines(position + len(rest), indent, lines)

    def insert_before(self, closing: LogicalLine, indent: str, lines: Sequence[NewLine]) -> Splice:
        """Insert above a closing brace, or right before it if other code precedes it on its line."""
        position = self.start_of(closing)
        prefix_text = self.line_prefix(position)
        start_of_blanks = position - len(prefix_text) + len(prefix_text.rstrip(BLANKS))
        if prefix_text.strip(BLANKS):
            return self._insert_within_line(start_of_blanks, indent, lines)
        return self._insert_lines(start_of_blanks, indent, lines)

    def replace(self, line: LogicalLine, texts: Sequence[str]) -> Splice:
        """Replace a logical line by one or more."""
        start = self.start_of(line)
        indent = self.indent_of(line) + ("" if self.starts_line(line) else self.indent_unit)
        text = (self._newline_near(start) + indent).join(texts)
        return Splice(self.file, start, self.end_of(line), f"{text} " if line.cut_text else text)

    def insert_above(self, span: Span, lines: Sequence[NewLine]) -> Splice:
        """Insert above a line of the top level, and above the comments that stand directly over it."""
        position = self.start_of_physical_line(span.line)
        while position and (above := self.line_prefix(position - 1)).lstrip(BLANKS).startswith(("#", "!")):
            position -= len(above) + 1
        return self._insert_lines(position, "", lines)

    def append(self, lines: Sequence[NewLine]) -> Splice:
        return self._insert_lines(len(self.text), "", lines)

    def _insert_lines(self, position: int, indent: str, lines: Sequence[NewLine]) -> Splice:
        """`position` is the start of a line, or the end of a file whose last line has no line end."""
        newline = self._newline_near(position)
        body = indent + self._joined(lines, indent, newline)
        text = newline + body if self.line_prefix(position) else body + newline
        return Splice(self.file, position, position, text)

    def _insert_within_line(self, position: int, indent: str, lines: Sequence[NewLine]) -> Splice:
        """Insert in the middle of a physical line. Two settings need a brace or a line end between them."""
        newline = self._newline_near(position)
        body = self._joined(lines, indent, newline)
        prefix = " " if self.text[position - 1] in "{}" else newline + indent
        is_last = self.text[position:].lstrip(BLANKS).startswith("}")
        suffix = "" if is_last or body.endswith("}") else newline
        return Splice(self.file, position, position, prefix + body + suffix)

    def _joined(self, lines: Sequence[NewLine], indent: str, newline: str) -> str:
        return (newline + indent).join(self.indent_unit * line.depth + line.text for line in lines)

    def _newline_near(self, position: int) -> str:
        end = self.text.rfind("\n", 0, position)
        if end < 0:
            end = self.text.find("\n", position)
        return "\r\n" if end > 0 and self.text[end - 1] == "\r" else "\n"

    @cached_property
    def indent_unit(self) -> str:
        """One level of indentation: that of the file's first indented line."""
        first = FIRST_INDENTATION.search(self.text)
        return DEFAULT_INDENT if first is None else first[1]

    def indent_of(self, line: LogicalLine) -> str:
        """Return the indentation of the physical line."""
        prefix_text = self.line_prefix(self.start_of(line))
        return prefix_text[: len(prefix_text) - len(prefix_text.lstrip(BLANKS))]

    def starts_line(self, line: LogicalLine) -> bool:
        return not self.line_prefix(self.start_of(line)).strip(BLANKS)

    def remove(self, entry: Entry) -> Splice:
        """Remove an entry. If no other code shares its physical lines, remove those, with a final comment."""
        start = self.start_of(entry.line)
        end = self.end_of(entry.last_line)
        prefix_text = self.line_prefix(start)
        rest = self.trailing_comment(end)
        line_start = start - len(prefix_text)
        if prefix_text.strip(BLANKS):
            return Splice(self.file, line_start + len(prefix_text.rstrip(BLANKS)), end)
        if rest is None:
            return self._remove_start_of_line(entry, start, end)
        # The file's last line has no line end, so remove the line end before the entry instead.
        if not rest.endswith("\n") and line_start > 0:
            line_start -= len(self._newline_near(line_start))
        return Splice(self.file, line_start, end + len(rest))

    def _remove_start_of_line(self, entry: Entry, start: int, end: int) -> Splice:
        """Remove an entry that starts a physical line on which more code follows.

        If that code is a `}`, it moves up to the end of the previous setting. This undoes
        `_insert_within_line`, which breaks the line when it adds a second setting to `{ weight 1 }`.
        """
        assert entry.parent is not None
        siblings = entry.parent.children
        index = siblings.index(entry)
        previous = siblings[index - 1] if index else None
        following = self.text[end:].lstrip(BLANKS)
        if previous and not previous.is_block and previous.file == entry.file and following.startswith("}"):
            end_of_previous = self.end_of(previous.line)
            if self.text[end_of_previous:start].isspace():
                return Splice(self.file, end_of_previous, end)
        return Splice(self.file, start, len(self.text) - len(following))
