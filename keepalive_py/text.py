"""Texts of the configuration as bytes. Pure.

A file may be in any encoding. It is read as UTF-8, and any other byte becomes a lone surrogate, which
`str.encode` refuses. So whatever may come from a file is encoded here.
"""

from __future__ import annotations

__all__ = ["as_utf8", "decode_text", "encode_text"]


def encode_text(text: str) -> bytes:
    """Return the bytes that the file has."""
    return text.encode("utf-8", "surrogateescape")


def decode_text(content: bytes | bytearray) -> str:
    return content.decode("utf-8", "surrogateescape")


def as_utf8(document: str) -> bytes:
    """Return valid UTF-8, as JSON needs it. Any other byte becomes an escape that JSON reads back."""
    return document.encode("utf-8", "backslashreplace")
