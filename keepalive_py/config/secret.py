"""A value of the configuration that no output shows. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any, Final

from keepalive_py.dataclasses import dataclass, fields, is_dataclass
from keepalive_py.text import decode_text, encode_text

__all__ = ["HIDDEN", "Secret", "hide", "hide_in_reply", "secrets_of"]

HIDDEN: Final = "********"
PIECE, OVERLAP = 12, 4  # characters of a secret in one pattern: a whole key would take seconds to compile
MIN_PART: Final = 8  # characters; a shorter part of a secret is more likely an ordinary word
BACKSLASH: Final = r"\\{1,4}"  # an escaped text may be escaped again
PERCENT: Final = "%(?:25){0,2}"
# Between two letters or digits, or at a dot of a number or an address.
INSIDE_WORD: Final = re.compile(r"(?<=[^\W_])[^\W_]|(?<=\d)\.\d|(?<=\d\.)\d")
ESCAPE_AT_END: Final = re.compile(r"(?:\\[nrtbf]|(?:\\x|\\u..|%(?:25)?)[0-9a-fA-F]{2})\Z")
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
    """Replace the secrets in a text of another program. Each character may be escaped as in a URL, in Python,
    JSON, SQL or HTML, and in either case. A secret below `shortest_part` is hidden only as a whole word."""
    forms = {form for secret in secrets if secret and text for form in (secret, _unquote(secret))}
    for form in sorted(forms, key=len, reverse=True):
        parts, shown, position = [], 0, 0
        is_short = len(form) < shortest_part
        while first := _pattern(form[: PIECE + OVERLAP]).search(text, position):
            position = first.start() + 1
            if is_short and _is_inside_word(text, *first.span()):
                continue
            if (end := _match_rest(form, text, first.end())) is not None:
                parts += [text[shown : first.start()], HIDDEN]
                shown = position = end
        text = "".join([*parts, text[shown:]])
        if not is_short:
            text = text.replace(form, HIDDEN)
    return text


def _is_inside_word(text: str, start: int, end: int) -> bool:
    is_after_escape = ESCAPE_AT_END.search(text, max(start - 6, 0), start)
    return bool(INSIDE_WORD.match(text, end) or (INSIDE_WORD.match(text, start) and not is_after_escape))


def hide_in_reply(text: str, secrets: Iterable[str], shortest_word: int = MIN_PART) -> str:
    """Hide secrets in a text with a server's reply, which may also have only a word or the start of one."""
    parts, lowered = [], text.lower()
    for secret in secrets:
        words = (word.strip("\"'") for word in secret.split())
        parts += [secret.strip(), *(word for word in words if len(word) >= shortest_word)]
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
        for each in value:
            yield from secrets_of(each)
    elif is_dataclass(value):
        for declared in fields(value):
            if declared.compare:
                yield from secrets_of(getattr(value, declared.name))


def _unquote(secret: str) -> str:
    data = re.sub(rb"%([0-9a-fA-F]{2})", lambda found: bytes([int(found[1], 16)]), Secret(secret).encode())
    return decode_text(data)


def _match_rest(secret: str, text: str, position: int) -> int | None:
    for index in range(PIECE, len(secret), PIECE):
        if (found := _pattern(secret[index : index + PIECE + OVERLAP]).match(text, position)) is None:
            return None
        position = found.end()
    return position


@lru_cache(maxsize=4096)
def _pattern(characters: str) -> re.Pattern[str]:
    """Match the first PIECE characters, if the others follow."""
    forms = [_forms(each) for each in characters]
    return re.compile(f"{''.join(forms[:PIECE])}(?={''.join(forms[PIECE:])})", re.IGNORECASE)


def _forms(character: str) -> str:
    code = ord(character)
    units = [code] if code <= 0xFFFF else [0xD7C0 + (code >> 10), 0xDC00 + (code & 0x3FF)]  # UTF-16
    escapes = [
        "".join(f"(?:{PERCENT}|{BACKSLASH}x){byte:02x}" for byte in Secret(character).encode()),
        "".join(f"{BACKSLASH}u{unit:04x}" for unit in units),
        f"{BACKSLASH}[xU]0*{code:x}|%{code:02x}|&#0*{code};|&#x0*{code:x};",
    ]
    if character in OTHER_FORMS:
        escapes.append(OTHER_FORMS[character])
    quoting = "" if character.isalnum() else r"\\{0,3}"
    return f"(?:{'|'.join(escapes)}|{quoting}{re.escape(character)})"
