"""Diagnostics as text for operators and as JSON for tools. Pure.

The text is safe for any UTF-8 terminal: characters that are not printable become U+FFFD, so a
file cannot send escape sequences.

The `subject` of a diagnostic is its exact position, and its `context` the first line of the enclosing block.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass, field

from keepalive_py.config.language.diagnostics import Diagnostic, Severity, Span
from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.config.redact import has_secret
from keepalive_py.text import decode_text

__all__ = ["SourceLines", "as_json", "render_text"]

# The part of a source line that is shown, in characters.
_WIDTH = 120
_BEFORE_CARET = 80
_COLOURS = {Severity.ERROR: "31", Severity.WARNING: "33", Severity.NOTE: "36"}


@dataclass(slots=True)
class SourceLines:
    """Physical lines of the files that diagnostics point to; each file is read once."""

    source: Source
    _files: dict[str, list[str]] = field(default_factory=dict)

    def line(self, file: str, number: int) -> str | None:
        """Return line `number` (from 1) without its end, or None if it cannot be read."""
        if file not in self._files:
            content = self.source.read(file)
            if isinstance(content, SourceProblem):
                content = b""
            self._files[file] = decode_text(content).split("\n") if content else []
        lines = self._files[file]
        return lines[number - 1].rstrip("\r") if 0 < number <= len(lines) else None


def render_text(diagnostic: Diagnostic, lines: SourceLines, color: bool = False) -> str:
    """Headline, source line with a caret, notes; no line end at the end."""
    return "\n".join([_headline(diagnostic, color), *_excerpt(diagnostic, lines, color), *_notes(diagnostic)])


def _headline(diagnostic: Diagnostic, color: bool) -> str:
    kind = f"{diagnostic.severity.name.lower()}[{diagnostic.code}]"
    where = f"{printable(position(diagnostic.subject))}: " if diagnostic.subject else ""
    summary = printable(diagnostic.summary)
    if not color:
        return f"{where}{kind}: {summary}"
    style = "1;" + _COLOURS[diagnostic.severity]
    return f"{_colored(where, '1')}{_colored(kind, style)}: {_colored(summary, '1')}"


def position(span: Span) -> str:
    return f"{span.file}:{span.line}:{span.column}"


def _excerpt(diagnostic: Diagnostic, lines: SourceLines, color: bool) -> Iterator[str]:
    """Yield the source line and the caret line below it. Yield nothing if the source line may hold a
    secret."""
    span = diagnostic.subject
    text = lines.line(span.file, span.line) if span else None
    if span is None or text is None or diagnostic.is_secret or has_secret(text):
        return
    if diagnostic.code == "cut-value":  # a `!` or `#` inside a value has begun a comment
        # This line may be a definition (`$NAME=`) of a password, which `has_secret` does not recognize.
        return
    start = span.column - 1
    end = max(span.end_column - 1, span.column)
    shown, marked, before = _window(text, start, end)
    label = f" {printable(diagnostic.label)}" if diagnostic.label else ""
    pointer = "^" * max(1, _display_width(marked)) + label
    yield f"{span.line:>5} | {printable(shown)}".rstrip()
    # Repeat the tabs of the source line, so that the caret is aligned with any tab width.
    pad = "".join(char if char == "\t" else " " * _display_width(char) for char in before)
    yield f"      | {pad}{_colored(pointer, _COLOURS[diagnostic.severity]) if color else pointer}"


def _window(text: str, start: int, end: int) -> tuple[str, str, str]:
    """Return the part of the line to show, the marked part of it, and the text before the mark."""
    left = max(0, start - _BEFORE_CARET) if len(text) > _WIDTH else 0
    right = left + _WIDTH
    return text[left:right], text[start : min(end, right)], text[left:start]


def _notes(diagnostic: Diagnostic) -> Iterator[str]:
    where = ", ".join([*_enclosing_block(diagnostic), *_include_chain(diagnostic.subject)])
    for note in (where, *diagnostic.notes):
        if note:
            yield f"  note: {printable(note)}"


def _enclosing_block(diagnostic: Diagnostic) -> Iterator[str]:
    context = diagnostic.context
    if context is not None and diagnostic.context_title:
        same_file = diagnostic.subject is None or context.file == diagnostic.subject.file
        location = f"line {context.line}" if same_file else f"{context.file}:{context.line}"
        yield f"in {diagnostic.context_title} ({location})"


def _include_chain(span: Span | None) -> Iterator[str]:
    """Yield the chain of includes that leads to the file of `span`."""
    words = "included from"
    include = None if span is None else span.origin.included_from
    while include is not None:
        yield f"{words} {include.file}:{include.line}"
        words = "from"
        include = include.origin.included_from


def printable(text: str) -> str:
    """Replace control characters."""
    return "".join(char if char.isprintable() or char == "\t" else "\ufffd" for char in text)


def _display_width(text: str) -> int:
    """Return the width of the text in a terminal (Unicode Standard Annex 11; a tab counts as one)."""
    width = 0
    for char in text:
        if not unicodedata.combining(char):
            width += 2 if unicodedata.east_asian_width(char) in "WF" else 1
    return width


def _colored(text: str, style: str) -> str:
    return f"\x1b[{style}m{text}\x1b[0m" if text else ""


def as_json(diagnostic: Diagnostic) -> dict[str, object]:
    """Plain values for `json.dumps`."""
    return {
        "severity": diagnostic.severity.name.lower(),
        "code": diagnostic.code,
        "loss": diagnostic.is_loss,
        "summary": diagnostic.summary,
        "label": diagnostic.label,
        "replacement": diagnostic.replacement,
        "notes": list(diagnostic.notes),
        "where": _span_as_json(diagnostic.subject),
        "block": diagnostic.context_title or None,
        "block_where": _span_as_json(diagnostic.context),
        "exit_class": diagnostic.exit_class.name.lower() if diagnostic.exit_class is not None else None,
    }


def _span_as_json(span: Span | None) -> dict[str, object] | None:
    if span is None:
        return None
    return {
        "file": span.file,
        "line": span.line,
        "column": span.column,
        "end_column": span.end_column,
        "included_from": _span_as_json(span.origin.included_from),
    }
