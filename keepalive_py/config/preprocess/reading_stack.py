"""The preprocessor's stack of inputs: open files, pending includes, and expanded lines. Pure.

When a line includes files or expands to several lines, those are pushed above its file, and are read first.
The explicit stack replaces recursion, so no configuration can overflow the interpreter's stack.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lexer import PhysicalLine, Text
from keepalive_py.config.preprocess.includes import IncludeCheck

__all__ = ["MAX_NESTING", "IncludedFiles", "ExpandedLines", "OpenFile", "ReadingStack"]

MAX_NESTING = 100
CHUNK_SIZE = 65536  # characters; other threads can run between two chunks


def split_lines(text: str) -> list[str]:
    """Split at line feeds.

    The text is split in chunks, so that other threads can run in between. Equal lines of a chunk share one
    string object, which saves 4 MB with 10,000 real servers."""
    lines: list[str] = []
    start = 0
    while True:
        end = text.find("\n", start + CHUNK_SIZE)
        if end < 0:
            break
        chunk = text[start:end].split("\n")
        # So many lines have less than one character on average. Python shares such short strings by itself.
        if len(chunk) > CHUNK_SIZE // 2:
            lines += chunk
        else:
            first_occurrences: dict[str, str] = {}
            # `setdefault(line, line)` returns the first string that was equal to this line.
            lines += map(first_occurrences.setdefault, chunk, chunk)
        start = end + 1
    lines += text[start:].split("\n")
    return lines


class OpenFile:
    """A file that is being read."""

    def __init__(self, origin: Origin, text: str, directory: str, checks_before: IncludeCheck) -> None:
        self.origin = origin  # its path, and the line that has included it
        self.directory = directory  # the value of `${_PWD}` in this file
        self.checks_before = checks_before  # the setting of `include_check` to restore at the end of the file
        self.number = 0  # of the line that was read last
        self.continued = False  # whether that line ends with a backslash
        # Counts malformed lines; a severe one, such as one with a NUL byte, counts as several.
        # `physical_lines` abandons the file after too many.
        self.broken = 0
        self.text_lines = split_lines(text)
        self.lines = enumerate(self.text_lines, 1)

    def next_line(self) -> str | None:
        self.number, line = next(self.lines, (self.number, None))
        return line

    def abandon(self) -> None:
        """Skip the rest of the file."""
        for _ in self.lines:
            pass

    @property
    def physical(self) -> PhysicalLine:
        return PhysicalLine(self.origin, self.number)


@dataclass(slots=True)
class IncludedFiles:
    """Files of an include that are not read yet."""

    paths: deque[str]
    checks: IncludeCheck  # which problems of these files are errors
    included_from: Span
    is_measured: bool = False  # whether `paths` are known to fit into the limits of all files


@dataclass(slots=True)
class ExpandedLines:
    """The lines to which a sequence (`~SEQ`, `~LST`) or multi-line definition expands the line at `physical`.

    Each line comes with the (name, value) pairs to define before it is read. `count` is the number of lines
    that a sequence produces together with the enclosing sequences. `name` is the name of the definition, or
    "" for a sequence."""

    lines: Iterator[tuple[Text, Iterable[tuple[str, str]]]]
    physical: PhysicalLine
    count: int
    name: str = ""
    # In the dry run that only counts lines (see `expander`), each line stands for so many lines.
    weight: int = 1


class ReadingStack(list[OpenFile | IncludedFiles | ExpandedLines]):
    """The stack of inputs. The last element is read next."""

    @property
    def files(self) -> list[OpenFile]:
        """The include chain, from the main file on."""
        return [element for element in self if isinstance(element, OpenFile)]

    @property
    def file(self) -> OpenFile:
        """The file that contains the current line."""
        return next(element for element in reversed(self) if isinstance(element, OpenFile))

    @property
    def expansions(self) -> list[ExpandedLines]:
        return [element for element in self if isinstance(element, ExpandedLines)]

    @property
    def is_too_deep(self) -> bool:
        # Only files and expansions count as levels. The first test is a shortcut that avoids building the
        # lists.
        return len(self) > MAX_NESTING and len(self.files) + len(self.expansions) > MAX_NESTING

    def abandon_line(self) -> None:
        """Drop the pending expansions and includes of the file's current line."""
        while not isinstance(self[-1], OpenFile):
            self.pop()

    def abandon_files(self) -> None:
        """Read nothing more. The files stay on the stack, so that the reader closes each as usual."""
        files = self.files
        self[:] = files
        for file in files:
            file.abandon()
