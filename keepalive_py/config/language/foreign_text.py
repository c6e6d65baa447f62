"""Notice text that is no configuration, such as an included log or a sequence that has run wild. Pure.

The parser skips a line that it cannot use, and goes on. That takes long for a million lines, and helps
nobody. So after MAX_UNUSABLE_LINES such lines in a row, the reader drops the rest of their sequence or
definition. It drops the rest of their file only if none of its lines was usable, and none begins with a
keyword: a real configuration is read to its end, however many mistakes it has.
"""

from __future__ import annotations

import re
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, ExitClass, Grade, Severity, Span
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.preprocess.line_reader import LineReader
from keepalive_py.config.schema.registry import Grammar

__all__ = ["MAX_UNUSABLE_LINES", "ForeignText"]

MAX_UNUSABLE_LINES: Final = 5000
# The start of a line: the end of a block, something for the preprocessor, or else a word.
_START: Final = re.compile(r"\s*(?:[}$~@]|include|(?P<word>\w+)(?![^\s{]))")


class ForeignText:
    """A count of the unusable lines in a row. `top` is the grammar of the top level."""

    def __init__(self, diagnostics: Diagnostics, reader: LineReader, top: Grammar) -> None:
        self._diagnostics = diagnostics
        self._reader = reader
        self._top = top
        self._previous: LogicalLine | None = None
        self._current: LogicalLine | None = None
        self._last_unusable: LogicalLine | None = None
        self._count = 0
        self._configurations: set[str] = set()  # files that are known to have a usable line

    def begin(self, line: LogicalLine) -> None:
        """Call this for each line that the parser is about to use."""
        self._previous = self._current
        self._current = line

    def count_unusable(self, line: LogicalLine, grammar: Grammar | None = None) -> None:
        """`grammar` is that of the block in which the line is no keyword."""
        if self._previous is not None and self._previous is not self._last_unusable:
            self._configurations.add(self._previous.span.file)
            self._count = 0
        self._last_unusable = line
        self._count += 1
        if self._count < MAX_UNUSABLE_LINES:
            return
        self._count = 0
        file = line.span.file
        if file not in self._configurations and self._has_keyword(line, grammar or self._top):
            self._configurations.add(file)
        if self._reader.abandon(line.span, file not in self._configurations):
            self._diagnostics.add(_not_a_configuration(line.span))

    def _has_keyword(self, line: LogicalLine, grammar: Grammar) -> bool:
        """Search the whole file of `line`, which takes far less time than parsing it."""
        starts = filter(None, map(_START.match, self._reader.source_lines(line) or ()))
        words = {start["word"] for start in starts}
        return any(word is None or grammar.find(word) or self._top.find(word) for word in words)


def _not_a_configuration(subject: Span) -> Diagnostic:
    return Diagnostic(
        Severity.ERROR,
        "not-text",
        f"{MAX_UNUSABLE_LINES} unusable lines in a row; the rest of their file or expansion is not read",
        subject,
        notes=("correct the `include`, sequence or definition that brings them",),
        exit_class=ExitClass.GENERAL,
        grade=Grade.MISREAD,
    )
