"""Expand the macros of keepalived.conf(5): definitions (`$NAME=`), references and sequences (`~SEQ`). Pure.

A sequence or a multi-line definition turns one line into several. Those lines are pushed onto the
`ReadingStack` as `MadeLines`, and the `LineReader` reads them next.

A configuration may produce at most MAX_LINES_MADE such lines. To refuse a larger one early, a dry run
precedes the first large sequence: `count_ahead` reads all files with a second `LineReader`, whose expander
has `only_counts` set. That expander estimates the lines of a large sequence from its first row.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from itertools import islice
from math import prod

from keepalive_py.config.language.diagnostics import Diagnostics, Span
from keepalive_py.config.language.lexer import BLANKS, PhysicalLine, Text
from keepalive_py.config.preprocess import preprocess_diagnostics
from keepalive_py.config.preprocess.definitions import (
    Definition,
    Definitions,
    Expansion,
    ReferenceProblem,
    Use,
    parse_definition,
)
from keepalive_py.config.preprocess.physical_lines import HEAVY, PhysicalLines
from keepalive_py.config.preprocess.reading_stack import MAX_NESTING, MadeLines, ReadingStack
from keepalive_py.config.preprocess.sequences import BadSequence, is_sequence, parse_sequence

__all__ = ["Expander"]

# The largest example of keepalived.conf(5) makes a million lines out of sequences.
MAX_LINES_MADE = 2_000_000
# The dry run takes place only if sequences would produce more lines than this.
MAX_UNCOUNTED = 20_000
# In the dry run, a sequence with more lines than this expands only its first row, which counts for all rows.
MAX_COUNTED_ROWS = 100
# An expansion can insert a comment. Removing that comment can leave a `$NAME` at the end of the line, where
# it becomes a reference. So a line is expanded in passes until it no longer changes, up to this limit.
MAX_PASSES = 100
# Only so many bad references are reported, because each search for a similar name takes time.
MAX_PROBLEMS = 1000


class Expander:
    """The part of the `LineReader` that records definitions and expands references and sequences."""

    def __init__(
        self,
        definitions: Definitions,
        stack: ReadingStack,
        physical_lines: PhysicalLines,
        diagnostics: Diagnostics,
        count_ahead: Callable[[], int],
    ) -> None:
        self.only_counts = False
        self._count_ahead = cache(count_ahead)
        self._definitions = definitions
        self._stack = stack
        self._physical_lines = physical_lines
        self._diagnostics = diagnostics
        self.lines_made = 0
        self._reported: set[Span] = set()

    def expand(self, text: Text, place: PhysicalLine) -> Text | None:
        """Return the text with its references resolved.

        Return None if the text was a definition, or if its expansion was pushed onto the stack."""
        for _ in range(MAX_PASSES):
            if is_sequence(text.text):
                self._start_sequence(text, place)
                return None
            if self._define(text):
                return None
            if "$" not in text.text:
                return text
            expansion = self._definitions.expand(text, self._stack.file.directory)
            if expansion.use is not None:
                self._start_body(expansion.text, expansion.use, place)
                return None
            if not expansion.changed or not expansion.text.text:
                self._report_problems(expansion, place)
                return expansion.text
            text = self._physical_lines.uncomment_again(expansion.text, place)
        self._physical_lines.report_broken(
            preprocess_diagnostics.endless_definition(text.text, place.whole(text)), HEAVY
        )
        return None

    def next_line(self, made: MadeLines) -> Text | None:
        """Return the next line of a sequence or a definition; None when there is none."""
        line = next(made.lines, None)
        if line is None:
            self._stack.pop()
            return None
        text, values = line
        if self.only_counts:
            # The line stands for all the skipped rows of the sequences that enclose it.
            self.lines_made += prod(level.weight for level in self._stack.made)
        else:
            self.lines_made += 1
        if self.lines_made > MAX_LINES_MADE:
            self._refuse_more(text, made.place)
            return None
        for name, value in values:
            self._definitions.set(name, value)
        return text

    def _refuse_more(self, text: Text, place: PhysicalLine) -> None:
        self._diagnostics.add(preprocess_diagnostics.too_many_lines(place.whole(text), MAX_LINES_MADE))
        self._stack.abandon_line()

    # Definitions

    def _define(self, text: Text) -> bool:
        """If the text is a definition, record it with its continuation lines and return True."""
        parsed = parse_definition(text.text)
        if parsed is None:
            return False
        name, value = parsed
        self._physical_lines.report_cut_definition()
        following = self._physical_lines.continuation()
        if following is None:
            self._definitions.set(name, value)
            return True
        lines = [line for line in (value.removesuffix("\\").strip(BLANKS), *following) if line]
        # A continued definition without any text is an ordinary empty value.
        self._definitions.define(name, Definition(tuple(lines) or ("",), spread=bool(lines)))
        return True

    def _start_body(self, before: Text, use: Use, place: PhysicalLine) -> None:
        """Push the lines of a multi-line definition. The first is appended to the text `before` the
        reference."""
        at = place.whole(use.at)
        # The definition is being expanded already, so it refers to itself.
        if any(made.name == use.name for made in self._stack.made):
            self._diagnostics.add(preprocess_diagnostics.endless_definition(use.name, at))
        elif self._stack.is_too_deep:
            self._diagnostics.add(preprocess_diagnostics.too_deep(at, MAX_NESTING))
        else:
            first, *others = (Text.at(line, at) for line in use.lines)
            if before.text.strip(BLANKS):
                first = self._physical_lines.uncomment_again(before.joined(first), place)
            lines = ((line, ()) for line in (first, *others))
            self._stack.append(MadeLines(lines, place, self._sequence_lines, use.name))

    def _report_problems(self, expansion: Expansion, place: PhysicalLine) -> None:
        for problem in expansion.problems:
            at = place.whole(problem.at)
            if problem.code == "endless-definition":
                self._physical_lines.report_broken(
                    preprocess_diagnostics.endless_definition(problem.name, at), HEAVY
                )
            elif problem.code == "definition-too-long":
                self._physical_lines.report_broken(
                    preprocess_diagnostics.long_definition(problem.name, at), HEAVY
                )
            elif at not in self._reported and len(self._reported) < MAX_PROBLEMS:
                self._report_problem(problem, at)

    def _report_problem(self, problem: ReferenceProblem, at: Span) -> None:
        """Report a bad reference, and record its position so that it is reported only once.

        The same text is expanded again after each brace of its line, and for each row of a sequence."""
        self._reported.add(at)
        diagnostic = preprocess_diagnostics.bad_reference(problem, at, self._definitions.names())
        if diagnostic is not None:
            self._diagnostics.add(diagnostic)

    # Sequences

    def _start_sequence(self, text: Text, place: PhysicalLine) -> None:
        """Put the text after `~SEQ(…)` on the stack, once for each row of values."""
        try:
            sequence = parse_sequence(text.text, self._value)
        except BadSequence as problem:
            subject = place.part(text, problem.start, problem.end)
            self._diagnostics.add(preprocess_diagnostics.bad_sequence(problem, subject))
            return
        count = self._sequence_lines * sequence.count
        if self._exceeds_line_limit(count):
            self._refuse_more(text, place)
            return
        rest = text.cut(sequence.text_at).strip()
        lines = ((rest, zip(sequence.names, row, strict=True)) for row in sequence.values)
        if self.only_counts and count > MAX_COUNTED_ROWS:
            self._stack.append(MadeLines(islice(lines, 1), place, count, weight=sequence.count))
        else:
            self._stack.append(MadeLines(lines, place, count))

    def _exceeds_line_limit(self, count: int) -> bool:
        """Whether a sequence of `count` lines is too large, by itself or with the rest of the files."""
        if count > MAX_LINES_MADE:
            return True
        needs_dry_run = self.lines_made + count > MAX_UNCOUNTED and not self.only_counts
        return needs_dry_run and self._count_ahead() > MAX_LINES_MADE

    @property
    def _sequence_lines(self) -> int:
        """The product of the lengths of the sequences that enclose the current line."""
        made = self._stack.made
        return made[-1].count if made else 1

    def _value(self, text: str) -> str:
        return self._definitions.expand_value(text, self._stack.file.directory)
