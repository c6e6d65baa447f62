"""From files to logical lines: includes, conditions, definitions, sequences. Pure.

A file is read line by line and lazily, because the block layer may change the include
level (`include_check` of `global_defs`) while it consumes the lines.

A line goes through these in turn (keepalived.conf(5)): comment, condition, definition,
sequence, references, comment again, include, braces. What follows a brace is a line of
its own and goes through all but the first.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from itertools import islice
from operator import itemgetter

from keepalive_py.config.language.diagnostics import Diagnostics
from keepalive_py.config.language.lexer import (
    PLAIN,
    PhysicalLine,
    PlainLine,
    PlainPart,
    Text,
    brace_line,
    cuts_word,
    logical_line,
    plain_parts,
    split_brace,
)
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.source import Source
from keepalive_py.config.preprocess import preprocess_diagnostics
from keepalive_py.config.preprocess.config_files import ConfigFiles
from keepalive_py.config.preprocess.definitions import Definition, Definitions, parse_definition
from keepalive_py.config.preprocess.expander import Expander
from keepalive_py.config.preprocess.includes import IncludeCheck, IncludeLevel, parse_include
from keepalive_py.config.preprocess.physical_lines import PhysicalLines
from keepalive_py.config.preprocess.reading_stack import IncludedFiles, OpenFile, ReadingStack
from keepalive_py.dataclasses import dataclass, field

__all__ = [
    "IncludeCheck",
    "IncludeLevel",
    "LineReader",
    "ReadOptions",
]

# A longer line takes the slow way, where its length is judged.
_MAX_PLAIN_LENGTH = 250

_CONDITION = re.compile(r"@(\^?)([^ \t\r\v\f]*)(?:[ \t\r\v\f]+(.*))?", re.DOTALL)


def _lowest(low: int, high: int) -> int:
    return low


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOptions:
    """Inputs of the text besides the files.

    `config_id` is what `@ID` compares with. `random(low, high)` answers an int, both ends
    included. `directory` is where the main file's relative path starts (for `${_PWD}`).
    """

    config_id: str = ""
    strict_includes: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    random: Callable[[int, int], int] = _lowest
    directory: str = ""


class LineReader:
    """Iterate it once; it reads no further than it was asked.

    `diagnostics` may be shared with the block layer, so that all stand in reading order.
    """

    def __init__(
        self, path: str, source: Source, options: ReadOptions, diagnostics: Diagnostics | None = None
    ) -> None:
        self.path = path
        self.config_id = options.config_id
        self.named_ids: set[str] = set()  # by the conditions so far
        self.diagnostics = Diagnostics() if diagnostics is None else diagnostics
        self.include_level = IncludeLevel(IncludeCheck.ALL if options.strict_includes else IncludeCheck.NONE)
        self._plain_parts = lru_cache(maxsize=512)(_parts_if_plain)  # most lines of a large file recur
        self._stack = stack = ReadingStack()
        self.files = ConfigFiles(source, options.directory, self.include_level, stack, self.diagnostics)
        self._physical_lines = PhysicalLines(stack, self.diagnostics)
        self._definitions = Definitions(
            config_id=options.config_id, environment=options.environment, random=options.random
        )
        self._expander = Expander(
            self._definitions, stack, self._physical_lines, self.diagnostics, self._count_ahead
        )
        self._options = options

    def __iter__(self) -> Iterator[LogicalLine]:
        for path in self.files.main_files(self.path):
            self.files.open_main(path)
            while self._stack:
                top = self._stack[-1]
                if isinstance(top, OpenFile):
                    yield from self._read_file(top)
                elif isinstance(top, IncludedFiles):
                    self.files.open_next(top)
                elif (text := self._expander.next_line(top)) is not None:
                    yield from self._line(text, top.place)

    def _count_ahead(self) -> int:
        """Return how many lines the sequences and definitions of all files make, without making them."""
        reader = LineReader(self.path, self.files.source, self._options)
        reader._expander.only_counts = True
        for _ in reader:
            pass
        return reader._expander.lines_made

    @property
    def definitions(self) -> Mapping[str, Definition]:
        """The definitions so far. The mapping does not change; a further definition makes a new one."""
        return self._definitions.snapshot()

    def lines_around(self, line: LogicalLine) -> list[str] | None:
        """Return the lines of the file that `line` was just read from. None: a sequence or a definition made
        it."""
        top = self._stack[-1] if self._stack else None
        return top.text_lines if isinstance(top, OpenFile) and top.origin is line.span.origin else None

    def skip_lines(self, count: int) -> None:
        """Go on `count` lines after the present one of the same file."""
        top = self._stack[-1]
        assert isinstance(top, OpenFile)
        next(islice(top.lines, count, count), None)

    def _read_file(self, file: OpenFile) -> Iterator[LogicalLine]:
        """Read to the end of the file, or until something stands above it on the stack."""
        plain, stack, origin = self._plain_parts, self._stack, file.origin
        for number, line in filter(itemgetter(1), file.lines):  # without empty lines
            if (parts := plain(line)) is not None:
                for part in parts:
                    yield PlainLine(part, origin, number)
                continue
            file.number = number
            text = self._physical_lines.uncomment(line, file)
            if text is not None:
                yield from self._line(_close_up_backslash(text), file.place)
            if stack[-1] is not file:
                return
        self.files.close(file)

    def _line(self, text: Text, place: PhysicalLine) -> Iterator[LogicalLine]:
        """Split a line without comment into logical lines: each brace ends one."""
        rest: Text | None = text
        while rest is not None and (rest := self._prepared(rest, place)) is not None:
            before, brace, rest = split_brace(rest)
            if before.text:
                yield from self._words(before, place)
            if not brace.text:
                return
            yield brace_line(brace, place)

    def _words(self, text: Text, place: PhysicalLine) -> Iterator[LogicalLine]:
        line, unclosed = logical_line(text, place)
        if unclosed is not None:
            self._physical_lines.report_quote(unclosed, place)
        if text.text.endswith("\\"):
            self.diagnostics.add(
                preprocess_diagnostics.trailing_backslash(place.part(text, len(text) - 1, len(text)))
            )
        if line is not None:
            cut = self._physical_lines.cut
            if cut is not None and cut == place.span(line.span.end_column, line.span.end_column):
                line.cut_text = self._physical_lines.cut_text
            yield line

    def _prepared(self, text: Text, place: PhysicalLine) -> Text | None:
        """The line ready to be cut at its first brace. None when nothing is left of it or
        when what stands for it is now on the stack."""
        conditional = self._condition(text)
        if conditional is None:
            return None
        expanded = self._expander.expand(conditional, place)
        if expanded is None:
            return None
        include = parse_include(expanded.text)
        if include is None:
            return expanded if expanded.text else None
        self.files.include(include, place.whole(expanded))
        return None

    def _condition(self, text: Text) -> Text | None:
        """`@ID rest` and `@^ID rest`: the rest when the condition holds."""
        match = _CONDITION.fullmatch(text.text)
        if match is None:
            return text
        differs, name, rest = match.groups()
        self.named_ids.add(name)
        kept = text.cut(match.start(3)) if rest else None
        if (name == self.config_id) != bool(differs):
            return kept
        if kept is not None and parse_definition(kept.text):
            self._physical_lines.continuation()
        return None


def _parts_if_plain(line: str) -> list[PlainPart] | None:
    if len(line) < _MAX_PLAIN_LENGTH and "include" not in line and (match := PLAIN.match(line)):
        end = match.end()
        if end == len(line) or (line[end] in "#!" and "\0" not in line and not cuts_word(line, end)):
            return plain_parts(line[:end])
    return None


def _close_up_backslash(text: Text) -> Text:
    """Remove the blanks before a backslash at the end."""
    if not text.text.endswith("\\"):
        return text
    return text.cut(0, len(text) - 1).strip().joined(text.cut(len(text) - 1))
