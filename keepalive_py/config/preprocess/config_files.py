"""Open the main file of a configuration and the files that its `include` lines name. Pure."""

from __future__ import annotations

import codecs
from collections import deque
from dataclasses import dataclass

from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, Origin, Span
from keepalive_py.config.language.source import Source, SourceProblem, directory_of, join
from keepalive_py.config.preprocess import preprocess_diagnostics
from keepalive_py.config.preprocess.encoding import decode, ends_in_access_list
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
from keepalive_py.text import decode_text

__all__ = ["ConfigFiles"]

MAX_FILES = 10_000
# Of all files together. A hundred thousand real servers, or an access list of a million, take a quarter.
MAX_TOTAL_BYTES = 256 << 20
MAX_TOTAL_LINES = 4_000_000
# Beyond so many bytes, the files of an include are measured first: parsing takes far longer.
MEASURING_THRESHOLD = 2 << 20


@dataclass(frozen=True, slots=True)
class Size:
    """An amount of text."""

    length: int = 0  # bytes
    lines: int = 0

    @classmethod
    def of(cls, content: bytes | SourceProblem) -> Size:
        return cls(len(content), content.count(b"\n")) if isinstance(content, bytes) else cls()

    def __add__(self, other: Size) -> Size:
        return Size(self.length + other.length, self.lines + other.lines)

    @property
    def exceeded_limit(self) -> str:
        if self.length > MAX_TOTAL_BYTES:
            return f"{MAX_TOTAL_BYTES >> 20} MiB"
        return f"{MAX_TOTAL_LINES} lines" if self.lines > MAX_TOTAL_LINES else ""


class ConfigFiles:
    """The part of the `LineReader` that opens files and pushes them onto the `ReadingStack`.

    `paths` are the files that were read, in order. `watched` are the glob(7) patterns that were looked for.
    `directory` is the base of the main file's path, if that is relative."""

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
        self._total = Size()  # of the files that were opened
        self._measured: dict[str, Size] = {}
        self._stack = stack
        self._diagnostics = diagnostics

    def main_files(self, pattern: str) -> list[str]:
        """Return the main files. As the path may be a glob pattern, there can be several."""
        names = alternatives(pattern) or [pattern]  # expands `{a,b}`, unless that gives too many names
        paths = [path for name in names for path in self.source.glob(name)]
        self.watched.extend(names)
        # Take the path literally if a file has exactly this name, or if nothing matches. In the second case
        # `open_main` reports the missing file.
        if not paths or pattern in paths or self.source.read(pattern) is not SourceProblem.MISSING:
            return [pattern]
        if len(paths) > 1:
            self._diagnostics.add(preprocess_diagnostics.several_main_files(pattern, paths))
        return paths

    def open_main(self, path: str) -> None:
        content = self.source.read(path)
        if isinstance(content, SourceProblem):
            self._diagnostics.add(preprocess_diagnostics.unreadable_main_file(path, content))
        elif limit := (self._total + Size.of(content)).exceeded_limit:
            self._diagnostics.add(preprocess_diagnostics.main_file_too_long(path, limit))
        else:
            self._open(path, content, included_from=None)

    def include(self, include: Include, span: Span) -> None:
        """Find the files that the `include` line at `span` names, and push them onto the stack.

        The include checks (`include_check`, or a variant such as `includer`) decide what a missing file
        means:

        - A wildcard without a match is an error if its check is on, and otherwise is only counted.
        - Any other missing file is an error if its check is on, and otherwise a warning.
        - If a missing alternative of `{a,b}` is an error, the other alternatives are not read either.
        """
        checks = self.include_level.checks | include.checks
        resolution = resolve(include.pattern, directory_of(self._stack.file.origin.file), self.source)
        if resolution is None:
            self._diagnostics.add(preprocess_diagnostics.include_too_wide(span, MAX_ALTERNATIVES))
            return
        self.watched.extend(resolution.watched)
        missing = resolution.missing
        if missing is Missing.WILDCARD:
            self._diagnostics.empty_includes += 1
        # `missing` says why nothing was found. Its value is the bit of the check that makes this an error.
        is_error = missing is not None and bool(checks & missing.value)
        if missing is not None and (is_error or missing is not Missing.WILDCARD):
            self._diagnostics.add(
                preprocess_diagnostics.include_missing(missing, resolution.absent, span, is_error)
            )
        if not (is_error and missing is Missing.ALTERNATIVE):
            self._stack.append(IncludedFiles(deque(resolution.paths), checks, span))

    def open_next(self, included: IncludedFiles) -> None:
        """Open the next file of an include, or end the include."""
        if not included.paths:
            self._stack.pop()
            return
        path = included.paths.popleft()
        if refusal := self._refusal(path, included.included_from):
            self._diagnostics.add(refusal)
        else:
            self._open_included(path, included)

    def _refusal(self, path: str, included_from: Span) -> Diagnostic | None:
        """Return why the file must not be included, or None.

        keepalived does not detect include loops; it runs out of file descriptors."""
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
            is_error = bool(included.checks & IncludeCheck.READ)
            # A link to /dev/null is the usual way to switch a file off, so it needs no warning.
            if content is SourceProblem.NULL and not is_error:
                return
            self._diagnostics.add(
                preprocess_diagnostics.include_unreadable(path, content, included.included_from, is_error)
            )
        elif limit := self._size_with(content, included).exceeded_limit:
            self._diagnostics.add(preprocess_diagnostics.too_much_text(included.included_from, limit))
            included.paths.clear()
        else:
            self._open(path, content, included.included_from)

    def _size_with(self, content: bytes, included: IncludedFiles) -> Size:
        """Return the size of all files with this one. A large include also counts its further files, once."""
        total = self._total + Size.of(content)
        if total.length < MEASURING_THRESHOLD or included.is_measured:
            return total
        included.is_measured = True
        for path in included.paths:
            if total.exceeded_limit:
                break
            if path not in self._measured:
                self._measured[path] = Size.of(self.source.read(path))
            total += self._measured[path]
        return total

    def _open(self, path: str, content: bytes, included_from: Span | None) -> None:
        self.paths.append(path)
        self._total += Size.of(content)
        directory = join(self.directory, directory_of(path)) or "."
        origin = Origin(path, included_from)
        is_list = codecs.BOM_UTF8 in content and self._is_in_access_list(included_from)
        text = decode(content, origin, self._diagnostics, is_list=is_list)
        self._stack.append(OpenFile(origin, text, directory, self.include_level.checks))

    def _is_in_access_list(self, include: Span | None) -> bool:
        """Tell whether an `include` is in an access list. Not every reader of lines has a parser to ask."""
        if include is None or isinstance(content := self.source.read(include.file), SourceProblem):
            return False
        *above, own = decode_text(content).split("\n")[: include.line]
        is_within = ends_in_access_list([*above, own.partition("include")[0]])
        return self._is_in_access_list(include.origin.included_from) if is_within is None else is_within

    def close(self, file: OpenFile) -> None:
        """Finish a file, and restore the include checks: an `include_check` in a file does not apply to the
        file that included it."""
        self._stack.pop()
        self.include_level.checks = file.checks_before
