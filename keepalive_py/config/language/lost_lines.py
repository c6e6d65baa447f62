"""Whether a block of lines was read whole, whichever stage may have dropped one. Pure."""

from __future__ import annotations

from keepalive_py.config.language.block_lines import BlockLines
from keepalive_py.config.language.diagnostics import Diagnostics, Span
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind

__all__ = ["LostLines"]


class LostLines:
    """Create it after the head of the block, and ask it after the end."""

    def __init__(self, lines: BlockLines, diagnostics: Diagnostics) -> None:
        self._lines, self._diagnostics = lines, diagnostics
        self._last, self._empty_includes = diagnostics.last, diagnostics.empty_includes

    def has_empty_include(self) -> bool:
        return self._diagnostics.empty_includes != self._empty_includes

    def cause(self, draft: Draft, entry: Kind) -> str:
        """Return why lines may be lost; "" if none is, or if the block has an invalid line anyway."""
        last, closing = self._diagnostics.last, self._lines.last_brace
        if draft.invalid:
            return ""
        if last is not None and last is not self._last:
            return last.summary
        if self._lines.open_at_end is not None or closing is None or draft.where is None:
            return "its `}` is missing"
        return self._carriage_return(draft.where, closing.span) or self._early_end(entry)

    def _carriage_return(self, head: Span, end: Span) -> str:
        """One in a comment hides the rest of its line. It was reported when its file was opened."""
        for each in self._diagnostics:
            place = each.subject if each.code == "carriage-return" else None
            if (
                place
                and place.file == head.file
                and place.line <= end.line
                and (each.omitted or head.line <= place.line)
            ):
                return "a carriage return does not end a line"
        return ""

    def _early_end(self, entry: Kind) -> str:
        if (following := self._lines.peek()) is None:
            return ""
        try:
            entry.parse(following)
        except BadValue:
            return ""
        return f"`{following.keyword}` stands behind its `}}`"
