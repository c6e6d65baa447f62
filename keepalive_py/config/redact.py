"""Hide secrets in the text of configuration files. Pure.

The search is textual and does not use the parser, because lines that a condition or a comment disables hold
secrets too. A keyword that is secret in one block is therefore hidden in every block: the `key` of
`auth_hmac`, and also the `key` of `SSL`. The value is also hidden after a word that looks like a mistyped
secret keyword, or like another program's name for a password. The parser's messages use the same search.

The search has two steps. `_match_keyword` rates how much each word looks like a secret keyword (`_Likeness`).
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
from typing import Final, NamedTuple

from keepalive_py.config.language.spelling import LOOSE, nearest
from keepalive_py.config.secret import HIDDEN

__all__ = ["SECRET_KEYWORDS", "has_secret", "redact"]

# The keywords with `secret=True`. This package cannot import the checkers, so a test keeps the list complete.
# `url` is the one to which events are posted, and `send` is a text that a check sends.
SECRET_KEYWORDS: Final = (
    "auth_pass", "header", "http_body", "http_header", "key", "password", "secret_option", "send", "url",
)  # fmt: skip
# Keywords that resemble those, and have no secret.
_HARMLESS_KEYWORDS: Final = ("auth_hmac", "auth_type", "http_method", "regex_options")
_PASSWORD_NAMES: Final = ("auth", "pass", "pw", "pwd", "secret", "token")  # of a password in other programs
_PASSWORD_SUFFIXES: Final = ("authorization", "passwd", "password", "requirepass", "_pass", "_pwd", "_header")
# A keyword of at least this length is unmistakable. A word that begins with it is that keyword with its value
# glued on, unless a `_` follows, as in `password_file`.
_DISTINCT_LENGTH: Final = 8

# A value, as group 1. It ends with its line, except in two cases (the first is from keepalived.conf(5)).
_VALUE: Final = (
    r"((?:"
    r"[^\n]*\\\r?\n"  # a line that ends with a backslash: `abc\`
    r'|[^\n"]*"[^\n"]*\n(?=[^\n"]*"[^\n"]*$)'  # a line with a quote that the next closes: `"abc`, then `def"`
    r")*"
    r"[^\n]*)"  # the last or only line
)
# What can follow a secret keyword without being a secret.
_NO_SECRET: Final = (
    r"[{}](?:\s|$)"  # the brace of a block: `url {`
    r"|\{[a-z_]+[ \t]"  # a brace that is glued to the block's first keyword: `url {path /}`
    r"|\{\}"  # an empty block: `url {}`
    r"|\d+[ \t]+file[ \t]+\S"  # the name of a file with the secret: `password 1 file /etc/secret`
)
# A word that could be a keyword.
_WORD: Final = re.compile(
    r"""(?<![^\s{};=#!"'])"""  # it begins the text, or follows a blank or one of these: not `/etc/key`
    r"[A-Za-z][A-Za-z_-]*+"
)
# What follows a keyword that is the first word of its line. The value may be on a later line.
_AFTER_FIRST_WORD: Final = re.compile(
    r"""["']?"""  # the closing quote of a keyword as in JSON: `"password": abc`
    r"[\s:=]*+"  # blanks, line breaks, and the `:` or `=` of other formats
    rf"(?!{_NO_SECRET}|\Z){_VALUE}",
    re.MULTILINE,
)
# What follows any other keyword. The value must begin on the same line.
_AFTER_WORD: Final = re.compile(
    r"""["']?"""
    r"(?:[^\S\r\n]|[:=])++"  # at least one blank, `:` or `=`, but no line break
    rf"(?!{_NO_SECRET}|\r?$){_VALUE}",
    re.MULTILINE,
)
# The next two patterns match the text of a line before a word; in the examples that word is `key`.
# The word counts as the first of its line if only these optional parts precede it.
_BEFORE_FIRST_WORD: Final = re.compile(
    r"(?:.*[{}])?[ \t]*"  # anything up to a brace, and blanks: `auth_hmac { key`
    r"(?:@\S+[ \t]+)?"  # a condition: `@node1 key`
    r"""["']?"""  # an opening quote: `"key`
)
# The word may be a setting, and is not prose, in two cases.
_BEFORE_SETTING: Final = re.compile(
    # 1. The word follows blanks and comment marks (`# key`). Between them and the word there may be:
    r"[ \t#!]*"
    r"(?:[$@~].*"  # a definition, a condition or a sequence, with any text: `# $AUTH=key`
    r"|.*[{}][ \t]*)?"  # or anything up to a brace: `# auth_hmac { key`
    r"""["']?"""  # and then an opening quote
    # 2. No comment has begun, and all quotes are closed: `name "a # b" key`.
    r"""|(?:[^#!"]|"[^"]*")*+"""
)
_END_OF_LINE: Final = re.compile(r"""["']?[ \t\r:=]*+$""", re.MULTILINE)
# Further into its line, a word counts wherever it stands. Looking at all that precedes it would be quadratic.
_MAX_CONTEXT: Final = 1024  # characters
_REFERENCE: Final = re.compile(r"\$\{?(\w+)")  # the use of a definition: `$NAME` or `${NAME}`

Span = tuple[int, int]


class _Likeness(enum.Enum):
    """How much a word looks like a secret keyword. The stronger the likeness, the more positions count."""

    # A loose resemblance, or a capitalized word such as `Key`. Counts only as the first word of a line.
    FAINT = enum.auto()
    # A keyword that is also a word of prose, such as `key`. Counts except amid a comment or a quoted text.
    ORDINARY = enum.auto()
    # A long keyword or a typo of it, or a word with one of _PASSWORD_SUFFIXES. Counts anywhere.
    DISTINCT = enum.auto()


class _KeywordMatch(NamedTuple):
    length: int  # the characters of the word that spell the keyword; a value may be glued to them
    likeness: _Likeness


@lru_cache(maxsize=4096)
def _match_keyword(word: str) -> _KeywordMatch | None:
    """Return None if the word resembles no secret keyword."""
    lowered = word.lower()
    for name in SECRET_KEYWORDS:
        if len(name) >= _DISTINCT_LENGTH and lowered.startswith(name):
            if lowered.startswith(f"{name}_"):
                return None
            return _KeywordMatch(len(name), _Likeness.DISTINCT)
    if lowered in SECRET_KEYWORDS or lowered in _PASSWORD_NAMES:
        # A capitalized word such as "Key" is more likely the start of a sentence.
        return _KeywordMatch(len(word), _Likeness.FAINT if word.istitle() else _Likeness.ORDINARY)
    nearest_keyword = nearest(lowered, SECRET_KEYWORDS) or ""
    if len(nearest_keyword) >= _DISTINCT_LENGTH or lowered.endswith(_PASSWORD_SUFFIXES):
        return _KeywordMatch(len(word), _Likeness.DISTINCT)
    if lowered not in _HARMLESS_KEYWORDS and nearest(lowered, SECRET_KEYWORDS, LOOSE):
        return _KeywordMatch(len(word), _Likeness.FAINT)
    return None


def _find_values(text: str) -> Iterator[Span]:
    """Yield the start and end of each secret value in `text`."""
    hidden_until = 0
    for word in _WORD.finditer(text):
        # Within a value, only a keyword at the end of its line matters, whose own value is on the next.
        if word.start() < hidden_until and not _END_OF_LINE.match(text, word.end()):
            continue
        keyword = _match_keyword(word[0])
        if keyword is None:
            continue
        window_start = max(word.start() - _MAX_CONTEXT, 0)
        line_start = text.rfind("\n", window_start, word.start()) + 1
        if line_start or not window_start:
            pattern = _value_pattern(keyword.likeness, text[line_start : word.start()])
        else:
            pattern = _AFTER_FIRST_WORD
        if pattern is not None and (value := pattern.match(text, word.start() + keyword.length)):
            hidden_until = max(hidden_until, value.end(1))
            yield value.span(1)


def _value_pattern(likeness: _Likeness, text_before: str) -> re.Pattern[str] | None:
    """Return the pattern for the value after a word, or None if the word does not count at its position."""
    if _BEFORE_FIRST_WORD.fullmatch(text_before):
        return _AFTER_FIRST_WORD
    if likeness is _Likeness.DISTINCT:
        return _AFTER_WORD
    if likeness is _Likeness.ORDINARY and _BEFORE_SETTING.fullmatch(text_before):
        return _AFTER_WORD
    return None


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
        for path, text in texts.items():
            for match in _definitions_of(name, text):
                spans[path].append(match.span(1))
                names |= set(_REFERENCE.findall(match[1])) - hidden_names
    return {path: _hide(text, sorted(set(spans[path]))) for path, text in texts.items()}


def _definitions_of(name: str, text: str) -> Iterator[re.Match[str]]:
    """Yield the places that give a name its value, which is group 1."""
    for pattern in (
        rf"\${name}[ \t]*={_VALUE}",
        rf"^[ \t#!]*(?:@\S+[ \t]+)?\${name}[ \t]++(?!=|\r?$){_VALUE}",  # the `=` was forgotten
        rf"~LST[ \t]*\([ \t]*(?:{name}|\{{[\w, \t]*\b{name}\b[\w, \t]*\}})[ \t]*,[ \t]*([^)\n]*)",  # a loop
    ):
        yield from re.finditer(pattern, text, re.MULTILINE)


def _hide(text: str, spans: Iterable[Span]) -> str:
    parts = []
    position = 0
    for start, end in spans:
        if start >= position:  # otherwise this span begins inside the previous one
            parts += [text[position:start], HIDDEN]
            position = end
    return "".join([*parts, text[position:]])
