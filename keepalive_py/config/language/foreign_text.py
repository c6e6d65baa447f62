"""Notice text that is no configuration, such as an included log or a sequence that has run wild. Pure.

The parser skips a line that it cannot use, and goes on. That takes long for a million lines, and helps
nobody. So after MAX_UNUSABLE_LINES such lines in a row, the reader drops the rest of their sequence or
definition. It drops the rest of their file only if none of its lines was usable: a real configuration is read
to its end, however many mistakes it has.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, ExitClass, Grade, Severity, Span
from keepalive_py.config.language.lines import LogicalLine

__all__ = ["MAX_UNUSABLE_LINES", "ForeignText"]

MAX_UNUSABLE_LINES: Final = 5000


class ForeignText:
    """A count of the unusable lines in a row.

    `abandon(span, with_file)` is `LineReader.abandon`.
    """

    def __init__(self, diagnostics: Diagnostics, abandon: Callable[[Span, bool], bool]) -> None:
        self._diagnostics = diagnostics
        self._abandon = abandon
        self._previous: LogicalLine | None = None
        self._current: LogicalLine | None = None
        self._last_unusable: LogicalLine | None = None
        self._count = 0
        self._configurations: set[str] = set()  # files that are known to have a usable line

    def begin(self, line: LogicalLine) -> None:
        """Call this for each line that the parser is about to use."""
        self._previous = self._current
        self._current = line

    def count_unusable(self, line: LogicalLine) -> None:
        if self._previous is not None and self._previous is not self._last_unusable:
            self._configurations.add(self._previous.span.file)
            self._count = 0
        self._last_unusable = line
        self._count += 1
        if self._count < MAX_UNUSABLE_LINES:
            return
        self._count = 0
        if self._abandon(line.span, line.span.file not in self._configurations):
            self._diagnostics.add(_not_a_configuration(line.span))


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
