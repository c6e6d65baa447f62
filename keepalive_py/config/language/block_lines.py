"""The lines of a text, with its braces compared to the blocks that are open. Pure.

Structure is keepalived's (keepalived.conf(5), and as observed): a keyword that opens a block
wants `{` next; what is unknown is skipped line by line, so the content of an unknown *block* is
read as keywords of the block around it, whose end its `}` then is. We read the same, because the
table must be the same, but report the root cause once and count what follows from it.
"""

from __future__ import annotations

from collections.abc import Iterable

from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.parser_diagnostics import ParserDiagnostics
from keepalive_py.config.schema.declarations import Draft
from keepalive_py.config.schema.registry import Grammar

__all__ = ["BlockLines"]


class BlockLines:
    """Hands out the lines one by one.

    `depth` counts the braces of the text, `open` has the blocks that the parser is in. They differ
    while the text is astray: after an unknown block, a stray or a missing `{`.
    """

    def __init__(self, lines: Iterable[LogicalLine], remarks: ParserDiagnostics) -> None:
        self.remarks = remarks
        self.depth = 0
        self.open: list[Draft] = []
        self.open_at_end: tuple[Draft, ...] | None = None
        self.is_astray = False
        self.last_brace: LogicalLine | None = None
        self.outermost_brace: Span | None = None
        self._lines = iter(lines)
        self._pushed_back: LogicalLine | None = None
        self._lost_lines = 0

    def next(self) -> LogicalLine | None:
        """Return the next line; None at the end."""
        line = self._pushed_back
        if line is not None:
            self._pushed_back = None
            return line
        line = next(self._lines, None)
        if line is None and self.open_at_end is None:
            self.open_at_end = tuple(self.open)
        if line is not None and line.brace:
            self._count(line)
        return line

    def peek(self) -> LogicalLine | None:
        """Return the next line without taking it."""
        self._pushed_back = self.next()
        return self._pushed_back

    def skip_braces(self) -> None:
        """Take the `{` of a block whose further lines the reader skips, `}` included."""
        self.next()
        self.depth -= 1

    @property
    def is_level(self) -> bool:
        """Whether the text is outside of all blocks."""
        return not (self.depth or self.open or self.is_astray)

    def _count(self, line: LogicalLine) -> None:
        self.last_brace = line
        if self.depth == 0:
            self.outermost_brace = line.span
        self.depth += 1 if line.brace == "{" else -1
        if self.depth < 0:
            self.depth = 0
            if not self.is_astray:
                self.remarks.extra_brace(line)
                self.is_astray = True

    def take_brace(self, draft: Draft, *, is_required: bool = True) -> bool:
        """Read the `{` of a block, if it comes next."""
        line = self._pushed_back = self.next()
        if line is not None and line.keyword == "{":
            self._pushed_back = None
            return True
        if line is not None and is_required:
            self.miss_brace(line, draft)
        return False

    def miss_brace(self, line: LogicalLine, draft: Draft) -> None:
        """Report that `line` comes where the `{` of a block is missing."""
        if not self.is_astray:
            self.remarks.no_brace(line, draft)
            self.is_astray = True

    def skip_block(self, draft: Draft) -> None:
        """Skip a block whose head line is invalid."""
        deeper = 1 if self.take_brace(draft) else 0
        while deeper and (line := self.next()) is not None:
            deeper += {"{": 1, "}": -1}.get(line.brace, 0)

    def skip_unknown(self, line: LogicalLine, draft: Draft, grammar: Grammar) -> None:
        """Report a line that no keyword of the block fits, or count it while the text is astray."""
        word = line.keyword
        if self.is_astray:
            self._lost_lines += 1
        elif word == "{":
            self.remarks.stray_brace(line, draft)
            self.is_astray = True
        elif word == "}":
            self.remarks.extra_brace(line)
        elif self.take_brace(draft, is_required=False):
            self.remarks.unknown_block(line, draft, grammar)
            self.is_astray = True
        else:
            self.remarks.unknown_keyword(line, draft, grammar.title, grammar.current_names)

    def recover(self, line: LogicalLine) -> None:
        """End the state of being astray where braces and blocks agree again."""
        if self.depth != len(self.open) or line.brace:
            return
        self.is_astray = False
        if self._lost_lines:
            self.remarks.back_on_track(line, self._lost_lines)
        self._lost_lines = 0
