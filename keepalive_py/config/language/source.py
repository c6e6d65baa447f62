"""`Source`: the interface through which the configuration's files are read, and glob matching. Pure.

The implementation for the real file system is in `sources/files.py`. `Documents` holds texts in memory.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from posixpath import normpath
from typing import Final, Protocol

from keepalive_py.text import encode_text

__all__ = [
    "MAX_FILE_BYTES",
    "Documents",
    "Source",
    "SourceProblem",
    "directory_of",
    "join",
    "matching_paths",
    "path_matches",
]


MAX_FILE_BYTES: Final = 64 << 20  # bytes of a file; a hundred thousand real servers take a third of it


class SourceProblem(enum.Enum):
    """Why a path cannot be read as a configuration file. The value is the text for messages."""

    MISSING = "no such file"
    DIRECTORY = "a directory"
    NOT_REGULAR = "not a regular file"
    NULL = "not a regular file, but /dev/null"  # a link to it switches a file off
    EXECUTABLE = "executable"
    UNREADABLE = "not readable"
    TOO_LARGE = "larger than 64 MiB"


class Source(Protocol):
    """The file system as the preprocessor sees it. No method raises."""

    def read(self, path: str) -> bytes | SourceProblem:
        """The content, or why there is none. A file with any execute bit is refused, as
        keepalived does."""

    def glob(self, pattern: str) -> list[str]:
        """Paths that match `*`, `?` and `[…]`, sorted by byte value (glob(7)); braces are
        not special. A pattern without wildcards matches itself if that path exists."""


def directory_of(path: str) -> str:
    """The directory part of `path`, without a last slash; "" for a bare name."""
    head, slash, _ = path.rpartition("/")
    return head or slash


def join(directory: str, path: str) -> str:
    if path.startswith("/") or not directory:
        return path
    if not path:
        return directory
    return f"{directory.rstrip('/')}/{path}"


ListDirectory = Callable[[str], Iterable[str]]
Exists = Callable[[str], bool]
WILDCARD = re.compile(r"[*?\[\\]")


def matching_paths(pattern: str, names_in: ListDirectory, exists: Exists) -> list[str]:
    """Return the sorted paths that match `pattern`, like glob(3).

    `names_in` lists a directory, and returns nothing for a path that is not a directory."""
    segments = [segment for segment in pattern.split("/") if segment]
    start = "/" if pattern.startswith("/") else ""
    return sorted({path for path in _descend(start, segments, names_in) if path and exists(path)})


def path_matches(pattern: str, path: str) -> bool:
    """Tell whether `pattern` would match a file at `path`. Neither may have needless slashes."""
    segments, names = pattern.split("/"), path.split("/")
    return len(segments) == len(names) and "\0" not in path and all(map(_name_matches, segments, names))


def _name_matches(segment: str, name: str) -> bool:
    if not WILDCARD.search(segment):
        return segment == name
    is_listed = name not in ("", ".", "..")
    return is_listed and name in _names_matching("", segment, lambda _: (name,))


def _descend(base: str, segments: list[str], names_in: ListDirectory) -> Iterator[str]:
    if not segments:
        yield base
        return
    for name in _names_matching(base, segments[0], names_in):
        yield from _descend(join(base, name), segments[1:], names_in)


def _names_matching(base: str, segment: str, names_in: ListDirectory) -> Iterable[str]:
    if not WILDCARD.search(segment):
        return (segment,)
    regex = re.compile(_segment_regex(segment), re.DOTALL)
    # As in glob(7), a name with a leading dot matches only if the pattern begins with a dot too.
    includes_hidden = segment.startswith((".", "\\."))
    return (
        name
        for name in names_in(base or ".")
        if regex.fullmatch(name) and (includes_hidden or not name.startswith("."))
    )


_SEGMENT_PARTS = re.compile(
    r"\\(?P<escaped>.)"
    r"|(?P<question_mark>\?)"
    r"|\[(?P<negated>[!^]?)(?P<members>\]?[^\]]*)\]"
    r"|(?P<plain>.)",
    re.DOTALL,
)


@lru_cache(maxsize=256)
def _segment_regex(segment: str) -> str:
    """Translate one segment of a glob pattern into a regular expression.

    The text between two stars is an atomic group, matched at its first occurrence without backtracking. That
    finds the same names and avoids exponential time. For example, `a*b*c` gives `a(?>.*?b).*c`."""
    pieces = [""]
    for part in _SEGMENT_PARTS.finditer(segment):
        if part.group() == "*":
            pieces.append("")
        else:
            pieces[-1] += _part_regex(part)
    if len(pieces) == 1:
        return pieces[0]
    first, *middle, last = pieces
    return first + "".join(f"(?>.*?{piece})" for piece in middle) + f".*{last}"


def _part_regex(part: re.Match[str]) -> str:
    escaped, question_mark, negated, members, plain = part.groups()
    if question_mark:
        return "."
    if members:
        return f"[{'^' if negated else ''}{_set_regex(members)}]"
    return re.escape(escaped or plain or part.group())


_RANGE = re.compile(r"(.)-(.)|(.)", re.DOTALL)


def _set_regex(members: str) -> str:
    """Translate the inside of a bracket. A range that runs backwards is empty. An empty set becomes a slash,
    which no file name has."""
    parts = ((low or single, high or single) for low, high, single in _RANGE.findall(members))
    return "".join(f"{re.escape(low)}-{re.escape(high)}" for low, high in parts if low <= high) or "/"


@dataclass(slots=True)
class Documents:
    """Texts in memory, by path. `problems` are paths that exist but cannot be read."""

    texts: Mapping[str, bytes | str]
    problems: Mapping[str, SourceProblem] = field(default_factory=dict)

    def read(self, path: str) -> bytes | SourceProblem:
        path = normpath(path)
        if path in self.problems:
            return self.problems[path]
        if path not in self.texts:
            return SourceProblem.DIRECTORY if self._exists(path) else SourceProblem.MISSING
        text = self.texts[path]
        return encode_text(text) if isinstance(text, str) else text

    def glob(self, pattern: str) -> list[str]:
        return matching_paths(pattern, self._names_in, self._exists)

    def _paths(self) -> Iterator[str]:
        yield from self.texts
        yield from self.problems

    def _names_in(self, directory: str) -> set[str]:
        prefix = "" if normpath(directory) == "." else normpath(directory).rstrip("/") + "/"
        inside = (path[len(prefix) :] for path in self._paths() if path.startswith(prefix))
        return {name.split("/")[0] for name in inside} - {""}

    def _exists(self, path: str) -> bool:
        path = normpath(path)
        return any(known == path or known.startswith(path.rstrip("/") + "/") for known in self._paths())
