"""What is being read: files, includes with files left, and lines made of one line. Pure.

What stands for a line is put above its file, and read first. Nothing recurses, so no text can
exhaust the interpreter.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keepalive_py.config.language.diagnostics import Origin, Span
from keepalive_py.config.language.lexer import PhysicalLine, Text
from keepalive_py.config.preprocess.includes import IncludeCheck
from keepalive_py.dataclasses import dataclass

__all__ = ["MAX_NESTING", "IncludedFiles", "MadeLines", "OpenFile", "ReadingStack"]

MAX_NESTING = 100
CHUNK_SIZE = 65536  # characters; other threads can run between two chunks


def split_lines(text: str) -> list[str]:
    """Split at line feeds. Equal lines of a chunk share one object, which saves 4 MB with 10,000 real
    servers."""
    lines: list[str] = []
    start = 0
    while (end := text.find("\n", start + CHUNK_SIZE)) >= 0:
        chunk = text[start:end].split("\n")
        is_shared = len(chunk) > CHUNK_SIZE // 2  # Python shares texts of up to one character by itself
        lines += chunk if is_shared else map(dict[str, str]().setdefault, chunk, chunk)
        start = end + 1
    lines += text[start:].split("\n")
    return lines


class OpenFile:
    """A file that is being read. `number` and `continued` are of the line read last."""

    def __init__(self, origin: Origin, text: str, directory: str, checks_before: IncludeCheck) -> None:
        self.origin = origin
        self.directory = directory
        self.checks_before = checks_before
        self.number = 0
        self.continued = False
        self.broken = 0
        self.text_lines = split_lines(text)
        self.lines = enumerate(self.text_lines, 1)

    def next_line(self) -> str | None:
        self.number, line = next(self.lines, (self.number, None))
        return line

    def abandon(self) -> None:
        for _ in self.lines:
            pass

    @property
    def place(self) -> PhysicalLine:
        return PhysicalLine(self.origin, self.number)


@dataclass(slots=True)
class IncludedFiles:
    """Files of an include that are not read yet."""

    paths: Iterator[str]
    checks: IncludeCheck
    included_from: Span


@dataclass(slots=True)
class MadeLines:
    """Lines that a sequence or a definition makes of the line at `place`.

    Each has the definitions that it needs. `count` is how many lines a sequence makes together with
    those around it; `name` is the definition, "" for a sequence."""

    lines: Iterator[tuple[Text, Iterable[tuple[str, str]]]]
    place: PhysicalLine
    count: int
    name: str = ""
    weight: int = 1  # how many lines each stands for, when they are only counted


class ReadingStack(list[OpenFile | IncludedFiles | MadeLines]):
    """The last element is read next."""

    @property
    def files(self) -> list[OpenFile]:
        """The include chain, from the main file on."""
        return [element for element in self if isinstance(element, OpenFile)]

    @property
    def file(self) -> OpenFile:
        """The file that the current line stands in."""
        return next(element for element in reversed(self) if isinstance(element, OpenFile))

    @property
    def made(self) -> list[MadeLines]:
        return [element for element in self if isinstance(element, MadeLines)]

    @property
    def is_too_deep(self) -> bool:
        return len(self) > MAX_NESTING and len(self.files) + len(self.made) > MAX_NESTING

    def abandon_line(self) -> None:
        """Drop what stands for the current line of the file."""
        while not isinstance(self[-1], OpenFile):
            self.pop()

    def abandon_files(self) -> None:
        """Read nothing more."""
        self[:] = files = self.files
        for file in files:
            file.abandon()
