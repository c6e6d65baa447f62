"""Expand the macros of keepalived.conf(5): definitions (`$NAME=`), references and sequences (`~SEQ`). Pure.

A sequence or a multi-line definition turns one line into several. Those lines are pushed onto the
`ReadingStack` as `ExpandedLines`, and the `LineReader` reads them next. A sequence has a *row* of values
for each repetition: `~SEQ(N,3) 10.0.0.$N` has three rows, and gives the lines 10.0.0.1 to 10.0.0.3.

A `Text` is a string (`.text`) that remembers its origin. The `PhysicalLine` from which it comes turns it into
the position (`Span`) of a diagnostic.

A configuration may produce at most MAX_EXPANDED_LINES such lines. To refuse a larger one early, a dry run
precedes the first large sequence: `count_in_dry_run` reads all files with a second `LineReader`, whose
expander has `is_dry_run` set. That expander estimates the lines of a large sequence from its first row.
Of `~SEQ(N,5000) ...` it expands only N=1, and counts each resulting line 5000 times: that is the `weight`.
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
    MultilineReference,
    ReferenceProblem,
    parse_definition,
)
from keepalive_py.config.preprocess.physical_lines import SEVERE_WEIGHT, PhysicalLines
from keepalive_py.config.preprocess.reading_stack import MAX_NESTING, ExpandedLines, ReadingStack
from keepalive_py.config.preprocess.sequences import BadSequence, is_sequence, parse_sequence

__all__ = ["Expander"]

# The largest example of keepalived.conf(5) makes a million lines out of sequences.
MAX_EXPANDED_LINES = 2_000_000
# Whether a dry run takes place: it reads all files again, so it waits until expansions exceed so many lines.
DRY_RUN_THRESHOLD = 20_000
# How exact the dry run is: a sequence of up to so many rows is expanded in full, and a longer one is
# estimated from its first row. Nested sequences multiply: 20 rows within 10 are 200.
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
        count_in_dry_run: Callable[[], int],
    ) -> None:
        self.is_dry_run = False
        self._count_in_dry_run = cache(count_in_dry_run)
        self._definitions = definitions
        self._stack = stack
        self._physical_lines = physical_lines
        self._diagnostics = diagnostics
        self.expanded_lines = 0
        self._next_estimate = DRY_RUN_THRESHOLD  # `expanded_lines` at which definitions are measured again
        self._reported: set[Span] = set()

    def expand(self, text: Text, physical: PhysicalLine) -> Text | None:
        """Return the text with its references resolved.

        Return None if the text was a definition, or if its expansion was pushed onto the stack. `physical` is
        the line of the file from which the text comes; it gives diagnostics their position."""
        for _ in range(MAX_PASSES):
            if is_sequence(text.text):
                self._push_sequence(text, physical)
                return None
            if self._define(text):
                return None
            if "$" not in text.text:
                return text
            expansion = self._definitions.expand(text, self._stack.file.directory)
            if expansion.multiline is not None:
                self._push_definition(expansion.text, expansion.multiline, physical)
                return None
            if not expansion.changed or not expansion.text.text:
                self._report_problems(expansion, physical)
                return expansion.text
            text = self._physical_lines.uncomment_again(expansion.text, physical)
        # A file is abandoned after too many broken lines. This one took long to fail, so it counts as
        # SEVERE_WEIGHT of them. That is unrelated to the `weight` of the dry run.
        self._physical_lines.report_broken(
            preprocess_diagnostics.endless_definition(text.text, physical.whole(text)), SEVERE_WEIGHT
        )
        return None

    def next_line(self, expanded: ExpandedLines) -> Text | None:
        """Return the next line of a sequence or a definition; None when there is none."""
        line = next(expanded.lines, None)
        if line is None:
            self._stack.pop()
            return None
        text, row_variables = line
        if self.is_dry_run:
            # The line stands for all the skipped rows of the sequences that enclose it.
            self.expanded_lines += prod(level.weight for level in self._stack.expansions)
        else:
            self.expanded_lines += 1
        if self.expanded_lines > MAX_EXPANDED_LINES or self._is_in_huge_definition():
            self._report_too_many_lines(text, expanded.physical)
            return None
        for name, value in row_variables:
            self._definitions.set(name, value)
        return text

    def _is_in_huge_definition(self) -> bool:
        """Look now and then whether the outermost open definition alone will exceed the limit."""
        if self.expanded_lines < self._next_estimate:
            return False
        self._next_estimate = self.expanded_lines + DRY_RUN_THRESHOLD
        name = next((level.name for level in self._stack.expansions if level.name), "")
        return self._definitions.count_lines(name) > MAX_EXPANDED_LINES

    def _report_too_many_lines(self, text: Text, physical: PhysicalLine) -> None:
        self._diagnostics.add(preprocess_diagnostics.too_many_lines(physical.whole(text), MAX_EXPANDED_LINES))
        self._stack.abandon_line()

    # Definitions

    def _define(self, text: Text) -> bool:
        """If the text is a definition, record it with its continuation lines and return True."""
        parsed = parse_definition(text.text)
        if parsed is None:
            return False
        name, value = parsed
        self._physical_lines.report_cut_definition()  # warns if a comment begins within a word
        following = self._physical_lines.continuation()
        if following is None:
            self._definitions.set(name, value)
            return True
        lines = [line for line in (value.removesuffix("\\").strip(BLANKS), *following) if line]
        # A continued definition without any text is an ordinary empty value.
        self._definitions.define(name, Definition(tuple(lines) or ("",), is_multiline=bool(lines)))
        return True

    def _push_definition(self, before: Text, multiline: MultilineReference, physical: PhysicalLine) -> None:
        """Push the lines of a multi-line definition. The first is appended to the text `before` the
        reference."""
        span = physical.whole(multiline.reference)
        is_recursive = any(expanded.name == multiline.name for expanded in self._stack.expansions)
        if is_recursive:
            self._diagnostics.add(preprocess_diagnostics.endless_definition(multiline.name, span))
        elif self._stack.is_too_deep:
            self._diagnostics.add(preprocess_diagnostics.too_deep(span, MAX_NESTING))
        else:
            first, *others = (Text.at(line, span) for line in multiline.lines)
            if before.text.strip(BLANKS):
                first = self._physical_lines.uncomment_again(before.joined(first), physical)
            lines = ((line, ()) for line in (first, *others))  # these lines have no row variables
            self._stack.append(ExpandedLines(lines, physical, self._enclosing_rows, multiline.name))

    def _report_problems(self, expansion: Expansion, physical: PhysicalLine) -> None:
        for problem in expansion.problems:
            span = physical.whole(problem.reference)
            if problem.code == "endless-definition":
                self._physical_lines.report_broken(
                    preprocess_diagnostics.endless_definition(problem.name, span), SEVERE_WEIGHT
                )
            elif problem.code == "definition-too-long":
                self._physical_lines.report_broken(
                    preprocess_diagnostics.long_definition(problem.name, span), SEVERE_WEIGHT
                )
            elif span not in self._reported and len(self._reported) < MAX_PROBLEMS:
                self._report_problem(problem, span)

    def _report_problem(self, problem: ReferenceProblem, span: Span) -> None:
        """Report a bad reference, and record its position so that it is reported only once.

        The same text is expanded again after each brace of its line, and for each row of a sequence."""
        self._reported.add(span)
        diagnostic = preprocess_diagnostics.bad_reference(problem, span, self._definitions.names())
        if diagnostic is not None:
            self._diagnostics.add(diagnostic)

    # Sequences

    def _push_sequence(self, text: Text, physical: PhysicalLine) -> None:
        """Put the text after `~SEQ(…)` on the stack, once for each row of values."""
        try:
            sequence = parse_sequence(text.text, self._expand_value)
        except BadSequence as problem:
            subject = physical.part(text, problem.start, problem.end)
            self._diagnostics.add(preprocess_diagnostics.bad_sequence(problem, subject))
            return
        total_rows = self._enclosing_rows * sequence.count
        if self._exceeds_line_limit(total_rows):
            self._report_too_many_lines(text, physical)
            return
        repeated_text = text.cut(sequence.text_at).strip()
        lines = ((repeated_text, zip(sequence.names, row, strict=True)) for row in sequence.values)
        if self.is_dry_run and total_rows > MAX_COUNTED_ROWS:
            first_row = islice(lines, 1)
            self._stack.append(ExpandedLines(first_row, physical, total_rows, weight=sequence.count))
        else:
            self._stack.append(ExpandedLines(lines, physical, total_rows))

    def _exceeds_line_limit(self, count: int) -> bool:
        """Whether a sequence of `count` lines is too large, by itself or with the rest of the files."""
        if count > MAX_EXPANDED_LINES:
            return True
        needs_dry_run = self.expanded_lines + count > DRY_RUN_THRESHOLD and not self.is_dry_run
        return needs_dry_run and self._count_in_dry_run() > MAX_EXPANDED_LINES

    @property
    def _enclosing_rows(self) -> int:
        """The product of the lengths of the sequences that enclose the current line."""
        expansions = self._stack.expansions
        return expansions[-1].count if expansions else 1

    def _expand_value(self, text: str) -> str:
        return self._definitions.expand_value(text, self._stack.file.directory)
