"""All logical lines of a configuration at once."""

from __future__ import annotations

from dataclasses import dataclass

from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.source import Source
from keepalive_py.config.preprocess.line_reader import LineReader, ReadOptions


@dataclass(frozen=True, slots=True)
class Reading:
    """A whole text. `files` were read, in order; `watched` are the glob(7) patterns that
    were looked for: a file that appears under one of them changes the text too."""

    lines: list[LogicalLine]
    diagnostics: list[Diagnostic]
    files: list[str]
    watched: list[str]


def read_lines(path: str, source: Source, options: ReadOptions) -> Reading:
    reader = LineReader(path, source, options)
    # Lines of the fast way are of another class, which would make them differ.
    lines = [LogicalLine(line.words, line.raw, line.span, line.brace) for line in reader]
    return Reading(lines, list(reader.diagnostics), reader.files.paths, reader.files.watched)
