"""Convert between the text of a configuration and its bytes, without losing any byte. Pure.

A file may be in any encoding. It is read as UTF-8, and each invalid byte becomes a lone surrogate, which a
plain `str.encode` refuses. So encode any text that may come from a file with these functions.
"""

from __future__ import annotations

__all__ = ["as_utf8", "decode_text", "encode_text"]


def encode_text(text: str) -> bytes:
    """Return the original bytes of a text that `decode_text` has decoded."""
    return text.encode("utf-8", "surrogateescape")


def decode_text(content: bytes | bytearray) -> str:
    return content.decode("utf-8", "surrogateescape")


def as_utf8(document: str) -> bytes:
    """Encode a text as valid UTF-8, as JSON needs it. A lone surrogate, which stands for an invalid byte, is
    written as a backslash escape that a JSON parser reads back as that surrogate."""
    return document.encode("utf-8", "backslashreplace")
