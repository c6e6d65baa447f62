"""Read the longer rules of keywords from config/keyword_details.toml."""

from __future__ import annotations

import tomllib
from functools import cache
from importlib.resources import files

from keepalive_py.config.tools.reference import WHOLE_BLOCK

__all__ = ["all_details", "details_of"]


@cache
def all_details() -> dict[str, dict[str, str]]:
    """Return the texts in Markdown, by block and keyword."""
    return tomllib.loads((files("keepalive_py.config") / "keyword_details.toml").read_text(encoding="utf-8"))


def details_of(block: str, keyword: str) -> str:
    """Return the text about a keyword of a block, or about the block that it opens, or ""."""
    details = all_details()
    return details.get(block, {}).get(keyword) or details.get(keyword, {}).get(WHOLE_BLOCK, "")
