"""Problems of a configuration, as values. Pure.

The parser does not raise for a mistake in a file: it appends a `Diagnostic` and continues,
so that one run reports all of them. `config.tools.render` turns them into text.

A *loss* is a diagnostic about something that is written but ignored (`Diagnostic.is_loss`). A reload that
adds a loss is refused, and its `Grade` tells whether it may also keep a start from running the files
(`config.damage`). `-t` is keepalived's configuration test, whose exit status we reproduce.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True)
class Origin:
    """A file in the include chain, with the line that included it."""

    file: str
    included_from: Span | None = None


@dataclass(frozen=True, slots=True)
class Span:
    """A stretch of one physical line: 1-based line and columns, end exclusive."""

    origin: Origin
    line: int
    column: int = 1
    end_column: int = 1

    @property
    def file(self) -> str:
        return self.origin.file


class Severity(enum.IntEnum):
    NOTE = 0
    WARNING = 1
    ERROR = 2


class Grade(enum.IntEnum):
    """How bad a loss is. Whoever raises a diagnostic gives it its grade."""

    USELESS = 0  # the line is read as it was written, and has no effect
    UNFIT = 1  # the line is well formed, but does not fit the rest, such as a name that nothing defines
    MISREAD = 2  # the line or block is ignored, or is read as something else
    CLASH = 3  # two blocks, the `rivals`, claim one identity
    DAMAGE = 4  # the files cannot be read to their end, or cannot work, whatever ran before


class ExitClass(enum.IntEnum):
    """keepalived's classes of problems, smallest to worst (keepalived lib/scheduler.h).

    `-t` ends with the status of the numerically largest class seen; see `exit_status`.
    MISSING_PARAMETER is for a keyword that cannot stand without its value: keepalived
    ends at once, with status 2. A missing value that it only reports is GENERAL.
    INCLUDE is ours: an include problem that counts as an error ends with 6 after the
    whole text was read.
    """

    OK = 0
    FILE_NOT_FOUND = 1
    BAD_INTERFACE = 2
    FATAL = 3
    MULTIPLE_FILES = 4
    UNKNOWN_KEYWORD = 5
    BRACES = 6
    QUOTE = 7
    MISSING_PARAMETER = 8
    NUMBER = 9
    GENERAL = 10
    WARNING = 11
    DEPRECATED = 12
    SECURITY = 13
    INCLUDE = 14


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """One problem in a configuration, described for the operator."""

    severity: Severity
    code: str  # a stable kebab-case word for tools
    summary: str  # the problem in one line
    subject: Span | None = None  # the exact position
    context: Span | None = None  # the first line of the enclosing block
    context_title: str = ""  # the text of that line
    label: str = ""  # printed under the caret
    notes: tuple[str, ...] = ()  # what happens now, and what to do
    exit_class: ExitClass | None = None  # keepalived's class of the problem; None if keepalived is silent
    # Set only in the closing "and N more" diagnostic that `Diagnostics` adds when there are too many of a
    # kind. It has one example for each summary that was left out. N is `omitted_count`.
    omitted: tuple[Diagnostic, ...] = field(default=(), compare=False, repr=False)
    loses: bool | None = None  # False marks a harmless warning or error; with None, all but notes are losses
    keyword: str = ""  # the keyword that has an invalid value, gets its default, or is the topic of a note
    replacement: str | None = None  # a text for `subject` that fixes the problem; "" removes the line
    # The problem concerns one line, and drops no block or entry. If the running configuration already has
    # this problem, a reload that adds it again is not refused: a generator repeats its mistake with each new
    # server.
    may_recur: bool = False
    omitted_count: int = field(default=0, compare=False, repr=False)
    paths: tuple[str, ...] = ()  # the files or patterns of an include that the summary names
    is_secret: bool = field(default=False, compare=False, repr=False)  # no output may show the source line
    drops_block: bool = False  # a whole block of the text is left out
    depends_on_host: bool = False  # another host might not have this problem
    grade: Grade = field(default=Grade.USELESS, compare=False, repr=False)
    rivals: tuple[str, ...] = field(
        default=(), compare=False, repr=False
    )  # as "vrrp_instance A", "name shop"
    # The position in the rendered text, if `subject` has been moved to the template.
    rendered_at: Span | None = field(default=None, compare=False, repr=False)

    @property
    def is_loss(self) -> bool:
        """Whether a file, block, line or value is ignored although it was meant to take effect.

        The severity does not show this, because it follows the exit status of `keepalived -t`."""
        if self.loses is not None:
            return self.loses
        return self.severity is not Severity.NOTE


def exit_status(diagnostics: Iterable[Diagnostic], besides: ExitClass = ExitClass.OK) -> int:
    """Return the exit status of `keepalived -t`: 0, 2, 4, 5 or 6. `besides` is the class of problems
    outside the text.

    A missing parameter ends keepalived on the spot (2), so nothing later is ever seen;
    otherwise the largest class decides. keepalived(8) documents 3, 4 and 5 where the
    program gives 4, 5 and 6 (keepalived issue 2457).
    """
    classes = {diagnostic.exit_class or ExitClass.OK for diagnostic in diagnostics} | {besides}
    if ExitClass.MISSING_PARAMETER in classes:
        return 2
    worst = max(classes)
    if worst is ExitClass.OK:
        return 0
    if worst <= ExitClass.FATAL:
        return 4
    return 5 if worst < ExitClass.SECURITY else 6


MAX_OF_A_KIND = 50
# MAX_OF_A_KIND limits the output, and MAX_OMITTED the memory. Diagnostics beyond the first limit are not
# listed, but a reload still has to find new losses among them. So one is kept for each summary, up to this.
MAX_OMITTED = 1000

FileAndCode = tuple[str, str]


@dataclass(slots=True)
class _Overflow:
    """What is remembered of the diagnostics beyond MAX_OF_A_KIND, for one file and code."""

    worst: Diagnostic
    examples: dict[str, Diagnostic] = field(default_factory=dict)  # by summary

    def add(self, diagnostic: Diagnostic) -> None:
        self.worst = _worse(self.worst, diagnostic)
        example = self.examples.get(diagnostic.summary)
        if example is None:
            becomes_example = len(self.examples) < MAX_OMITTED
        else:
            # Prefer an ignored setting, so that a reload does not overlook it.
            becomes_example = diagnostic.is_loss and not example.is_loss
        if becomes_example:
            self.examples[diagnostic.summary] = diagnostic


@dataclass(slots=True)
class Diagnostics:
    """An ordered collection of diagnostics, limited so that a badly broken file does not flood the output.

    For each file and code, the first `MAX_OF_A_KIND` diagnostics are kept. The others are summed up in one
    closing diagnostic ("and N more"), which has their worst severity and exit class.
    """

    listed: list[Diagnostic] = field(default_factory=list)
    count: int = 0  # including the diagnostics that are not kept
    # The latest warning or error, and the number of wildcard includes without a match, which are no problem
    # by themselves. `LostLines` compares both before and after an access list, to notice lost entries.
    last: Diagnostic | None = None
    empty_includes: int = 0
    # The source lines that may hold a secret, by file and line number. No output shows them.
    secret_lines: set[tuple[str, int]] = field(default_factory=set)
    _recorded: list[Diagnostic] | None = None
    _counts: dict[FileAndCode, int] = field(default_factory=dict)
    _overflows: dict[FileAndCode, _Overflow] = field(default_factory=dict)

    def add(self, diagnostic: Diagnostic) -> None:
        self.count += 1
        if self._recorded is not None and diagnostic.is_loss:
            self.discard_recording()
        elif self._recorded is not None:
            self._recorded.append(diagnostic)
        if diagnostic.severity is not Severity.NOTE:
            self.last = diagnostic
        key = (diagnostic.subject.file if diagnostic.subject else "", diagnostic.code)
        self._counts[key] = self._counts.get(key, 0) + 1
        if self._counts[key] <= MAX_OF_A_KIND:
            self.listed.append(diagnostic)
            return
        if key not in self._overflows:
            self._overflows[key] = _Overflow(diagnostic)
        self._overflows[key].add(diagnostic)

    def extend(self, diagnostics: Iterable[Diagnostic]) -> None:
        for diagnostic in diagnostics:
            self.add(diagnostic)

    def begin_recording(self) -> None:
        """Record the diagnostics of one block, so that a cache can repeat them. A loss discards them."""
        self._recorded = []

    def discard_recording(self) -> None:
        self._recorded = None

    def end_recording(self) -> tuple[Diagnostic, ...] | None:
        recorded, self._recorded = self._recorded, None
        return None if recorded is None else tuple(map(self._mark_if_secret, recorded))

    def __iter__(self) -> Iterator[Diagnostic]:
        yield from map(self._mark_if_secret, self.listed)
        for key, overflow in self._overflows.items():
            omitted = tuple(map(self._mark_if_secret, overflow.examples.values()))
            yield self._mark_if_secret(_and_more(overflow.worst, self._counts[key] - MAX_OF_A_KIND, omitted))

    def _mark_if_secret(self, diagnostic: Diagnostic) -> Diagnostic:
        """Set `is_secret` if the diagnostic points to a secret line. This is done only when diagnostics are
        read, because a line can be marked as secret after its diagnostic was added."""
        subject = diagnostic.subject
        if subject is not None and (subject.file, subject.line) in self.secret_lines:
            return replace(diagnostic, is_secret=True)
        return diagnostic


def _worse(one: Diagnostic, other: Diagnostic) -> Diagnostic:
    return max(one, other, key=lambda item: (item.severity, item.exit_class or ExitClass.OK, item.is_loss))


def _and_more(worst: Diagnostic, count: int, omitted: tuple[Diagnostic, ...]) -> Diagnostic:
    return Diagnostic(
        worst.severity,
        worst.code,
        f"and {count} more of this kind in this file",
        subject=worst.subject,
        exit_class=worst.exit_class,
        omitted=omitted,
        omitted_count=count,
        loses=any(item.is_loss for item in (worst, *omitted)),
        drops_block=any(item.drops_block for item in omitted),
        grade=max(item.grade for item in (worst, *omitted)),
    )
