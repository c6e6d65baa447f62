"""The entry point of the preprocessor: `LineReader` turns files into logical lines. Pure.

A `LogicalLine` is what the parser reads: a keyword with its arguments, or a single brace. The physical line
`TCP_CHECK { retry 2 }  # web` gives four: `TCP_CHECK`, `{`, `retry 2` and `}`. On the way, a line is a
`Text`: a string that knows the original column of each character, for diagnostics.

The next line always comes from the top of the `ReadingStack`, which has three kinds of input:

- `OpenFile`: a file that is being read.
- `IncludedFiles`: the files of an `include` that are not opened yet.
- `ExpandedLines`: the lines that a sequence (`~SEQ`) or a definition (`$NAME=`) of several lines produces.

Files are read lazily, line by line, because the parser may change the *include level* while it consumes the
lines. That level says which problems of an `include` are errors (`include_check` of `global_defs`).

Each line goes through these steps (keepalived.conf(5)): remove the comment, evaluate the condition, record a
definition, expand a sequence, resolve references, remove a comment again, follow an include, split at braces.
The text after a brace is a line of its own, and goes through all steps but the first.

Most lines need none of these steps but the first and the last. They take the lexer's fast path
(`_parts_if_plain`), whose results are cached.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from operator import itemgetter

from keepalive_py.config.language.diagnostics import Diagnostics, Span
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
from keepalive_py.config.preprocess.reading_stack import ExpandedLines, IncludedFiles, OpenFile, ReadingStack

__all__ = [
    "IncludeCheck",
    "IncludeLevel",
    "LineReader",
    "ReadOptions",
]

# A longer line takes the general path, which checks the limit on its length.
_MAX_PLAIN_LENGTH = 250

# `@ID text` applies only on the node with that ID, and `@^ID text` on all other nodes.
_CONDITION = re.compile(r"@(\^?)([^ \t\r\v\f]*)(?:[ \t\r\v\f]+(.*))?", re.DOTALL)


def _lowest(low: int, high: int) -> int:
    """The default of `ReadOptions.random`. It makes reading reproducible."""
    return low


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOptions:
    """Inputs of the text besides the files.

    `config_id` is what `@ID` compares with. `random(low, high)` returns an int, both ends
    included. `directory` is the base of the main file's path, if that is relative (for `${_PWD}`).
    """

    config_id: str = ""
    strict_includes: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    random: Callable[[int, int], int] = _lowest
    directory: str = ""


class LineReader:
    """A lazy iterable of the logical lines of a configuration. It can be iterated only once.

    `diagnostics` may be shared with the parser, so that all diagnostics are in reading order.
    """

    def __init__(
        self, path: str, source: Source, options: ReadOptions, diagnostics: Diagnostics | None = None
    ) -> None:
        self.path = path
        self.config_id = options.config_id
        self.named_ids: set[str] = set()  # the nodes that the conditions have named so far
        self.diagnostics = Diagnostics() if diagnostics is None else diagnostics
        self.include_level = IncludeLevel(IncludeCheck.ALL if options.strict_includes else IncludeCheck.NONE)
        self._plain_parts = lru_cache(maxsize=512)(_parts_if_plain)  # most lines of a large file recur
        stack = ReadingStack()
        self._stack = stack
        self.files = ConfigFiles(source, options.directory, self.include_level, stack, self.diagnostics)
        self._physical_lines = PhysicalLines(stack, self.diagnostics)
        self._definitions = Definitions(
            config_id=options.config_id, environment=options.environment, random=options.random
        )
        self._expander = Expander(
            self._definitions, stack, self._physical_lines, self.diagnostics, self._count_in_dry_run
        )
        self._options = options

    def __iter__(self) -> Iterator[LogicalLine]:
        for path in self.files.main_files(self.path):
            self.files.open_main(path)
            while self._stack:  # the call in each branch pops `top` once that is exhausted
                top = self._stack[-1]
                if isinstance(top, OpenFile):
                    yield from self._read_file(top)
                elif isinstance(top, IncludedFiles):
                    self.files.open_next(top)
                else:  # ExpandedLines
                    text = self._expander.next_line(top)
                    if text is not None:
                        yield from self._split_at_braces(text, top.physical)

    def _count_in_dry_run(self) -> int:
        """Return how many lines the sequences and definitions of all files would produce.

        This is a dry run with a second reader, which lets the `Expander` refuse a huge configuration early.
        """
        reader = LineReader(self.path, self.files.source, self._options)
        reader._expander.is_dry_run = True
        for _ in reader:
            pass
        return reader._expander.expanded_lines

    @property
    def definitions(self) -> Mapping[str, Definition]:
        """The definitions so far."""
        return self._definitions.by_name

    def take_consulted(self) -> dict[str, Definition | None]:
        return self._definitions.take_consulted()

    def source_lines(self, line: LogicalLine) -> list[str] | None:
        """Return all lines of the file that `line` was just read from, or None if a sequence or a definition
        produced the line.

        With this and `skip_lines`, the parser passes over blocks whose text it has parsed before.
        """
        top = self._stack[-1] if self._stack else None
        return top.text_lines if isinstance(top, OpenFile) and top.origin is line.span.origin else None

    def skip_lines(self, count: int) -> None:
        """Skip the next `count` physical lines of the current file."""
        top = self._stack[-1]
        assert isinstance(top, OpenFile)
        next(islice(top.lines, count, count), None)  # the `consume` recipe of itertools

    def abandon(self, span: Span, with_file: bool) -> bool:
        """Drop the rest of the expansion that has produced the line at `span`. For any other line, drop the
        rest of its file if `with_file` is set. Return whether anything was dropped."""
        if not self._stack or self._stack.file.origin is not span.origin:
            return False
        if isinstance(self._stack[-1], ExpandedLines):
            self._stack.abandon_line()
            return True
        if with_file:
            self._stack.file.abandon()
        return with_file

    def _read_file(self, file: OpenFile) -> Iterator[LogicalLine]:
        """Read to the end of the file, or until an include or an expansion is pushed onto the stack."""
        # Local variables, because the loop runs for every line.
        split_plain = self._plain_parts
        stack = self._stack
        origin = file.origin
        for number, line in filter(itemgetter(1), file.lines):  # without empty lines
            parts = split_plain(line)
            if parts is not None:
                for part in parts:
                    yield PlainLine(part, origin, number)
                continue
            file.number = number  # `file.physical`, the position for diagnostics, is made from it
            text = self._physical_lines.uncomment(line, file)
            if text is not None:
                yield from self._split_at_braces(_strip_before_backslash(text), file.physical)
            # The line has pushed an include or an expansion, which must be read first. `file.lines` is an
            # iterator, so a later call continues after this line.
            if stack[-1] is not file:
                return
        self.files.close(file)

    def _split_at_braces(self, text: Text, physical: PhysicalLine) -> Iterator[LogicalLine]:
        """Split a line without comment into logical lines: each brace ends one."""
        rest = text
        while True:
            prepared = self._preprocess(rest, physical)
            if prepared is None:
                return
            before, brace, rest = split_brace(prepared)
            if before.text:
                yield from self._split_into_words(before, physical)
            if not brace.text:
                return
            yield brace_line(brace, physical)

    def _split_into_words(self, text: Text, physical: PhysicalLine) -> Iterator[LogicalLine]:
        line, unclosed = logical_line(text, physical)
        if unclosed is not None:
            self._physical_lines.report_quote(unclosed, physical)
        if text.text.endswith("\\"):
            self.diagnostics.add(
                preprocess_diagnostics.trailing_backslash(physical.part(text, len(text) - 1, len(text)))
            )
        if line is not None:
            # A comment that begins within a word, at the position `cut`, is noted on the logical line that
            # ends there. In `authentication { auth_pass ab#cd`, only `auth_pass ab` gets a `cut_text`.
            cut = self._physical_lines.cut
            if cut is not None and cut == physical.span(line.span.end_column, line.span.end_column):
                line.cut_text = self._physical_lines.cut_text
            yield line

    def _preprocess(self, text: Text, physical: PhysicalLine) -> Text | None:
        """Apply the condition, the expansions and an include. Return the text that is left to split, or None
        if nothing is left or its replacement is on the stack."""
        conditional = self._apply_condition(text)
        if conditional is None:
            return None
        expanded = self._expander.expand(conditional, physical)
        if expanded is None:
            return None
        include = parse_include(expanded.text)
        if include is None:
            return expanded if expanded.text else None
        self.files.include(include, physical.whole(expanded))
        return None

    def _apply_condition(self, text: Text) -> Text | None:
        """Return the text after `@ID` or `@^ID`, or None if the condition is false. Other lines are
        unchanged."""
        match = _CONDITION.fullmatch(text.text)
        if match is None:
            return text
        negation, name, rest = match.groups()
        self.named_ids.add(name)
        conditional_text = text.cut(match.start(3)) if rest else None
        applies_here = name != self.config_id if negation else name == self.config_id
        if applies_here:
            return conditional_text
        if conditional_text is not None and parse_definition(conditional_text.text):
            self._physical_lines.continuation()  # skip the further lines of a disabled definition
        return None


def _parts_if_plain(line: str) -> list[PlainPart] | None:
    """Split a line by the lexer's fast path. Return None if the line needs the general path."""
    if len(line) >= _MAX_PLAIN_LENGTH or "include" in line:
        return None
    match = PLAIN.match(line)
    if match is None:
        return None
    end = match.end()
    if end == len(line):
        return plain_parts(line)
    rest_is_comment = line[end] in "#!" and "\0" not in line and not cuts_word(line, end)
    return plain_parts(line[:end]) if rest_is_comment else None


def _strip_before_backslash(text: Text) -> Text:
    """Remove the blanks before a backslash at the end."""
    if not text.text.endswith("\\"):
        return text
    return text.cut(0, len(text) - 1).strip().joined(text.cut(len(text) - 1))
