"""Decode a configuration file, and report wrong encodings and misleading characters. Pure.

The bytes are read as keepalived reads them, so that a file means the same to both.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice

from keepalive_py.config.language.characters import misleading_characters, wide_encoding
from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, Origin, Span
from keepalive_py.config.language.lexer import BLANKS, Text, uncomment
from keepalive_py.config.preprocess import preprocess_diagnostics
from keepalive_py.config.preprocess.physical_lines import MAX_BROKEN_LINES, MAX_LINE_LENGTH
from keepalive_py.config.preprocess.reading_stack import split_lines
from keepalive_py.text import decode_text

__all__ = ["decode"]

# Matches a line that has only ASCII without quotes and backslashes, up to its end or a comment. Such a line
# needs no search for misleading characters.
ASCII_WORDS = re.compile(r"[ \t\r$-\[\]-~]*(?:[#!]|$)")


def decode(content: bytes, origin: Origin, diagnostics: Diagnostics) -> str:
    """Return the text of a file, and add its problems to `diagnostics`. A file in UTF-16 or UTF-32 is
    reported, and gives an empty text."""
    if encoding := wide_encoding(content):
        diagnostics.add(preprocess_diagnostics.wide_encoding(Span(origin, 1, 1, 2), encoding))
        return ""
    text = decode_text(content)
    if text.startswith("\ufeff"):
        diagnostics.add(preprocess_diagnostics.byte_order_mark(Span(origin, 1, 1, 2)))
    if "\0" in text:  # a binary file; `PhysicalLines` reports that
        return text
    # Most files are ASCII and have carriage returns only at the ends of lines. They need no search by line.
    if not text.isascii() or ("\r" in text and re.search("\r[^\r\n]", text)):
        diagnostics.extend(islice(_problems(text, origin), MAX_BROKEN_LINES))
    return text


def _problems(text: str, origin: Origin) -> Iterator[Diagnostic]:
    """Yield at most one problem for each line: a carriage return within the line, or the first misleading
    character outside its comment."""
    for number, line in enumerate(split_lines(text), 1):
        if "\r" in line.strip(BLANKS):
            column = line.index("\r") + 1
            yield preprocess_diagnostics.carriage_return(Span(origin, number, column, column + 1))
            continue
        if len(line) > MAX_LINE_LENGTH or ASCII_WORDS.match(line) or not any(misleading_characters(line)):
            continue
        if number == 1 and line[0] == "\ufeff":  # `decode` has reported the byte order mark
            line = line.replace("\ufeff", " ", 1)
        words, _ = uncomment(Text.of_line(line))
        first = next(misleading_characters(words.text), None)
        if first is not None:
            index, name = first
            span = Span(origin, number, words.starts[index], words.ends[index])
            yield preprocess_diagnostics.misleading_character(span, name)
