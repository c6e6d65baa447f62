"""The lexer: split one line of text into words and braces, and remove its comment. Pure.

There are two paths. The general one works on a `Text`, which tracks the column of each character through all
replacements. The fast one (`PLAIN`, `plain_parts`, `PlainLine`) is for lines that need no preprocessing.

Both turn the physical line `url { path "/a b" }  # note` into four logical lines:

    ["url"]   ["{"]   ["path", "/a b"]   ["}"]

The rules are keepalived's (keepalived.conf(5); lib/parser.c of 2.4). Text is decoded as
UTF-8 where it is that; any other byte becomes a lone surrogate and survives unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import repeat

from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lines import LogicalLine, Word

__all__ = [
    "BLANKS",
    "PLAIN",
    "PhysicalLine",
    "PlainLine",
    "PlainPart",
    "Text",
    "cuts_word",
    "logical_line",
    "plain_parts",
    "split_brace",
    "uncomment",
]

BLANKS = " \t\r\n\v\f"

# Matches the start of a line, up to a comment or to a character that needs preprocessing. That part only has
# to be split at quotes, braces and blanks.
PLAIN = re.compile(
    r'[^#!"$~@\\\0]*'  # unquoted text
    r'(?:"[^"$~@\\\0]*"'  # a quoted text, in which `#` and `!` begin no comment
    r'[^#!"$~@\\\0]*)*'  # and the unquoted text after it
)
_PLAIN_PART = re.compile(
    r"[{}]"  # a brace, or
    r'|(?:[^ \t\r\n\v\f"{}]|"[^"]*")'  # the start of a word
    r'(?:[^"{}]+|"[^"]*")*'  # and the text up to the next unquoted brace
)
_PLAIN_WORD = re.compile(r""""[^"]*"|[^ \t\r\n\v\f"]+""")
_WORD = re.compile(
    r"[ \t\r\n\v\f]+"
    r'|"(?P<quoted>[^"]*)"'
    r'|(?P<bare>[^ \t\r\n\v\f"]+)'
    r'|(?P<unclosed_quote>")'
)
# The text up to the first brace outside double quotes.
_BEFORE_BRACE = re.compile(r"""(?:[^"{}]|"[^"]*(?:"|$))*""")
_COMMENT_MARKS = re.compile(r"""["#!\\]""")


@dataclass(frozen=True, slots=True)
class Text:
    """Text with the columns of the physical line that each character came from.

    `starts` and `ends` are as long as `text`. Text that replaces a reference (`$NAME`) has the columns of
    that reference.
    """

    text: str
    starts: Sequence[int]
    ends: Sequence[int]

    @classmethod
    def of_line(cls, line: str) -> Text:
        return cls(line, range(1, len(line) + 1), range(2, len(line) + 2))

    @classmethod
    def at(cls, text: str, span: Span) -> Text:
        """Return `text` with every character at the position `span`."""
        return cls(text, [span.column] * len(text), [span.end_column] * len(text))

    def __len__(self) -> int:
        return len(self.text)

    def cut(self, start: int, end: int | None = None) -> Text:
        return Text(self.text[start:end], self.starts[start:end], self.ends[start:end])

    def joined(self, other: Text) -> Text:
        return Text(self.text + other.text, [*self.starts, *other.starts], [*self.ends, *other.ends])

    def without(self, index: int) -> Text:
        """Return the text without the character at `index`."""
        return self.replace(index, index + 1, "")

    def replace(self, start: int, end: int, new: str) -> Text:
        return Text(
            self.text[:start] + new + self.text[end:],
            [*self.starts[:start], *repeat(self.starts[start], len(new)), *self.starts[end:]],
            [*self.ends[:start], *repeat(self.ends[end - 1], len(new)), *self.ends[end:]],
        )

    def strip(self) -> Text:
        start = len(self.text) - len(self.text.lstrip(BLANKS))
        return self.cut(start, max(start, len(self.text.rstrip(BLANKS))))


@dataclass(frozen=True, slots=True)
class PhysicalLine:
    """The position of the physical line that is being read. It converts parts of a `Text` into spans."""

    origin: Origin
    line: int

    def span(self, column: int, end_column: int) -> Span:
        return Span(self.origin, self.line, column, end_column)

    def whole(self, text: Text) -> Span:
        return self.part(text, 0, len(text))

    def part(self, text: Text, start: int, end: int) -> Span:
        """Return the position of `text[start:end]`; of an empty part, the end of the text."""
        if start < min(end, len(text)):
            return self.span(text.starts[start], text.ends[min(end, len(text)) - 1])
        after = text.ends[-1] if text.text else 1
        return self.span(after, after)


def uncomment(text: Text) -> tuple[Text, Text | None]:
    r"""Remove the comment and the outer blanks, and resolve `\#` and `\!`.

    Return the result, and the text from an unclosed double quote on, or None if all quotes are closed. Double
    quotes protect `#` and `!`; single quotes do not. A character after a backslash does not open or close a
    quote.
    """
    open_quote_at: int | None = None
    index = 0
    while mark := _COMMENT_MARKS.search(text.text, index):
        index = mark.start()
        if mark.group() == '"':
            open_quote_at = index if open_quote_at is None else None
        elif mark.group() == "\\":
            following = text.text[index + 1 : index + 2]
            if following not in {"#", "!"}:
                # Skip the escaped character.
                index += 1
            elif open_quote_at is None:
                # Drop the backslash. The `#` or `!` moves to `index`, so the step below skips it.
                text = text.without(index)
        elif open_quote_at is None:
            return text.cut(0, index).strip(), None
        index += 1
    return text.strip(), None if open_quote_at is None else text.cut(open_quote_at)


def cuts_word(line: str, end: int) -> bool:
    """Tell whether a comment begins within a word: true for `path /a#b`, false for `path /a #b`.

    `end` is the length of the line without its comment.
    """
    return 0 < end < len(line) and line[end] in "#!" and line[end - 1] not in BLANKS + '"{}'


def split_brace(text: Text) -> tuple[Text, Text, Text]:
    """Split at the first brace outside double quotes: text before it, the brace, the rest."""
    matched = _BEFORE_BRACE.match(text.text)
    end = matched.end() if matched else 0
    return text.cut(0, end).strip(), text.cut(end, end + 1), text.cut(end + 1).strip()


def logical_line(text: Text, physical: PhysicalLine) -> tuple[LogicalLine | None, Text | None]:
    """Split a text into words. Return the logical line, or None if it has no words; and the text from an
    unclosed quote on, or None."""
    words: list[Word] = []
    unclosed = None
    for match in _WORD.finditer(text.text):
        quoted, bare, quote = match.groups()
        if quote:
            unclosed = text.cut(match.start())
            break
        if quoted is not None or bare:
            words.append(Word(bare or quoted or "", physical.part(text, *match.span())))
    if not words:
        return None, unclosed
    return LogicalLine(tuple(words), text.text, physical.whole(text)), unclosed


def brace_line(brace: Text, physical: PhysicalLine) -> LogicalLine:
    span = physical.whole(brace)
    return LogicalLine((Word(brace.text, span),), brace.text, span, brace.text)


# A logical line without its file and line number: text, words, brace, first column and end column.
# The line `weight 3` gives ("weight 3", ["weight", "3"], "", 1, 9).
PlainPart = tuple[str, list[str], str, int, int]


class PlainLine(LogicalLine):
    """A logical line from the fast path.

    The positions of its words are computed only on demand, because computing them for every line took half of
    the parsing time. Equal lines share one list `texts`, so do not modify it."""

    __slots__ = ("keyword", "texts")
    keyword: str
    texts: list[str]

    def __init__(self, part: PlainPart, origin: Origin, number: int) -> None:
        self.raw, self.texts, self.brace, column, end_column = part
        self.span = Span(origin, number, column, end_column)
        self.keyword = self.texts[0]
        self.cut_text = ""  # set only if a comment begins within the last word; see `cuts_word`

    @property
    def words(self) -> tuple[Word, ...]:  # type: ignore[override]
        span = self.span
        spans = [
            Span(span.origin, span.line, span.column + match.start(), span.column + match.end())
            for match in _PLAIN_WORD.finditer(self.raw)
        ]
        return tuple(map(Word, self.texts, spans))

    def text(self, index: int) -> str | None:
        return self.texts[index] if index < len(self.texts) else None


def plain_parts(line: str) -> list[PlainPart]:
    """Split a line that `PLAIN` matches at its braces, and each part into words."""
    parts = []
    for match in _PLAIN_PART.finditer(line):
        raw = match.group().rstrip(BLANKS)
        column = match.start() + 1
        texts = _PLAIN_WORD.findall(raw)
        if '"' in raw:
            texts = [text.strip('"') for text in texts]
        brace = raw if raw in ("{", "}") else ""
        parts.append((raw, texts, brace, column, column + len(raw)))
    return parts
