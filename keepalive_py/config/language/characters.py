"""Detect the encodings and invisible characters that editors and word processors put into a file. Pure."""

from __future__ import annotations

import codecs
import re
import unicodedata
from collections.abc import Iterator
from typing import Final

from keepalive_py.text import encode_text

__all__ = ["NotUtf8", "clean_text", "misleading_characters", "name_of", "wide_encoding"]

QUOTES: Final = "\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb\uff02\uff07"
INVISIBLE: Final = ("Zs", "Zl", "Zp", "Cf", "Cc")  # categories of Unicode


def wide_encoding(content: bytes) -> str:
    """Return the encoding of text in UTF-16 or UTF-32, else ""."""
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "UTF-32"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "UTF-16"
    # Without a byte order mark, every second byte of ASCII text is 0.
    zeros = [byte == 0 for byte in content[:4]]
    if zeros == [False, True, False, True]:
        return "UTF-16LE"
    if zeros == [True, False, True, False]:
        return "UTF-16BE"
    return ""


class NotUtf8(ValueError):
    """A file has another encoding. The message continues a sentence about the file."""


def clean_text(content: bytes, errors: str = "strict") -> str:
    """Decode a file without its byte order mark, and with LF as line end. Raises NotUtf8."""
    if encoding := wide_encoding(content):
        raise NotUtf8(f"is in {encoding}: save it as UTF-8")
    try:
        text = content.decode("utf-8-sig", errors)
    except UnicodeDecodeError as error:
        raise NotUtf8(f"is not UTF-8 at byte {error.start}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def misleading_characters(text: str) -> Iterator[tuple[int, str]]:
    """Yield position and name of characters that look like a space, like nothing, or like a quote.

    Typographic quotes between ASCII double quotes count as intended."""
    if text.isascii():
        return
    for run in re.finditer(r"[^\x00-\x7f]+", text):
        characters = run[0]
        # These surrogates stand for the typographic quotes and the no-break space of Windows-1252. They count
        # only if no other non-ASCII byte is next to them, because they could then be part of a GBK character.
        if re.fullmatch("[\udc91-\udc94\udca0]+", characters):
            characters = encode_text(characters).decode("cp1252")
        for index, character in enumerate(characters, run.start()):
            # After an even number of `"`, the character is outside double quotes.
            is_quote = character in QUOTES and text.count('"', 0, index) % 2 == 0
            if is_quote or unicodedata.category(character) in INVISIBLE:
                yield index, name_of(character)


def name_of(character: str) -> str:
    special_names = {"\ufeff": "BYTE ORDER MARK", "\n": "LINE FEED", "\r": "CARRIAGE RETURN", "\t": "TAB"}
    name = special_names.get(character) or unicodedata.name(character, "")
    return f"U+{ord(character):04X} {name}".rstrip()
