"""Which known word a misspelt one was meant to be. Pure."""

from __future__ import annotations

import difflib
from collections.abc import Iterable
from typing import Final

__all__ = ["LOOSE", "nearest"]

# The least similarity of two words: that of one wrong letter in four, or in three.
CLOSE: Final = 0.75
LOOSE: Final = 0.66


def nearest(name: str, candidates: Iterable[str], similarity: float = CLOSE) -> str | None:
    """Return the most similar candidate of about the same length, or None if none is similar enough."""
    as_long = [each for each in candidates if abs(len(each) - len(name)) <= max(1, len(each) // 3)]
    if not as_long:  # difflib would still index the name, which may be a line of many megabytes
        return None
    matches = difflib.get_close_matches(name, as_long, 1, similarity if len(name) > 3 else LOOSE)
    return matches[0] if matches else None
