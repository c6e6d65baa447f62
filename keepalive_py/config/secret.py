"""`Secret`, a value of the configuration that no output shows, and functions that hide it in texts. Pure.

Servers and other programs may quote a secret in their messages, often escaped. `hide` therefore builds a
regular expression that matches every character in any of its escaped forms. For example, it finds
the secret `a&b` also as `A%26B` and `a&amp;b`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields, is_dataclass
from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote

from keepalive_py.text import encode_text

__all__ = ["HIDDEN", "Secret", "hide", "hide_in_reply", "secrets_of"]

HIDDEN: Final = "********"
# A whole key as one pattern would take seconds to compile, so a secret is matched piece by piece. Each
# pattern consumes PIECE characters of the secret. There is no backtracking into an earlier piece, so a
# pattern also looks ahead for the next OVERLAP characters, to end where the next piece can begin.
PIECE: Final = 12
OVERLAP: Final = 4
MIN_PART: Final = 8  # characters; a shorter part of a secret is more likely an ordinary word
# An escaped text may be escaped again: a backslash is then doubled, and a `%` becomes `%25`.
BACKSLASH: Final = r"\\{1,4}"
PERCENT: Final = "%(?:25){0,2}"
# Matches at a position inside a word: between two letters or digits, or next to a dot between digits.
INSIDE_WORD: Final = re.compile(r"(?<=[^\W_])[^\W_]|(?<=\d)\.\d|(?<=\d\.)\d")
# An escape such as `\n` or `%20` ends with a letter or digit, but the text after it may begin a word.
ESCAPE_AT_END: Final = re.compile(r"(?:\\[nrtbf]|(?:\\x|\\u..|%(?:25)?)[0-9a-fA-F]{2})\Z")
LONGEST_ESCAPE: Final = 6  # characters
# Further spellings of some characters, as regular expressions: in Python and JSON, URLs, HTML and SQL.
OTHER_FORMS: Final = {
    "\n": BACKSLASH + "n", "\r": BACKSLASH + "r", "\t": BACKSLASH + "t", "\b": BACKSLASH + "b",
    "\f": BACKSLASH + "f", " ": r"\+|%2B", "+": " |%20",
    "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': '&quot;|""', "'": "&apos;|''",
}  # fmt: skip


@dataclass(frozen=True, slots=True, repr=False)
class Secret:
    """The value of a keyword with `secret=True`: `str` and `repr` are `HIDDEN`, `text` is the value."""

    text: str

    def __str__(self) -> str:
        return HIDDEN

    __repr__ = __str__

    def encode(self) -> bytes:
        """Return the bytes as in the file."""
        return encode_text(self.text)


def hide(text: str, secrets: Iterable[str], shortest_part: int = 0) -> str:
    """Replace the secrets in a text from another program.

    Each character may be escaped as in a URL, Python, JSON, SQL or HTML, and may be upper or lower case. A
    secret shorter than `shortest_part` is hidden only where it is a whole word."""
    if not text:
        return text
    forms: set[str] = set()
    for secret in filter(None, secrets):
        # A secret from a URL may be quoted in decoded form.
        forms.update((secret, unquote(secret, errors="surrogateescape")))
    # Longest first, so that hiding a short secret does not break up a longer one that contains it.
    for form in sorted(forms, key=len, reverse=True):
        text = _hide_one(text, form, whole_words_only=len(form) < shortest_part)
    return text


def _hide_one(text: str, secret: str, *, whole_words_only: bool) -> str:
    parts = []
    copied_up_to = 0
    search_from = 0
    while first_piece := _piece_pattern(secret[: PIECE + OVERLAP]).search(text, search_from):
        search_from = first_piece.start() + 1
        if whole_words_only and _is_inside_word(text, *first_piece.span()):
            continue
        end = _match_later_pieces(secret, text, first_piece.end())
        if end is not None:
            parts += [text[copied_up_to : first_piece.start()], HIDDEN]
            copied_up_to = end
            search_from = end
    text = "".join([*parts, text[copied_up_to:]])
    # Also replace any literal occurrence that the piecewise search has missed.
    return text if whole_words_only else text.replace(secret, HIDDEN)


def _is_inside_word(text: str, start: int, end: int) -> bool:
    is_after_escape = ESCAPE_AT_END.search(text, max(start - LONGEST_ESCAPE, 0), start)
    return bool(INSIDE_WORD.match(text, end) or (INSIDE_WORD.match(text, start) and not is_after_escape))


def hide_in_reply(text: str, secrets: Iterable[str], shortest_word: int = MIN_PART) -> str:
    """Hide secrets in a text that contains a server's reply.

    A reply may quote only part of a secret. So this also hides each word of a secret that has at least
    `shortest_word` characters, and the start of a secret if at least MIN_PART characters of it are in the
    text."""
    parts = []
    lowered = text.lower()
    for secret in secrets:
        words = (word.strip("\"'") for word in secret.split())
        parts += [secret.strip(), *(word for word in words if len(word) >= shortest_word)]
        # Find the longest start of the secret that the text has.
        length = MIN_PART
        while length <= len(secret) and secret[:length].lower() in lowered:
            length += 1
        if length > MIN_PART:
            parts.append(secret[: length - 1].strip())
    return hide(text, parts, MIN_PART)


def secrets_of(value: Any) -> Iterator[str]:
    """Yield the secrets of a block and of the blocks in it."""
    if isinstance(value, Secret):
        yield value.text
    elif isinstance(value, tuple):
        for item in value:
            yield from secrets_of(item)
    elif is_dataclass(value):
        for declared in fields(value):
            if declared.compare:  # the other fields are bookkeeping, such as positions in the file
                yield from secrets_of(getattr(value, declared.name))


def _match_later_pieces(secret: str, text: str, position: int) -> int | None:
    """Match the pieces after the first one at `position`. Return where the secret ends, or None."""
    for index in range(PIECE, len(secret), PIECE):
        match = _piece_pattern(secret[index : index + PIECE + OVERLAP]).match(text, position)
        if match is None:
            return None
        position = match.end()
    return position


@lru_cache(maxsize=4096)
def _piece_pattern(characters: str) -> re.Pattern[str]:
    """Match the first PIECE characters, if the others follow."""
    forms = [_character_pattern(character) for character in characters]
    return re.compile(f"{''.join(forms[:PIECE])}(?={''.join(forms[PIECE:])})", re.IGNORECASE)


def _character_pattern(character: str) -> str:
    """Return a regular expression for one character, plain or escaped."""
    code = ord(character)
    # JSON writes a character beyond U+FFFF as a UTF-16 surrogate pair. 0xD7C0 is 0xD800 - (0x10000 >> 10).
    units = [code] if code <= 0xFFFF else [0xD7C0 + (code >> 10), 0xDC00 + (code & 0x3FF)]
    as_utf8_bytes = "".join(f"(?:{PERCENT}|{BACKSLASH}x){byte:02x}" for byte in Secret(character).encode())
    as_utf16_units = "".join(f"{BACKSLASH}u{unit:04x}" for unit in units)
    as_code_point = f"{BACKSLASH}[xU]0*{code:x}|%{code:02x}|&#0*{code};|&#x0*{code:x};"
    escapes = [as_utf8_bytes, as_utf16_units, as_code_point]
    if character in OTHER_FORMS:
        escapes.append(OTHER_FORMS[character])
    # Punctuation may be escaped by backslashes in front of it.
    quoting = "" if character.isalnum() else r"\\{0,3}"
    return f"(?:{'|'.join(escapes)}|{quoting}{re.escape(character)})"
