"""The files of a configuration: the main file, and what the `include` lines mean. Pure."""

from __future__ import annotations

from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, Origin, Span
from keepalive_py.config.language.source import Source, SourceProblem, directory_of, join
from keepalive_py.config.preprocess import preprocess_diagnostics
from keepalive_py.config.preprocess.encoding import decode
from keepalive_py.config.preprocess.includes import (
    MAX_ALTERNATIVES,
    Include,
    IncludeCheck,
    IncludeLevel,
    Missing,
    alternatives,
    resolve,
)
from keepalive_py.config.preprocess.reading_stack import MAX_NESTING, IncludedFiles, OpenFile, ReadingStack

__all__ = ["ConfigFiles"]

MAX_FILES = 10_000


class ConfigFiles:
    """Puts files on the stack.

    `paths` were read, in order; `watched` are the glob(7) patterns that were looked for. `directory` is
    where the main file's relative path starts."""

    def __init__(
        self,
        source: Source,
        directory: str,
        include_level: IncludeLevel,
        stack: ReadingStack,
        diagnostics: Diagnostics,
    ) -> None:
        self.source = source
        self.directory = directory
        self.include_level = include_level
        self.paths: list[str] = []
        self.watched: list[str] = []
        self._stack = stack
        self._diagnostics = diagnostics

    def main_files(self, pattern: str) -> list[str]:
        names = alternatives(pattern) or [pattern]
        paths = [path for name in names for path in self.source.glob(name)]
        self.watched.extend(names)
        if not paths or pattern in paths or self.source.read(pattern) is not SourceProblem.MISSING:
            return [pattern]
        if len(paths) > 1:
            self._diagnostics.add(preprocess_diagnostics.several_main_files(pattern, paths))
        return paths

    def open_main(self, path: str) -> None:
        content = self.source.read(path)
        if isinstance(content, SourceProblem):
            self._diagnostics.add(preprocess_diagnostics.unreadable_main_file(path, content))
        else:
            self._open(path, content, None)

    def include(self, include: Include, span: Span) -> None:
        """Find the files that the line at `span` includes."""
        checks = self.include_level.checks | include.checks
        resolution = resolve(include.pattern, directory_of(self._stack.file.origin.file), self.source)
        if resolution is None:
            self._diagnostics.add(preprocess_diagnostics.include_too_wide(span, MAX_ALTERNATIVES))
            return
        self.watched.extend(resolution.watched)
        missing = resolution.missing
        self._diagnostics.empty_includes += missing is Missing.WILDCARD
        counts = missing is not None and bool(checks & missing.value)
        if missing is not None and (counts or missing is not Missing.WILDCARD):
            self._diagnostics.add(
                preprocess_diagnostics.include_missing(missing, resolution.absent, span, counts)
            )
        if not (counts and missing is Missing.ALTERNATIVE):
            self._stack.append(IncludedFiles(iter(resolution.paths), checks, span))

    def open_next(self, included: IncludedFiles) -> None:
        """Open the next file of an include, or end the include."""
        path = next(included.paths, None)
        if path is None:
            self._stack.pop()
        elif refusal := self._refusal(path, included.included_from):
            self._diagnostics.add(refusal)
        else:
            self._open_included(path, included)

    def _refusal(self, path: str, included_from: Span) -> Diagnostic | None:
        """An include loop ends in keepalived only when it has no descriptors left."""
        chain = [file.origin.file for file in self._stack.files]
        if path in chain:
            return preprocess_diagnostics.include_loop(path, included_from, chain[chain.index(path) :])
        if self._stack.is_too_deep:
            return preprocess_diagnostics.too_deep(included_from, MAX_NESTING)
        if len(self.paths) >= MAX_FILES:
            return preprocess_diagnostics.too_many_files(included_from, MAX_FILES)
        return None

    def _open_included(self, path: str, included: IncludedFiles) -> None:
        content = self.source.read(path)
        if isinstance(content, SourceProblem):
            counts = bool(included.checks & IncludeCheck.READ)
            if content is SourceProblem.NULL and not counts:
                return
            self._diagnostics.add(
                preprocess_diagnostics.include_unreadable(path, content, included.included_from, counts)
            )
        else:
            self._open(path, content, included.included_from)

    def _open(self, path: str, content: bytes, included_from: Span | None) -> None:
        self.paths.append(path)
        directory = join(self.directory, directory_of(path)) or "."
        origin = Origin(path, included_from)
        text = decode(content, origin, self._diagnostics)
        self._stack.append(OpenFile(origin, text, directory, self.include_level.checks))

    def close(self, file: OpenFile) -> None:
        """End a file. Its `include_check` does not hold for the file around it."""
        self._stack.pop()
        self.include_level.checks = file.checks_before
