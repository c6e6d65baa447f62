"""Logical lines: the output of the preprocessor and the input of the parser. Pure.

keepalived's grammar is line based: after comments, definitions, sequences, conditions
and includes are dealt with, the text is a stream of logical lines, where every brace
outside double quotes stands alone (keepalived.conf(5)). The parser looks up in the schema
which keyword opens a block.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepalive_py.config.language.diagnostics import Span


@dataclass(frozen=True, slots=True)
class Word:
    """One word without its quotes. `span` is its position in the file; text from a definition has
    the position where the definition is used."""

    text: str
    span: Span


@dataclass(slots=True)
class LogicalLine:
    """A keyword with its arguments, or a single brace."""

    words: tuple[Word, ...]  # never empty
    raw: str  # the text before it was split, for keywords with shell-like quoting (see `quoting`)
    span: Span
    brace: str = ""  # `{` or `}` if the line is that brace, unquoted
    # If a `#` or `!` begins a comment in the middle of the last word, this is that comment. The parser then
    # warns that the value may be cut.
    cut_text: str = ""

    @property
    def keyword(self) -> str:
        return self.words[0].text

    @property
    def texts(self) -> list[str]:
        return [word.text for word in self.words]

    def text(self, index: int) -> str | None:
        """Word `index` as text, or None when the line is shorter."""
        return self.words[index].text if index < len(self.words) else None
