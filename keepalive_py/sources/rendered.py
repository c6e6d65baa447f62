"""The output of a template as a `Source` for the parser, with its lines mapped back to the template."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Grade, Origin, Severity, Span
from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.config.redact import has_secret
from keepalive_py.config.secret import HIDDEN
from keepalive_py.config.template_markers import KNOWN_KEYS_MARKER
from keepalive_py.config.tools.render import SourceLines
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
        """Return the mistake as a warning.

        `may_recur` lets a reload add further warnings of a kind that the running configuration has. It is set
        for an unknown key that resembles no known key, which is when the message lists the known keys. Such a
        key is no typo but the operator's own, so new entries of the values may have it too.
        """
        may_recur = KNOWN_KEYS_MARKER in self.summary
        return replace(
            self.diagnostic(),
            severity=Severity.WARNING,
            exit_class=ExitClass.OK,
            may_recur=may_recur,
            grade=Grade.USELESS if may_recur else Grade.MISREAD,
        )


def refuse_empty_value(diagnostic: Diagnostic) -> Diagnostic:
    """Return the warning of an empty value as an error, and any other diagnostic as it is.

    The command that prints the rendered text uses this, so that it prints no text with an empty value.
    """
    if not diagnostic.summary.endswith(EMPTY_VALUE):
        return diagnostic
    return replace(diagnostic, severity=Severity.ERROR, exit_class=ExitClass.GENERAL)


def is_bundled(path: str) -> bool:
    """Tell whether a file is a template of keepalive-py, also of a release that was installed elsewhere."""
    return os.path.dirname(path).endswith("/keepalive_py/sources/templates")


def encode_mistake(mistake: Diagnostic) -> list[str | int]:
    """Return a mistake as JSON values, which are the arguments of TemplateError."""
    span = mistake.subject
    return [mistake.summary, span.file, span.line, span.column] if span else [mistake.summary, ""]


def find_template(name: str) -> str:
    """Return `name` if that file exists, or else the path of the bundled template of that name, if any.

    Call it only once, when the command line is parsed. If the operator's file vanished, a later call could
    replace it with a bundled example.
    """
    bundled = os.path.join(BUNDLED, name)
    return bundled if not os.path.lexists(name) and "/" not in name and os.path.isfile(bundled) else name


def name_of(template: str, values: str | None = None) -> str:
    """Return the path that the rendered text is taken to have; relative includes and the side file use it.

    It is beside the template: `lb.conf.j2` gives `lb.conf`. For a bundled template it is beside the values.
    The side file is a second configuration file, for the keywords that keepalived does not know.
    """
    if values is not None and os.path.dirname(os.path.abspath(template)) == BUNDLED:
        return f"{values}.rendered"
    for suffix in SUFFIXES:
        if template.endswith(suffix):
            return template.removesuffix(suffix)
    return f"{template}.rendered"


@dataclass(slots=True)
class Rendered:
    """A source in which the path `main` reads as `text`. Other paths are read from the file system.

    `files` are the paths of the template, of its includes and of its values. If rendering has failed, `error`
    says why, and `text` is empty.
    """

    main: str
    text: str = ""
    files: tuple[str, ...] = ()
    error: Diagnostic | None = None
    places: list[SourceLine | None] = field(default_factory=list)  # the template's line for each line of text
    inputs: TemplateInputs | None = None  # the texts of the files and the pools that `text` was rendered from
    warnings: list[Diagnostic] = field(default_factory=list)
    _files: Source = field(default_factory=FileSystem)
    _lines: SourceLines = field(default_factory=lambda: SourceLines(FileSystem()))

    def among(self, files: Source) -> Rendered:
        """Return a copy that reads all paths except `main` from `files`."""
        return replace(self, _files=files, _lines=SourceLines(files))

    def read(self, path: str) -> bytes | SourceProblem:
        return encode_text(self.text) if path == self.main else self._files.read(path)

    def glob(self, pattern: str) -> list[str]:
        return self._files.glob(pattern)

    def mapped(self, diagnostics: Iterable[Diagnostic]) -> tuple[Diagnostic, ...]:
        """Point the diagnostics to the template instead of the rendered text."""
        return tuple(map(self._map_to_template, diagnostics))

    def _map_to_template(self, diagnostic: Diagnostic) -> Diagnostic:
        # `subject` is the position of the mistake, and `context` that of the enclosing block.
        subject = diagnostic.subject
        if subject is None:
            return diagnostic
        notes = diagnostic.notes
        if subject.file == self.main:
            line = self._rendered_line(subject.line).strip()
            shown = HIDDEN if diagnostic.is_secret or has_secret(line) else line
            notes = (*notes, f"line {subject.line} of the rendered text: {shown}")
        context = None if diagnostic.context is None else self.place(diagnostic.context)
        return replace(
            diagnostic, subject=self.place(subject), context=context, notes=notes, rendered_at=subject
        )

    def place(self, span: Span) -> Span:
        """Return the position in the template that made this text."""
        outer = span.origin.included_from
        # The span is in an included file. Only the position of the `include` line can need mapping.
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

    def _rendered_line(self, number: int) -> str:
        lines = self.text.split("\n")
        return lines[number - 1] if 0 < number <= len(lines) else ""
