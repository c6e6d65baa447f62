"""Hide secrets in the text of configuration files. Pure.

The search is textual and does not use the parser, because lines that a condition or a comment disables hold
secrets too. A keyword that is secret in one block is therefore hidden in every block: the `key` of
`auth_hmac`, and also the `key` of `SSL`. The value is also hidden after a word that looks like a mistyped
secret keyword, or like another program's name for a password. The parser's messages use the same search.

The search has two steps. `_as_keyword` rates how much each word looks like a secret keyword (`_Likeness`).
`_find_values` then decides by the word's position whether it counts, so that prose stays readable:

    pasword abc          hidden: a typo of a long keyword counts anywhere
    # key abc            hidden: a setting that is commented out
    # the key is new     shown: an ordinary word amid a comment
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Final

from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.secret import HIDDEN

__all__ = ["SECRET_KEYWORDS", "has_secret", "redact"]

# The keywords with `secret=True`. This package cannot import the checkers, so a test keeps the list complete.
SECRET_KEYWORDS: Final = (
    "auth_pass", "header", "http_body", "http_header", "key", "password", "secret_option", "send", "url",
)  # fmt: skip
_USUAL_NAMES: Final = ("auth", "pass", "pw", "pwd", "secret", "token")  # of a password in other programs
_USUAL_ENDINGS: Final = ("authorization", "passwd", "password", "requirepass", "_pass", "_header")
# A keyword of at least this length is unmistakable. A word that begins with it is that keyword with its value
# glued on, unless a `_` follows, as in `password_file`.
_DISTINCT_LENGTH: Final = 8
# A value ends with its line. It continues on the next line after a final backslash (keepalived.conf(5)), or
# if it has an open quote that the next line closes.
_VALUE: Final = r'((?:[^\n]*\\\r?\n|[^\n"]*"[^\n"]*\n(?=[^\n"]*"[^\n"]*$))*[^\n]*)'
# What is not a secret after such a keyword: the brace of a block, and `password ID file PATH`.
_NO_SECRET: Final = r"[{}](?:\s|$)|\{[a-z_]+[ \t]|\{\}|\d+[ \t]+file[ \t]+\S"
# A word that could be a keyword: it begins the text, or follows a blank or a separator.
_WORD: Final = re.compile(r"""(?<![^\s{};=#!"'])[A-Za-z][A-Za-z_-]*+""")
# What follows a keyword: an optional `:` or `=` as in other formats, and a value. If the keyword is the first
# word of its line, the value may be on the next line.
_AFTER_FIRST_WORD: Final = re.compile(rf"""["']?[\s:=]*+(?!{_NO_SECRET}|\Z){_VALUE}""", re.MULTILINE)
_AFTER_WORD: Final = re.compile(rf"""["']?(?:[^\S\r\n]|[:=])++(?!{_NO_SECRET}|\r?$){_VALUE}""", re.MULTILINE)
# The text of the line before its first word: perhaps a condition, or anything up to a brace.
_BEFORE_FIRST_WORD: Final = re.compile(r"""(?:.*[{}])?[ \t]*(?:@\S+[ \t]+)?["']?""")
# Matches the text before a word if that word may be a setting, and is not prose. That text is one of these:
# - Comment marks and blanks, optionally followed by text that ends with a brace.
# - Text that begins with a definition, a condition or a sequence ($, @, ~). A keyword may be anywhere in it.
# - Text in which no comment has begun and no quote is open.
_BEFORE_SETTING: Final = re.compile(r"""[ \t#!]*(?:[$@~].*|.*[{}][ \t]*)?["']?|(?:[^#!"]|"[^"]*")*+""")
_REFERENCE: Final = re.compile(r"\$\{?(\w+)")

Span = tuple[int, int]


class _Likeness(enum.Enum):
    """How much a word looks like a secret keyword. The value says where such a word counts as one."""

    FAINT = "a typo of a short keyword, or the start of a sentence: as the first word of a line"
    ORDINARY = "also a word of prose: not amid a comment or a quoted text"
    DISTINCT = "anywhere"


@lru_cache(maxsize=4096)
def _as_keyword(word: str) -> tuple[int, _Likeness] | None:
    """Return how many characters of `word` spell a secret keyword, and how closely; or None for other
    words."""
    lowered = word.lower()
    for name in SECRET_KEYWORDS:
        if len(name) >= _DISTINCT_LENGTH and lowered.startswith(name):
            if lowered.startswith(f"{name}_"):
                return None
            return len(name), _Likeness.DISTINCT
    if lowered in SECRET_KEYWORDS or lowered in _USUAL_NAMES:
        # A capitalized word such as "Key" is more likely the start of a sentence.
        return len(word), _Likeness.FAINT if word.istitle() else _Likeness.ORDINARY
    meant = nearest(lowered, SECRET_KEYWORDS) or ""
    if len(meant) >= _DISTINCT_LENGTH or lowered.endswith(_USUAL_ENDINGS):
        return len(word), _Likeness.DISTINCT
    return (len(word), _Likeness.FAINT) if meant else None


def _find_values(text: str) -> Iterator[Span]:
    """Yield the start and end of each secret value in `text`."""
    for word in _WORD.finditer(text):
        keyword = _as_keyword(word[0])
        if keyword is None:
            continue
        length, likeness = keyword
        line_start = text.rfind("\n", 0, word.start()) + 1
        before = text[line_start : word.start()]
        # As the first word of a line, any likeness counts. Elsewhere it must be stronger.
        if _BEFORE_FIRST_WORD.fullmatch(before):
            after = _AFTER_FIRST_WORD
        elif likeness is _Likeness.DISTINCT or (
            likeness is _Likeness.ORDINARY and _BEFORE_SETTING.fullmatch(before)
        ):
            after = _AFTER_WORD
        else:
            continue
        if value := after.match(text, word.start() + length):
            yield value.span(1)


def has_secret(text: str) -> bool:
    """Tell whether a secret keyword has a value in `text`."""
    return any(True for _ in _find_values(text))


def redact(texts: Mapping[str, str]) -> dict[str, str]:
    """Hide the values of secret keywords, and the definitions (`$NAME=`) that they use, in all texts."""
    spans = {path: list(_find_values(text)) for path, text in texts.items()}
    values = [text[start:end] for path, text in texts.items() for start, end in spans[path]]
    names = {name for value in values for name in _REFERENCE.findall(value)}
    hidden_names = set()
    while names:  # a definition may use further ones
        name = names.pop()
        hidden_names.add(name)
        definition = re.compile(rf"\${name}[ \t]*={_VALUE}", re.MULTILINE)
        for path, text in texts.items():
            for match in definition.finditer(text):
                spans[path].append(match.span(1))
                names |= set(_REFERENCE.findall(match[1])) - hidden_names
    return {path: _hide(text, sorted(set(spans[path]))) for path, text in texts.items()}


def _hide(text: str, spans: Iterable[Span]) -> str:
    parts = []
    position = 0
    for start, end in spans:
        if start >= position:  # otherwise this span begins inside the previous one
            parts += [text[position:start], HIDDEN]
            position = end
    return "".join([*parts, text[position:]])
