"""Decode a configuration file, and report wrong encodings and misleading characters. Pure.

The bytes are read as keepalived reads them, so that a file means the same to both. Only a byte order mark is
skipped where it spoils nothing that keepalived could run: before a comment, and in access lists.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import islice

from keepalive_py.config.language.characters import misleading_characters, wide_encoding
from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, Origin, Span
from keepalive_py.config.language.lexer import BLANKS, Text, uncomment
from keepalive_py.config.preprocess import preprocess_diagnostics
from keepalive_py.config.preprocess.physical_lines import MAX_BROKEN_LINES, MAX_LINE_LENGTH
from keepalive_py.config.preprocess.reading_stack import split_lines
from keepalive_py.text import decode_text

__all__ = ["decode", "ends_in_access_list"]

# Matches a line that has only ASCII without quotes and backslashes, up to its end or a comment. Such a line
# needs no search for misleading characters.
ASCII_WORDS = re.compile(r"[ \t\r$-\[\]-~]*(?:[#!]|$)")
ACCESS_LIST = r"(?:allow|deny)_address_group\s"
HARMLESS_MARK = re.compile(rf"\ufeff[ \t\r]*(?:[#!\n]|$|{ACCESS_LIST})")


def decode(content: bytes, origin: Origin, diagnostics: Diagnostics, *, is_list: bool = False) -> str:
    """Return the text of a file, and add its problems to `diagnostics`. A file in UTF-16 or UTF-32 is
    reported, and gives an empty text. `is_list` says that an access list includes the file."""
    if encoding := wide_encoding(content):
        diagnostics.add(preprocess_diagnostics.wide_encoding(Span(origin, 1, 1, 2), encoding))
        return ""
    text = decode_text(content)
    if is_list:  # a list that `cat` has joined from several files has the mark of each
        text = text.replace("\ufeff", " ")
    elif HARMLESS_MARK.match(text):
        text = f" {text[1:]}"  # the blank keeps the columns, by which edits find their place
    elif text.startswith("\ufeff"):
        diagnostics.add(preprocess_diagnostics.byte_order_mark(Span(origin, 1, 1, 2)))
    if "\0" in text:  # a binary file; `PhysicalLines` reports that
        return text
    # Most files are ASCII and have carriage returns only at the ends of lines. They need no search by line.
    if not text.isascii() or ("\r" in text and re.search("\r[^\r\n]", text)):
        diagnostics.extend(islice(_problems(text, origin), MAX_BROKEN_LINES))
    return text


def ends_in_access_list(lines: Iterable[str]) -> bool | None:
    """Tell whether the line after these is in an access list. Return None if they have no brace."""
    text = "\n".join(uncomment(Text.of_line(line))[0].text for line in lines)
    *blocks, _ = re.split(r"(?<=[{}])", text)
    return bool(re.search(rf"{ACCESS_LIST}\s*\S+\s*\{{$", blocks[-1])) if blocks else None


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
