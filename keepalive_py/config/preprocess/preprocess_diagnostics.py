"""The messages of the preprocessor. Each function returns a `Diagnostic` for a position. Pure.

`exit_class` is the class in which keepalived counts the same problem, and decides the exit status of its
configuration test (`-t`). It is None where keepalived is silent, or where its message does not change that
status.

`subject` is the position. The `label`, which may be "", is printed under the caret that marks it, and the
`notes` follow. For an include, `is_error` says that `include_check` or the line's variant forbids the fault.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Grade, Severity, Span
from keepalive_py.config.language.source import SourceProblem
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.preprocess.definitions import MAX_LINE_LENGTH, MAX_REFERENCES, ReferenceProblem
from keepalive_py.config.preprocess.includes import Missing
from keepalive_py.config.preprocess.sequences import BadSequence


def _error(
    code: str, summary: str, subject: Span | None, label: str = "", *notes: str, grade: Grade = Grade.DAMAGE
) -> Diagnostic:
    return Diagnostic(
        Severity.ERROR,
        code,
        summary,
        subject,
        label=label,
        notes=notes,
        exit_class=ExitClass.GENERAL,
        grade=grade,
    )


def _warning(code: str, summary: str, subject: Span | None, label: str = "", *notes: str) -> Diagnostic:
    return Diagnostic(Severity.WARNING, code, summary, subject, label=label, notes=notes, grade=Grade.MISREAD)


# Physical lines


def line_too_long(subject: Span, length: int, limit: int) -> Diagnostic:
    return _error(
        "line-too-long",
        f"a line of {length} bytes; the longest is {limit}",
        subject,
        "",
        "the whole line is ignored (keepalived reads what follows its first 1023 bytes as a line)",
        grade=Grade.MISREAD,
    )


def nul_byte(subject: Span) -> Diagnostic:
    return _error("nul-byte", "a NUL byte; the line is ignored", subject)


def byte_order_mark(subject: Span) -> Diagnostic:
    summary = "an invisible byte order mark is part of the first word"
    return Diagnostic(Severity.NOTE, "byte-order-mark", summary, subject, notes=("save the file without it",))


def wide_encoding(subject: Span, encoding: str) -> Diagnostic:
    return _error("encoding", f"the file is in {encoding} and is not read", subject, "", "save it as UTF-8")


def carriage_return(subject: Span) -> Diagnostic:
    summary = "a carriage return (CR) does not end a line: what follows belongs to this one"
    return Diagnostic(
        Severity.ERROR,
        "carriage-return",
        summary,
        subject,
        notes=("save the file with LF or CRLF",),
        grade=Grade.DAMAGE,
    )


def misleading_character(subject: Span, name: str) -> Diagnostic:
    note = 'only ASCII spaces and tabs separate words, and only " quotes them'
    return _warning("misleading-character", f"{name} is read as a part of the word", subject, "", note)


def not_text(subject: Span, limit: int) -> Diagnostic:
    summary = f"too many broken lines (the limit is {limit}); the rest of this file is not read"
    return _error("not-text", summary, subject)


def unterminated_quote(subject: Span) -> Diagnostic:
    return Diagnostic(
        Severity.ERROR,
        "unterminated-quote",
        "a double quote that nothing closes",
        subject,
        label="opened here",
        notes=("the words before the quote are kept, the rest of the line is dropped",),
        exit_class=ExitClass.QUOTE,
        grade=Grade.MISREAD,
    )


def trailing_backslash(subject: Span) -> Diagnostic:
    return _warning(
        "trailing-backslash",
        "a backslash does not continue a line, except in a definition",
        subject,
        "taken as part of the word",
    )


# Definitions and sequences


def bad_reference(problem: ReferenceProblem, subject: Span, known: Iterable[str]) -> Diagnostic | None:
    """Describe a bad reference, or return None if it seems to be a variable of a shell.

    An undefined `${NAME}` in double quotes is reported only if it resembles one of the `known` definitions.
    """
    if problem.code == "definition-not-last":
        return _warning(
            problem.code,
            f"`{problem.name}` has several lines, so it must be the last thing on its line",
            subject,
            "not replaced",
        )
    meant = nearest(problem.name, known)
    label = f"did you mean `{meant}`?" if meant else "left as it is"
    summary = f"`{problem.name}` is not defined"
    if problem.code == "undefined-reference":
        note = "outside double quotes its braces open and close a block"
        return _warning(problem.code, summary, subject, label, note)
    # What remains is the code "undefined-in-quotes".
    return _warning("undefined-reference", summary, subject, label) if meant else None


def endless_definition(name: str, subject: Span) -> Diagnostic:
    return _error(
        "endless-definition",
        f"`{name}` has no end: it leads back to itself",
        subject,
        "",
        "the line is ignored",
    )


def long_definition(name: str, subject: Span) -> Diagnostic:
    summary = (
        f"with `{name}` the line has more than {MAX_LINE_LENGTH} characters or {MAX_REFERENCES} references"
    )
    return _error("definition-too-long", summary, subject, "", "the line is ignored")


def comment_after_expansion(subject: Span) -> Diagnostic:
    return _warning(
        "comment-after-expansion",
        "the value of a reference begins a comment",
        subject,
        "",
        "put the text in double quotes to keep a `#` or `!` that comes out of a definition",
    )


def cut_definition(subject: Span) -> Diagnostic:
    summary = "a `!` or `#` ends the definition: put its value in double quotes, or a blank before a comment"
    return _warning("cut-value", summary, subject)


def bad_sequence(problem: BadSequence, subject: Span) -> Diagnostic:
    return _error("bad-sequence", str(problem), subject, "", "the line is ignored")


def too_many_lines(subject: Span, limit: int) -> Diagnostic:
    return _error(
        "too-many-lines",
        f"sequences and definitions make more than {limit} lines",
        subject,
        "",
        "the rest of their expansion is ignored",
    )


# Files


def unreadable_main_file(path: str, problem: SourceProblem) -> Diagnostic:
    """Describe why the main file cannot be read.

    keepalived's `-t` fails only if it cannot read an existing file. For a missing file, a directory and the
    like it ends with status 0, so those problems have no exit class."""
    unreadable = problem in (SourceProblem.UNREADABLE, SourceProblem.TOO_LARGE)
    return Diagnostic(
        Severity.ERROR,
        "configuration-file",
        f"{path}: {problem.value}",
        notes=("nothing is configured",),
        exit_class=ExitClass.FILE_NOT_FOUND if unreadable else None,
    )


def several_main_files(pattern: str, paths: list[str]) -> Diagnostic:
    return Diagnostic(
        Severity.WARNING,
        "several-files",
        f"{pattern} matches {len(paths)} files; all are read",
        notes=tuple(paths[:10]),
        exit_class=ExitClass.MULTIPLE_FILES,
        loses=False,
    )


def _include(
    code: str, summary: str, paths: tuple[str, ...], subject: Span | None, is_error: bool, *notes: str
) -> Diagnostic:
    severity = Severity.ERROR if is_error else Severity.WARNING
    exit_class = ExitClass.INCLUDE if is_error else None
    return Diagnostic(severity, code, summary, subject, notes=notes, exit_class=exit_class, paths=paths)


def include_unreadable(path: str, problem: SourceProblem, subject: Span | None, is_error: bool) -> Diagnostic:
    notes: tuple[str, ...] = ()
    if problem is SourceProblem.EXECUTABLE:
        notes = ("a file with an execute bit is taken for a program",)
    return _include(
        "include-unreadable", f"{path}: {problem.value}; skipped", (path,), subject, is_error, *notes
    )


def include_missing(missing: Missing, names: tuple[str, ...], subject: Span, is_error: bool) -> Diagnostic:
    paths = names[:10]
    listed = ", ".join(paths)
    if missing is Missing.WILDCARD:
        return _include("include-missing", f"nothing matches {listed}", paths, subject, is_error)
    skipped = ("the other files of this include are not read either",)
    notes = skipped if is_error and missing is Missing.ALTERNATIVE else ()
    return _include("include-missing", f"no such file: {listed}", paths, subject, is_error, *notes)


def include_too_wide(subject: Span, limit: int) -> Diagnostic:
    return _error(
        "include-too-wide", f"the braces stand for more than {limit} names", subject, "", "nothing is read"
    )


def include_loop(path: str, subject: Span | None, chain: list[str]) -> Diagnostic:
    return Diagnostic(
        Severity.ERROR,
        "include-loop",
        f"{path} includes itself",
        subject,
        label="not read again",
        notes=(f"the loop: {' -> '.join([*chain, path])}",),
        exit_class=ExitClass.GENERAL,
        paths=(path,),
    )


def too_deep(subject: Span | None, limit: int) -> Diagnostic:
    return _error("too-deep", f"more than {limit} includes and definitions in each other", subject)


def main_file_too_long(path: str, limit: str) -> Diagnostic:
    return replace(unreadable_main_file(path, SourceProblem.TOO_LARGE), summary=f"{path}: more than {limit}")


def too_much_text(subject: Span | None, limit: str) -> Diagnostic:
    summary = f"the files have more than {limit} in all; the rest of this include is not read"
    return _error(
        "too-much-text", summary, subject, "", "include fewer files, or write addresses as prefixes"
    )


def too_many_files(subject: Span | None, limit: int) -> Diagnostic:
    return _error("too-many-files", f"more than {limit} files; this one is not read", subject)
