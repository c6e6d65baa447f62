"""Hide secrets in the text of configuration files. Pure.

The text is searched for the names of keywords, because lines that a condition or a comment disables hold
secrets too. A keyword that is secret in one block is therefore hidden in every block: the `key` of
`auth_hmac`, and also that of `SSL`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Final

from keepalive_py.config.build import language
from keepalive_py.config.secret import HIDDEN

__all__ = ["has_secret", "redact", "secret_keywords"]

# Those of checkers, which this package cannot import.
CHECK_SECRETS: Final = ("http_body", "http_header", "password", "secret_option", "send")
# A value ends with its line; a backslash at the end continues it (keepalived.conf(5)).
_VALUE: Final = r"((?:[^\n]*\\\n)*[^\n]*)"
_NO_SECRET: Final = r"\{|\d+[ \t]+file[ \t]+\S"  # a block, and `password ID file PATH`
# The text of the line before a keyword: nothing but marks of a comment, or a brace at its end. In a line that
# begins with a definition, a condition or a sequence ($, @, ~), a keyword may be anywhere.
_BEFORE_KEYWORD: Final = re.compile(r"""[ \t#!]*(?:[$@~].*[ \t=])?"?|.*[{}][ \t]*"?""")
_REFERENCE: Final = re.compile(r"\$\{?(\w+)")

Span = tuple[int, int]


@cache
def secret_keywords() -> frozenset[str]:
    """Return the names of all keywords that are declared with `secret=True`."""
    names: set[str] = set(CHECK_SECRETS)
    grammars = [language({}).top]
    for grammar in grammars:
        grammars.extend(grammar.blocks.values())
        for name, keyword in grammar.keywords.items():
            if keyword.secret:
                names.add(name)
    return frozenset(names)


@cache
def _patterns() -> tuple[re.Pattern[str], ...]:
    """Return a pattern for each secret keyword. Each begins with a literal, so that the search takes 0.3 s
    for 5 MB; one pattern for all took 8 s."""
    return tuple(re.compile(rf'{name}"?[ \t]+(?!{_NO_SECRET}){_VALUE}') for name in sorted(secret_keywords()))


def _find_values(text: str) -> Iterator[Span]:
    for pattern in _patterns():
        for match in pattern.finditer(text):
            line_start = text.rfind("\n", 0, match.start()) + 1
            if _BEFORE_KEYWORD.fullmatch(text, line_start, match.start()):
                yield match.span(1)


def has_secret(text: str) -> bool:
    """Tell whether a secret keyword has a value in `text`."""
    return any(True for _ in _find_values(text))


def redact(texts: Mapping[str, str]) -> dict[str, str]:
    """Hide the values of secret keywords, and the definitions (`$NAME=`) that they use, in all texts."""
    spans = {path: list(_find_values(text)) for path, text in texts.items()}
    values = [text[start:end] for path, text in texts.items() for start, end in spans[path]]
    for name in {name for value in values for name in _REFERENCE.findall(value)}:
        definition = re.compile(rf"\${name}[ \t]*={_VALUE}")
        for path, text in texts.items():
            spans[path] += [match.span(1) for match in definition.finditer(text)]
    return {path: _hide(text, sorted(spans[path])) for path, text in texts.items()}


def _hide(text: str, spans: Iterable[Span]) -> str:
    parts, position = [], 0
    for start, end in spans:
        if start >= position:  # else it is part of the one before
            parts += [text[position:start], HIDDEN]
            position = end
    return "".join([*parts, text[position:]])
