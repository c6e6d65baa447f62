"""The logical lines of a text as a tree, by their braces. Pure.

A logical line is a setting or a single brace, as the parser reads it; a physical line can have several.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lines import LogicalLine

__all__ = ["Entry", "outline"]


class Entry:
    """A line, with the block that it opens, if any. The top level of a file is an entry without a parent.

    `opening` and `closing` are the braces of the block. `closing` is also None if the brace is missing.
    """

    __slots__ = ("children", "closing", "line", "opening", "parent")

    def __init__(self, line: LogicalLine, parent: Entry | None) -> None:
        self.line = line
        self.parent = parent
        self.opening: LogicalLine | None = None
        self.closing: LogicalLine | None = None
        self.children: list[Entry] = []

    @property
    def keyword(self) -> str:
        return self.line.keyword

    @property
    def file(self) -> str:
        return self.line.span.file

    @property
    def is_block(self) -> bool:
        return self.opening is not None

    @property
    def last_line(self) -> LogicalLine:
        return self.closing or self.line

    def named(self, *keywords: str) -> list[Entry]:
        return [child for child in self.children if child.keyword in keywords]

    def descendants(self) -> Iterator[Entry]:
        for child in self.children:
            yield child
            yield from child.descendants()


def outline(path: str, lines: Iterable[LogicalLine]) -> Entry:
    """Return the top level of the file at `path`, with the lines of its includes in their places."""
    # `block` is the innermost open block. A `}` at the top level is ignored.
    top = block = Entry(LogicalLine((), "", Span(Origin(path), 1)), None)
    for line in lines:
        if not line.brace:
            block.children.append(Entry(line, block))
        elif line.brace == "{":
            # No keyword stands before this brace, so the brace itself becomes the entry.
            if not block.children or block.children[-1].is_block:
                block.children.append(Entry(line, block))
            block = block.children[-1]
            block.opening = line
        elif block.parent is not None:
            block.closing = line
            block = block.parent
    return top
