"""The text that was made from a template, as a source with positions in that template."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Origin, Severity, Span
from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.config.redact import has_secret
from keepalive_py.config.secret import HIDDEN
from keepalive_py.config.template_markers import KNOWN_KEYS_MARKER
from keepalive_py.config.tools.render import SourceLines
from keepalive_py.dataclasses import dataclass, field, replace
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.registered import TemplateInputs
from keepalive_py.text import encode_text

__all__ = ["Rendered", "SourceLine", "TemplateError", "find_template", "name_of"]

SourceLine = tuple[str, int]  # a file and a line of it


BUNDLED: Final = os.path.join(os.path.dirname(__file__), "templates")
SUFFIXES: Final = (".j2", ".jinja2", ".jinja")
EMPTY_VALUE: Final = 'a value is empty: set it, or write `| default("TEXT", true)`'


class TemplateError(Exception):
    """A mistake in the template or its values, with its position if known."""

    def __init__(self, summary: str, file: str, line: int | None = None, column: int = 1) -> None:
        super().__init__(summary)
        self.summary = summary
        self.file = file
        self.line = line
        self.column = column

    def diagnostic(self) -> Diagnostic:
        span = None if self.line is None else Span(Origin(self.file), self.line, self.column, self.column + 1)
        summary = self.summary if span is not None or not self.file else f"{self.file}: {self.summary}"
        return Diagnostic(Severity.ERROR, "template", summary, subject=span, exit_class=ExitClass.GENERAL)

    def warning(self) -> Diagnostic:
        """Return the mistake as a warning. It may recur if it is about a key that resembles no known one:
        that key is the operator's own, and further entries may have it."""
        may_recur = KNOWN_KEYS_MARKER in self.summary
        return replace(
            self.diagnostic(), severity=Severity.WARNING, exit_class=ExitClass.OK, may_recur=may_recur
        )


def refuse_empty_value(diagnostic: Diagnostic) -> Diagnostic:
    """Return the warning of an empty value as an error, and any other diagnostic as it is."""
    if not diagnostic.summary.endswith(EMPTY_VALUE):
        return diagnostic
    return replace(diagnostic, severity=Severity.ERROR, exit_class=ExitClass.GENERAL)


def is_bundled(path: str) -> bool:
    """Tell whether a file is a template of keepalive-py, also of a release that was installed elsewhere."""
    return os.path.dirname(path).endswith("/keepalive_py/sources/templates")


def encode_mistake(mistake: Diagnostic) -> list[str | int]:
    """Return the arguments of TemplateError."""
    span = mistake.subject
    return [mistake.summary, span.file, span.line, span.column] if span else [mistake.summary, ""]


def find_template(name: str) -> str:
    """Return the path of a file, or of a bundled template with this name. Call it once, for the command line:
    a file that is lost later must not be replaced by an example."""
    bundled = os.path.join(BUNDLED, name)
    return bundled if not os.path.lexists(name) and "/" not in name and os.path.isfile(bundled) else name


def name_of(template: str, values: str | None = None) -> str:
    """Return the path of the rendered text, for relative includes and the side file. It is beside the
    template, or for a bundled one beside the values."""
    if values is not None and os.path.dirname(os.path.abspath(template)) == BUNDLED:
        return f"{values}.rendered"
    for suffix in SUFFIXES:
        if template.endswith(suffix):
            return template.removesuffix(suffix)
    return f"{template}.rendered"


@dataclass(slots=True)
class Rendered:
    """A source in which `main` is the rendered text; other paths are read from the file system.
    `files`: the template, its includes and values; `error`: the reason why rendering failed."""

    main: str
    text: str = ""
    files: tuple[str, ...] = ()
    error: Diagnostic | None = None
    places: list[SourceLine | None] = field(default_factory=list)  # the template's line for each line of text
    inputs: TemplateInputs | None = None
    warnings: list[Diagnostic] = field(default_factory=list)
    _files: Source = field(default_factory=FileSystem)
    _lines: SourceLines = field(default_factory=lambda: SourceLines(FileSystem()))

    def among(self, files: Source) -> Rendered:
        """Return the same text, whose other paths are those of `files`."""
        return replace(self, _files=files, _lines=SourceLines(files))

    def read(self, path: str) -> bytes | SourceProblem:
        return encode_text(self.text) if path == self.main else self._files.read(path)

    def glob(self, pattern: str) -> list[str]:
        return self._files.glob(pattern)

    def mapped(self, diagnostics: Iterable[Diagnostic]) -> tuple[Diagnostic, ...]:
        """Point the diagnostics to the template instead of the rendered text."""
        return tuple(map(self._mapped, diagnostics))

    def _mapped(self, diagnostic: Diagnostic) -> Diagnostic:
        subject = diagnostic.subject
        if subject is None:
            return diagnostic
        notes = diagnostic.notes
        if subject.file == self.main:
            line = self._line(subject.line).strip()
            shown = HIDDEN if diagnostic.is_secret or has_secret(line) else line
            notes = (*notes, f"line {subject.line} of the rendered text: {shown}")
        context = None if diagnostic.context is None else self.place(diagnostic.context)
        return replace(diagnostic, subject=self.place(subject), context=context, notes=notes)

    def place(self, span: Span) -> Span:
        """Return the position in the template that made this text."""
        outer = span.origin.included_from
        if outer is not None:
            return replace(span, origin=Origin(span.file, self.place(outer)))
        if span.file != self.main:
            return span
        line = self.places[span.line - 1] if 0 < span.line <= len(self.places) else None
        if line is None:
            return replace(span, origin=Origin(f"{self.main} (rendered)"))
        return self._whole_line(*line)

    def _whole_line(self, file: str, number: int) -> Span:
        """Return the position of a line without the blanks around it."""
        text = self._lines.line(file, number) or ""
        start = len(text) - len(text.lstrip())
        return Span(Origin(file), number, start + 1, max(len(text.rstrip()), start) + 1)

    def _line(self, number: int) -> str:
        lines = self.text.split("\n")
        return lines[number - 1] if 0 < number <= len(lines) else ""
