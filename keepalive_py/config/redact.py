"""Hide secrets in the text of configuration files. Pure.

The text is searched for the names of keywords, because lines that a condition or a comment disables hold
secrets too. A keyword that is secret in one block is therefore hidden in every block: the `key` of
`auth_hmac`, and also that of `SSL`. So is a word that looks like a mistyped one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, lru_cache
from typing import Final

from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.secret import HIDDEN

__all__ = ["SECRET_KEYWORDS", "has_secret", "redact"]

# Those with `secret=True`. This package cannot import the checkers, so a test compares it with them.
SECRET_KEYWORDS: Final = (
    "auth_pass", "header", "http_body", "http_header", "key", "password", "secret_option", "send", "url",
)  # fmt: skip
_USUAL_NAMES: Final = ("pass", "pw", "pwd", "secret", "token")  # of a password in other programs
_DISTINCT_LENGTH: Final = 8  # no other word begins with a keyword that is so long, except before a `_`
# A value ends with its line. A backslash at the end continues it (keepalived.conf(5)), and so may a quote
# that is still open.
_VALUE: Final = r'((?:[^\n]*\\\r?\n|[^\n"]*"[^\n"]*\n(?=[^\n"]*"[^\n"]*$))*[^\n]*)'
# A brace of a block, and `password ID file PATH`.
_NO_SECRET: Final = r"[{}](?:\s|$)|\{[a-z_]+[ \t]|\{\}|\d+[ \t]+file[ \t]+\S"
_FIRST_WORD: Final = re.compile(r'(?:^|[{}])[ \t]*"?([A-Za-z_-]++)', re.MULTILINE)
# What follows a first word: perhaps a sign as in other formats, and a value that may be on the next line.
_AFTER_WORD: Final = re.compile(rf'"?[\s:=]*+(?!{_NO_SECRET}|\Z){_VALUE}', re.MULTILINE)
# The text of the line before a keyword: nothing but marks of a comment, or a brace at its end. In a line that
# begins with a definition, a condition or a sequence ($, @, ~), a keyword may be anywhere.
_BEFORE_KEYWORD: Final = re.compile(r"""[ \t#!]*(?:[$@~].*[ \t=])?"?|.*[{}][ \t]*"?""")
_REFERENCE: Final = re.compile(r"\$\{?(\w+)")

Span = tuple[int, int]


@cache
def _patterns() -> tuple[re.Pattern[str], ...]:
    """Return a pattern for each secret keyword. Each begins with a literal, so that the search takes 0.3 s
    for 5 MB; one pattern for all took 8 s."""
    patterns = (rf'{name}"?[ \t]++(?!{_NO_SECRET}){_VALUE}' for name in SECRET_KEYWORDS)
    return tuple(re.compile(pattern, re.MULTILINE) for pattern in patterns)


@lru_cache(maxsize=1024)
def _length_of_keyword(word: str) -> int:
    """Return how many characters of a word stand for a secret keyword, in any spelling; 0 if none do."""
    lowered = word.lower()
    for name in SECRET_KEYWORDS:
        if len(name) >= _DISTINCT_LENGTH and lowered.startswith(name):
            return 0 if lowered.startswith(f"{name}_") else len(name)
    is_similar = lowered in _USUAL_NAMES or nearest(lowered, SECRET_KEYWORDS) is not None
    return len(word) if is_similar else 0


def _find_values(text: str) -> Iterator[Span]:
    for pattern in _patterns():
        for match in pattern.finditer(text):
            line_start = text.rfind("\n", 0, match.start()) + 1
            if _BEFORE_KEYWORD.fullmatch(text, line_start, match.start()):
                yield match.span(1)
    for word in _FIRST_WORD.finditer(text):
        length = _length_of_keyword(word[1])
        if length and (value := _AFTER_WORD.match(text, word.start(1) + length)):
            yield value.span(1)


def has_secret(text: str) -> bool:
    """Tell whether a secret keyword has a value in `text`."""
    return any(True for _ in _find_values(text))


def redact(texts: Mapping[str, str]) -> dict[str, str]:
    """Hide the values of secret keywords, and the definitions (`$NAME=`) that they use, in all texts."""
    spans = {path: list(_find_values(text)) for path, text in texts.items()}
    values = [text[start:end] for path, text in texts.items() for start, end in spans[path]]
    for name in {name for value in values for name in _REFERENCE.findall(value)}:
        definition = re.compile(rf"\${name}[ \t]*={_VALUE}", re.MULTILINE)
        for path, text in texts.items():
            spans[path] += [match.span(1) for match in definition.finditer(text)]
    return {path: _hide(text, sorted(set(spans[path]))) for path, text in texts.items()}


def _hide(text: str, spans: Iterable[Span]) -> str:
    parts, position = [], 0
    for start, end in spans:
        if start >= position:  # else it is part of the one before
            parts += [text[position:start], HIDDEN]
            position = end
    return "".join([*parts, text[position:]])
