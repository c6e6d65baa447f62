"""Values as a program gives and gets them: without the quotes that a file needs. Pure.

A keyword's `Kind` is the type of its value. `kind.write` spells a value as in a file, and `plain_value` turns
that spelling into what the editor takes:

| in the file | plain value |
|---|---|
| `regex "O K"` | `"O K"` |
| `status_code 200 204` | `"200 204"`, because the text cannot be taken for one word |
| `notify_up "/bin/log up" nobody` | `("/bin/log up", "nobody")` |
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lines import LogicalLine, Word
from keepalive_py.config.language.quoting import regex_words, shell_words
from keepalive_py.config.schema.declarations import BadValue, Kind
from keepalive_py.config.schema.value_types import RegexLine, ScriptLine
from keepalive_py.config.secret import HIDDEN

__all__ = ["WholePercent", "inner_kind", "line_of", "plain_entry", "plain_value", "words_meant"]

WORD: Final = re.compile(r'"([^"]*)"|([^\s"]+)', re.ASCII)
NOWHERE: Final = Span(Origin(""), 1)

Plain = str | tuple[str, ...]


class WholePercent(int):
    """A share as `settings` has it. The editor writes it with `%`, because a bare 1 means 100%."""


def inner_kind(kind: Kind) -> Kind:
    """Return a kind without the wrappers for secrets and severities."""
    while isinstance(inner := getattr(kind, "kind", None), Kind):
        kind = inner
    return kind


def line_of(words: Sequence[str]) -> LogicalLine:
    """Return a line with these words, for a kind to parse."""
    return LogicalLine(tuple(Word(word, NOWHERE) for word in words), " ".join(words), NOWHERE)


def words_meant(kind: Kind, text: str) -> list[str]:
    """Return the words that one text stands for. It is split only if it cannot be one word of this kind."""
    words = text.split()
    if inner_kind(kind).IS_TEXT or kind.WORDS == 1 or len(words) == 1:
        return [text]
    if not words:
        return []
    try:
        kind.parse(line_of(["keyword", text]))
    except BadValue:
        return words
    return [text]


def plain_value(kind: Kind, written: str) -> Plain:
    """Return the value that is `written` after a keyword in a file."""
    kind = inner_kind(kind)
    if isinstance(kind, RegexLine) and written != HIDDEN:
        words = regex_words(f"keyword {written}")[1:]
    elif isinstance(kind, ScriptLine):
        words = shell_words(f"keyword {written}")[1:]
    else:
        words = _unquoted(written)
    text = " ".join(words)
    return text if HIDDEN in text or words_meant(kind, text) == words else tuple(words)


def plain_entry(written: str) -> Plain:
    """Return an entry of a list, such as an address with its options."""
    words = _unquoted(written)
    text = " ".join(words)
    return text if text.split() == words else tuple(words)


def _unquoted(written: str) -> list[str]:
    return [quoted or bare for quoted, bare in WORD.findall(written)]
