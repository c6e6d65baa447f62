"""Parse `include` and its five strict variants, such as `includer`, and find the files that they name. Pure.

The variant and the keyword `include_check` decide which failures are errors. Files are looked up through a
`Source`, which stands for the file system.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from keepalive_py.config.language.source import Source, directory_of, join

__all__ = [
    "Include",
    "IncludeCheck",
    "IncludeLevel",
    "Missing",
    "Resolution",
    "alternatives",
    "escaped",
    "parse_include",
    "resolve",
]

MAX_ALTERNATIVES = 1000
_DEEPEST_BRACES = 30


class IncludeCheck(enum.IntFlag):
    """Which problems of an include count as errors (keepalived.conf(5) `include_check`).

    - READ: a file cannot be read.
    - MATCH: a file that is named without a wildcard does not exist.
    - WILDCARD: a wildcard matches no file.
    - BRACE: an alternative of `{a,b}` does not exist.
    """

    NONE = 0
    READ = 1
    MATCH = 2
    WILDCARD = 4
    BRACE = 8
    ALL = 15


_CHECK_WORDS = {
    "read": IncludeCheck.READ,
    "match": IncludeCheck.MATCH,
    "wildcard_match": IncludeCheck.WILDCARD,
    "brace_match": IncludeCheck.BRACE,
}


@dataclass(slots=True)
class IncludeLevel:
    """The checks that apply to the next includes. The parser calls `set` at an `include_check` line, and the
    reader restores `checks` at the end of each file."""

    checks: IncludeCheck = IncludeCheck.NONE

    def set(self, words: Sequence[str]) -> list[tuple[int, str]]:
        """Apply the words after `include_check`. Return the index of each bad word with its problem.

        Without words, all checks are on. `+word` adds a check and `-word` removes one. A first word without a
        sign replaces all checks by READ and that check. The man page says `readable`, but keepalived accepts
        only `read`."""
        if not words:
            self.checks = IncludeCheck.ALL
        problems: list[tuple[int, str]] = []
        for index, word in enumerate(words):
            check = _CHECK_WORDS.get(word.lstrip("+-") if word[:1] in {"+", "-"} else word)
            if check is None:
                problems.append((index, f"`{word}` is none of {', '.join(_CHECK_WORDS)}"))
            elif word.startswith("+"):
                self.checks |= check
            elif word.startswith("-"):
                self.checks &= ~check
            elif index:
                problems.append((index, f"a word after the first needs a sign: `+{word}` or `-{word}`"))
            else:
                self.checks = IncludeCheck.READ | check
        return problems


_FORM = re.compile(r"include([rmwba]?)[ \t]+(.+)", re.DOTALL)
_CHECKS_OF_FORM = {
    "": IncludeCheck.NONE,
    "r": IncludeCheck.READ,
    "m": IncludeCheck.READ | IncludeCheck.MATCH,
    "w": IncludeCheck.READ | IncludeCheck.MATCH | IncludeCheck.WILDCARD,
    "b": IncludeCheck.READ | IncludeCheck.BRACE,
    "a": IncludeCheck.ALL,
}


@dataclass(frozen=True, slots=True)
class Include:
    """An include line. `pattern` is the whole rest of the line: one name, even with blanks or quotes."""

    pattern: str
    checks: IncludeCheck


def parse_include(text: str) -> Include | None:
    match = _FORM.fullmatch(text)
    if not match:
        return None
    return Include(match.group(2), _CHECKS_OF_FORM[match.group(1)])


class Missing(enum.Enum):
    """Reasons why an include found nothing. The value is the bit that makes it an error."""

    FILE = IncludeCheck.MATCH
    WILDCARD = IncludeCheck.WILDCARD
    ALTERNATIVE = IncludeCheck.BRACE


@dataclass(frozen=True, slots=True)
class Resolution:
    """The files that an include names."""

    paths: list[str]  # in reading order
    watched: list[str]  # the patterns that were looked for
    missing: Missing | None = None  # the worst problem
    absent: tuple[str, ...] = ()  # the names that have this problem


def escaped(path: str) -> str:
    """A pattern that matches exactly `path` (glob(7))."""
    return re.sub(r"([*?\[\\])", r"\\\1", path)


def resolve(pattern: str, directory: str, source: Source) -> Resolution | None:
    """The files that `pattern` means in `directory`, or None when its braces stand for more
    than `MAX_ALTERNATIVES` names."""
    names = alternatives(pattern)
    if names is None:
        return None
    paths: list[str] = []
    watched: list[str] = []
    unmatched: list[tuple[Missing, str]] = []
    for name in names:
        looked_for = join(escaped(directory), name)
        matches = source.glob(looked_for)
        watched.append(looked_for)
        paths.extend(matches)
        if not matches:
            unmatched.append((_kind_of_miss(name, looked_for, source), name))
    absent = tuple(name for kind, name in unmatched if kind is Missing.FILE)
    if absent:
        # If the pattern has no braces, it is its own only alternative.
        kind = Missing.FILE if names == [pattern] else Missing.ALTERNATIVE
        return Resolution(paths, watched, kind, absent)
    if not paths:
        return Resolution(paths, watched, Missing.WILDCARD, (pattern,))
    return Resolution(paths, watched)


_WILDCARD = re.compile(r"(?<!\\)[*?\[]")


def _kind_of_miss(name: str, looked_for: str, source: Source) -> Missing:
    """A wildcard in a directory that does not exist is a missing file, not an empty match."""
    if not _WILDCARD.search(name):
        return Missing.FILE
    # Find the longest leading directory without a wildcard, and test whether it exists.
    fixed = looked_for
    while _WILDCARD.search(fixed):
        fixed = directory_of(fixed)
    return Missing.WILDCARD if not fixed or source.glob(fixed) else Missing.FILE


def alternatives(pattern: str) -> list[str] | None:
    """Expand `a{b,c}d` to `abd` and `acd`, as GLOB_BRACE of glob(3) does. An unmatched brace is an ordinary
    character. Return None if there are too many alternatives."""
    if pattern.count("{") > _DEEPEST_BRACES:
        return None
    names = list(islice(_alternatives(pattern), MAX_ALTERNATIVES + 1))
    return names if len(names) <= MAX_ALTERNATIVES else None


def _alternatives(pattern: str) -> Iterator[str]:
    opening = pattern.find("{")
    parts = _brace_parts(pattern, opening) if opening >= 0 else None
    if parts is None:
        yield pattern
        return
    inside, rest = parts
    for part in inside:
        yield from _alternatives(pattern[:opening] + part + rest)


def _brace_parts(pattern: str, opening: int) -> tuple[list[str], str] | None:
    """Return the alternatives between the brace at `opening` and its closing brace, and the text after it."""
    depth = 0
    parts: list[str] = []
    start = opening + 1
    for index in range(opening, len(pattern)):
        character = pattern[index]
        if character == "{":
            depth += 1
        elif character == "}":
            depth -= 1
        if depth == 0 or (depth == 1 and character == ","):
            parts.append(pattern[start:index])
            start = index + 1
        if depth == 0:
            return parts, pattern[start:]
    return None
