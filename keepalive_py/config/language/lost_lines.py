"""Detect whether any line of a list block was lost, in the preprocessor or in the parser. Pure.

The parser uses this for access lists, where a lost line would change which clients are admitted.
"""

from __future__ import annotations

from keepalive_py.config.language.block_lines import BlockLines
from keepalive_py.config.language.diagnostics import Diagnostics, Span
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind

__all__ = ["LostLines"]


class LostLines:
    """A comparison of the diagnostics before and after a block.

    Create it after the block's first line, and call its methods after the block's end."""

    def __init__(self, lines: BlockLines, diagnostics: Diagnostics) -> None:
        self._lines = lines
        self._diagnostics = diagnostics
        self._last_before = diagnostics.last
        self._empty_includes_before = diagnostics.empty_includes

    def has_empty_include(self) -> bool:
        return self._diagnostics.empty_includes != self._empty_includes_before

    def cause(self, draft: Draft, entry: Kind) -> str:
        """Return why lines of the block may be lost, or "".

        The result is also "" if the block has an invalid line, because that line already marks the list as
        broken. `entry` is the type of the block's lines."""
        last = self._diagnostics.last
        closing = self._lines.last_brace
        if draft.invalid:
            return ""
        # Any new warning or error within the block may mean that a line was dropped.
        if last is not None and last is not self._last_before:
            return last.summary
        if self._lines.open_at_end is not None or closing is None or draft.where is None:
            return "its `}` is missing"
        return self._find_carriage_return(draft.where, closing.span) or self._find_entry_after_end(entry)

    def _find_carriage_return(self, head: Span, end: Span) -> str:
        """Look for a stray carriage return in the block.

        An editor may show it as a line break, but it does not end a line. So after a comment it hides the
        next entry. Carriage returns are reported when the file is opened, before the block is read, so this
        searches all diagnostics and not only the new ones."""
        for diagnostic in self._diagnostics:
            span = diagnostic.subject
            if diagnostic.code != "carriage-return" or span is None or span.file != head.file:
                continue
            # Beyond a limit, diagnostics are summed up in one "and N more" (`omitted`) with a single
            # position. If that position is before the block, the summary may still stand for lines inside the
            # block.
            if span.line <= end.line and (diagnostic.omitted or head.line <= span.line):
                return "a carriage return does not end a line"
        return ""

    def _find_entry_after_end(self, entry: Kind) -> str:
        """Look for a valid entry after the block's `}`, which suggests that the brace came too early."""
        following = self._lines.peek()
        if following is None:
            return ""
        try:
            entry.parse(following)
        except BadValue:
            return ""
        return f"`{following.keyword}` stands behind its `}}`"
