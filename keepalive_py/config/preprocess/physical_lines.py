"""Physical lines: comments, continuation, and lines that are not text. Pure.

A *physical* line is a line as the file has it. A `Text` is a string that remembers the column of each of its
characters, for diagnostics. Comments are removed twice: by `uncomment` when a line is read, and by
`uncomment_again` after its references to definitions (`$NAME=value`) were expanded.

    line                 result of `uncomment`   `cut_text`
    weight 1  # spare    weight 1
    auth_pass ab#cd      auth_pass ab            #cd

In the second line the comment *cuts* a word. That is probably a mistake, so it is recorded for a warning.

A line is *broken* if it has a NUL byte or an unclosed quote, is too long, or cannot be expanded. Broken lines
are counted, so that the reader gives up early on a file that is not a configuration, such as a binary file.
"""

from __future__ import annotations

from keepalive_py.config.language.diagnostics import Diagnostic, Diagnostics, Span
from keepalive_py.config.language.lexer import BLANKS, PhysicalLine, Text, cuts_word, uncomment
from keepalive_py.config.preprocess import preprocess_diagnostics
from keepalive_py.config.preprocess.reading_stack import OpenFile, ReadingStack
from keepalive_py.text import encode_text

__all__ = ["SEVERE_WEIGHT", "MAX_LINE_LENGTH", "PhysicalLines"]

# The longest physical line that fits into keepalived's buffer, in bytes and without the line end.
MAX_LINE_LENGTH = 1022
# A file with so many broken lines is not a configuration, and the rest of it is not read.
MAX_BROKEN_LINES = 1000
MAX_BROKEN_LINES_TOTAL = 3_000  # in all files
SEVERE_WEIGHT = 50  # a line with a NUL byte, or one that takes long to fail, counts as so many broken lines


class PhysicalLines:
    """The part of the `LineReader` that removes comments, and abandons files with too many broken lines."""

    def __init__(self, stack: ReadingStack, diagnostics: Diagnostics) -> None:
        self._stack = stack
        self._diagnostics = diagnostics
        self._broken_in_all_files = 0
        self.cut: Span | None = None  # where a comment begins within a word of the last line
        self.cut_text = ""  # that comment
        self._quote_reported: PhysicalLine | None = None

    def uncomment(self, line: str, file: OpenFile) -> Text | None:
        """Return the text of a physical line; None when nothing is left of it."""
        line = line.rstrip("\r")
        if not self._is_acceptable(line, file):
            return None
        # This is the lexer's `uncomment`. It also returns an unclosed quote, if there is one.
        text, unclosed = uncomment(Text.of_line(line))
        end_column = text.ends[-1] if text.text else 0  # of the first character after the text
        end_index = end_column - 1  # columns begin at 1
        self.cut = file.physical.span(end_column, end_column) if cuts_word(line, end_index) else None
        self.cut_text = "" if self.cut is None else line[end_index:]
        # The backslash may be before a comment or at the end of the comment.
        file.continued = text.text.endswith("\\") or line.rstrip(BLANKS).endswith("\\")
        if unclosed is not None:
            self.report_quote(unclosed, file.physical)
        return text if text.text else None

    def uncomment_again(self, text: Text, physical: PhysicalLine) -> Text:
        """Remove a comment that came from a definition. There is no warning if the whole line is a comment:
        that is how a definition switches lines off."""
        uncommented, unclosed = uncomment(text)
        if unclosed is not None:
            self.report_quote(unclosed, physical)
        before = text.strip()
        is_shortened = uncommented.text and len(uncommented) < len(before)
        # Resolving an escaped `#` shortens the text too, but does not just cut off its end.
        if is_shortened and before.text.startswith(uncommented.text):
            comment = physical.part(before, len(uncommented), len(before))
            self._diagnostics.add(preprocess_diagnostics.comment_after_expansion(comment))
        return uncommented

    def continuation(self) -> list[str] | None:
        """Read the continuation lines of a definition. Return None if the last line did not end with a
        backslash.

        An empty line ends the definition. A line that has only blanks or a comment does not."""
        file = self._stack[-1]  # what is being read: a file, or an expansion within one
        if not isinstance(file, OpenFile) or not file.continued:
            return None
        lines: list[str] = []
        while file.continued:
            line = file.next_line()
            if line is None or not line.rstrip("\r"):
                break
            text = self.uncomment(line, file)
            if text is None:
                file.continued = True
            else:
                self.report_cut_definition()
                lines.append(text.text.removesuffix("\\").rstrip(BLANKS))
        file.continued = False
        return lines

    def _is_acceptable(self, line: str, file: OpenFile) -> bool:
        physical = file.physical
        if "\0" in line:
            at = line.index("\0") + 1
            self.report_broken(preprocess_diagnostics.nul_byte(physical.span(at, at + 1)), SEVERE_WEIGHT)
            return False
        length = len(line) if line.isascii() else len(encode_text(line))
        if length > MAX_LINE_LENGTH:
            self.report_broken(
                preprocess_diagnostics.line_too_long(physical.span(1, 1), length, MAX_LINE_LENGTH)
            )
        return length <= MAX_LINE_LENGTH

    def report_cut_definition(self) -> None:
        """Warn if a comment begins within a word of the definition that was just read.

        For other lines the parser gives this warning, but the parser never sees a definition."""
        if self.cut is not None:
            self._diagnostics.add(preprocess_diagnostics.cut_definition(self.cut))

    def report_quote(self, unclosed: Text, physical: PhysicalLine) -> None:
        """Report an unclosed quote, once for each physical line."""
        if self._quote_reported != physical:
            self._quote_reported = physical
            self.report_broken(preprocess_diagnostics.unterminated_quote(physical.part(unclosed, 0, 1)))

    def report_broken(self, diagnostic: Diagnostic, weight: int = 1) -> None:
        """Report a broken line. After too many, stop reading the file, and finally all files."""
        self._diagnostics.add(diagnostic)
        file = self._stack.file
        file.broken += weight
        self._broken_in_all_files += weight
        if file.broken >= MAX_BROKEN_LINES:
            self._diagnostics.add(preprocess_diagnostics.not_text(file.physical.span(1, 1), MAX_BROKEN_LINES))
            file.abandon()
            self._stack.abandon_line()  # drops the pending expansions and includes of this line
        if self._broken_in_all_files >= MAX_BROKEN_LINES_TOTAL:
            self._stack.abandon_files()
