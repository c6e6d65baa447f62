"""The messages of the parser: invalid values, unknown keywords and unbalanced braces. Pure.

This module words each diagnostic, and keeps secrets out of the message. `suggest` guesses what was meant.

The parser passes the `LogicalLine` that it is reading, the `Keyword` that declares this line, and the `Draft`
of the enclosing block. A draft has the block's first line (`title`, empty at the top level), its position
(`where`) and the `values` so far. It is `in_extension` if keepalived does not know the block or one around
it. `BadValue` is the exception of a value that could not be parsed; its `word` is the index of the invalid
word, counted from the keyword as 0.

These fields of a `Diagnostic` decide its consequences:

- `exit_class`: how it counts for the exit status of `-t`. None makes it a warning, which does not count.
- `loses`: it is a *loss*, a setting that is written but ignored. A reload that adds a loss is refused.
  With None, the severity decides.
- `grade`: how bad the loss is.
- `may_recur`: a reload may repeat this loss if the running configuration already has it.
- `drops_block`: a whole block is left out.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from keepalive_py.config.arguments import has_arguments
from keepalive_py.config.language.diagnostics import (
    MAX_OF_A_KIND,
    Diagnostic,
    Diagnostics,
    ExitClass,
    Grade,
    Severity,
    Span,
)
from keepalive_py.config.language.dropped_text import has_wrong_unit, is_foreign_comment, is_text
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.suggestions import NO_SUGGESTION, OBSOLETE, Suggestion, suggest
from keepalive_py.config.redact import SECRET_KEYWORDS, has_secret
from keepalive_py.config.schema.declarations import (
    UNSET,
    BadValue,
    Draft,
    Keyword,
    MissingValue,
    OnDuplicate,
    has_secret_keywords,
    has_secrets,
    span_of,
)
from keepalive_py.config.schema.registry import Grammar, Language
from keepalive_py.config.schema.value_types import Block, Lines

__all__ = ["ParserDiagnostics"]

EXTENSIBLE_BLOCKS = ("global_defs", "virtual_server", "real_server")  # the side file can add to these
BLOCK_LEFT_OUT = "the block is left out"
IGNORED = "the line is ignored"


def may_hold_secret(line: LogicalLine, suggestion: Suggestion, draft: Draft) -> bool:
    """Return whether a line that begins with an unknown word must be kept out of all output."""
    # A definition, also one whose `=` was forgotten: `$PW secret`.
    may_define_password = "$" in line.keyword and ("=" in line.raw or len(line.raw.split()) > 1)
    if may_define_password or has_secret(line.raw):
        return True
    # A quoted command or a URL may also have lost its keyword.
    if has_arguments(suggestion.replacement or line.keyword, line.raw) or re.search(r"[\s?]", line.keyword):
        return True
    if suggestion.replacement is None:
        # The word resembles no keyword, so it may be part of a value.
        return has_secret_keywords(draft.block)
    return suggestion.replacement in SECRET_KEYWORDS


def opens_block(line: LogicalLine, keyword: Keyword) -> bool:
    return isinstance(keyword.kind, Block | Lines) and line.keyword == keyword.name


def is_harmless(bad: BadValue, keyword: Keyword, draft: Draft) -> bool:
    """Return whether an invalid line loses no setting.

    That is so if the keyword has no effect anyway, or if the line is ignored and the block already has the
    intended value, from an earlier line or as the default. An inherited default is not known yet, so it does
    not count."""
    if keyword.no_effect_reason:
        return True
    is_intent_unknown = bad.intended is UNSET  # `intended` is the evident meaning, such as 5 for `5;`
    has_substitute = bad.used is not UNSET  # the parser stores `used` instead of ignoring the line
    if is_intent_unknown or has_substitute:
        return False
    default = UNSET if keyword.inherit else keyword.default
    return bool(bad.intended == draft.values.get(keyword.into, default))


def affects_one_setting(line: LogicalLine, bad: BadValue, keyword: Keyword) -> bool:
    """Return whether an invalid line affects only one setting, and drops no block or entry.

    An entry of a list qualifies only if a substitute is used for it, and the list is not an access list."""
    kind = keyword.kind
    if isinstance(kind, Lines) and not opens_block(line, keyword):  # an entry of a list
        return bad.used is not UNSET and not kind.is_access_list
    return not isinstance(kind, Block | Lines)


def looks_like_keyword(word: str) -> bool:
    """Tell whether a word looks like a keyword, with no value glued to it."""
    return word.replace("_", "").isalpha() and not has_secret(word)


class ParserDiagnostics:
    """The parser's reporter. `is_side_file` is true for `keepalive_py.conf`, which keepalived does not read.
    Keywords that keepalived does not know need no note there."""

    def __init__(self, language: Language, diagnostics: Diagnostics, is_side_file: bool) -> None:
        self.language = language
        self.diagnostics = diagnostics
        self.is_side_file = is_side_file
        self.reported_notes: set[str] = set()
        self.notes_of_block: set[str] = set()  # also the repeated ones; the parser clears it
        self._unknown_words = 0
        # The first block in which a top-level block was found. It probably lacks its `}` (see `unclosed`).
        self._probably_unclosed: Draft | None = None

    def add(
        self,
        line: LogicalLine | None,
        code: str,
        summary: str,
        exit_class: ExitClass | None,
        *notes: str,
        context: Draft | None = None,
        loses: bool | None = None,
        may_recur: bool = False,
        drops_block: bool = False,
        grade: Grade = Grade.USELESS,
    ) -> None:
        self.diagnostics.add(
            Diagnostic(
                Severity.WARNING if exit_class is None else Severity.ERROR,
                code,
                summary,
                None if line is None else line.span,
                context.where if context else None,
                context.title if context else "",
                notes=notes,
                exit_class=exit_class,
                loses=loses,
                may_recur=may_recur,
                drops_block=drops_block,
                grade=grade,
            )
        )

    def note(self, line: LogicalLine, code: str, summary: str, *notes: str, keyword: str = "") -> None:
        """Add a note, once for each summary."""
        self.notes_of_block.add(summary)
        if summary not in self.reported_notes:
            self.reported_notes.add(summary)
            self.diagnostics.discard_recording()  # another block may be the first next time
            note = Diagnostic(Severity.NOTE, code, summary, line.span, notes=notes, keyword=keyword)
            self.diagnostics.add(note)

    # Known keywords

    def bad_value(
        self, line: LogicalLine, keyword: Keyword, draft: Draft, bad: BadValue, grade: Grade = Grade.MISREAD
    ) -> None:
        exit_class = bad.exit_class
        if isinstance(bad, MissingValue) and not bad.always_fatal:
            # How keepalived counts a missing value depends on the keyword: an ExitClass, or None.
            exit_class = keyword.on_missing.value
        notes = _bad_value_notes(line, keyword, bad, exit_class)
        loses = bad.loses
        if has_wrong_unit(line, keyword):  # such as `1s` where the unit is milliseconds
            loses = True
        elif is_harmless(bad, keyword, draft):
            loses = False
        self.diagnostics.add(
            Diagnostic(
                severity=Severity.WARNING if exit_class is None else Severity.ERROR,
                code=bad.code,
                summary=bad.summary,
                subject=span_of(line, bad.word),
                context=draft.where,
                context_title=draft.title,
                label=_caret_label(line, bad),
                notes=notes,
                exit_class=exit_class,
                loses=loses,
                may_recur=affects_one_setting(line, bad, keyword),
                keyword=keyword.name,
                drops_block=bad.used is UNSET and opens_block(line, keyword),
                # A number that is only out of range is well formed.
                grade=grade if bad.intended is UNSET else Grade.UNFIT,
            )
        )

    def keyword(self, line: LogicalLine, keyword: Keyword, draft: Draft) -> None:
        """Report a keyword that is deprecated, has no effect, or is unknown to keepalived.

        For a block that keepalived does not know, the keywords inside are not reported again."""
        if keyword.deprecated:
            summary = f"`{line.keyword}` is deprecated, use {keyword.deprecated}"
            keepalived_only_logs = keyword.quietly
            exit_class = None if keepalived_only_logs else ExitClass.DEPRECATED
            self.add(line, "deprecated", summary, exit_class, context=draft, loses=False)
        if keyword.no_effect_reason:
            self.note(line, "no-effect", f"`{keyword.name}` has no effect here", keyword.no_effect_reason)
        if keyword.since == "ours" and not (self.is_side_file or draft.in_extension):
            summary = f"keepalived does not know `{keyword.name}`"
            can_move = not draft.title or draft.title.startswith(EXTENSIBLE_BLOCKS)
            what = "it" if can_move else "its whole block"
            remedy = f"in keepalive_py.conf {what} would not disturb keepalived"
            self.note(line, "own-keyword", summary, remedy, keyword=keyword.name)

    def not_implemented(self, line: LogicalLine, keyword: Keyword, draft: Draft) -> None:
        summary = f"`{keyword.name}` is not implemented"
        self.add(
            line, "not-implemented", summary, None, keyword.no_effect_reason, context=draft, may_recur=True
        )

    def duplicate(
        self, line: LogicalLine, keyword: Keyword, draft: Draft, summary: str, differs: bool
    ) -> None:
        """Report a duplicate keyword or block. `differs` says whether the two values differ."""
        replaces_first = keyword.on_duplicate is OnDuplicate.WARNS
        keepalived_is_silent = keyword.on_duplicate is OnDuplicate.KEEPS
        note = "this one replaces it" if replaces_first else "the first one counts"
        exit_class = None if keepalived_is_silent else ExitClass.GENERAL
        loses = differs and not replaces_first
        self.add(
            line,
            "repeated",
            summary,
            exit_class,
            note,
            context=draft,
            loses=loses,
            may_recur=not opens_block(line, keyword),
            drops_block=opens_block(line, keyword),
            grade=Grade.MISREAD if opens_block(line, keyword) else Grade.USELESS,
        )

    # Unknown words, and the secrets that they may be

    def hide(self, line: LogicalLine) -> None:
        """Mark a line as secret, so that no output shows it.

        If the line has no value or an unclosed quote, the secret may be on the next line, which is marked
        too."""
        lines = [(word.span.file, word.span.line) for word in line.words]
        if len(line.words) == 1 or line.raw.count('"') % 2:
            file, number = lines[-1]
            lines.append((file, number + 1))
        self.diagnostics.secret_lines.update(lines)

    def unknown_keyword(
        self, line: LogicalLine, draft: Draft, title: str, valid_names: Iterable[str]
    ) -> None:
        """Report an unknown keyword. `title` is only the block's keyword, or "the top level"."""
        note = IGNORED if draft.in_extension or self.is_side_file else f"{IGNORED}, as in keepalived"
        self._report_unknown(line, draft, title, valid_names, "unknown-keyword", note)

    def unknown_block(self, line: LogicalLine, draft: Draft, grammar: Grammar) -> None:
        """Report an unknown block. If it belongs at the top level, suspect `draft` of lacking its `}`."""
        if (
            self._probably_unclosed is None
            and draft.title
            and line.words[0].text in self.language.top.keywords
        ):
            self._probably_unclosed = draft
        around = draft.title or "the top level"
        note = f"its content is read as lines of {around}, and its `}}` as the end of that, as in keepalived"
        self._report_unknown(line, draft, grammar.title, grammar.current_names, "unknown-block", note)

    def _report_unknown(
        self, line: LogicalLine, draft: Draft, title: str, valid_names: Iterable[str], code: str, note: str
    ) -> None:
        word = line.words[0]
        self._unknown_words += 1
        suggestion, hides_word = self._examine_unknown(line, draft, valid_names)
        shown = "the first word" if hides_word else f"`{word.text}`"
        is_block = code == "unknown-block"
        is_meaningless = word.text in OBSOLETE or is_foreign_comment(word.text)
        self.diagnostics.add(
            Diagnostic(
                severity=Severity.ERROR,
                code=code,
                summary=f"{shown} is not a keyword of {title}",
                subject=word.span,
                context=draft.where,
                context_title=draft.title,
                label=suggestion.advice,
                replacement=suggestion.replacement,
                keyword="" if hides_word else word.text,
                notes=(note,),
                exit_class=ExitClass.UNKNOWN_KEYWORD,
                loses=is_block or not is_meaningless,
                may_recur=not is_block and not hides_word,
                drops_block=is_block,
                grade=Grade.MISREAD,
            )
        )

    def _examine_unknown(
        self, line: LogicalLine, draft: Draft, valid_names: Iterable[str]
    ) -> tuple[Suggestion, bool]:
        """Return the suggestion for the line's first word, and whether the message must not quote that word.

        Also `hide` the whole line if it may have a secret. For `auth_pas s3cret` the line is hidden, but the
        word `auth_pas` is quoted. For a line `s3cret` below a bare `auth_pass`, the word is hidden too.
        """
        word = line.words[0]
        follows_secret_keyword = (word.span.file, word.span.line) in self.diagnostics.secret_lines
        if follows_secret_keyword:
            suggestion = NO_SUGGESTION
            hides_word = True
        else:
            # Diagnostics beyond MAX_OF_A_KIND are only summed up, so the search for a suggestion is spared.
            is_among_first = self._unknown_words <= MAX_OF_A_KIND
            suggestion = suggest(word.text, valid_names, self.language) if is_among_first else NO_SUGGESTION
            # `has_secrets` is `has_secret_keywords`, except for blocks that allow unknown words to be quoted.
            hides_word = not suggestion.advice and has_secrets(draft.block)
        if may_hold_secret(line, suggestion, draft):
            self.hide(line)
            hides_word = hides_word or not looks_like_keyword(word.text.removeprefix("$"))
        return suggestion, hides_word

    # Braces

    def stray_brace(self, line: LogicalLine, draft: Draft) -> None:
        note = "its `}` ends the block around it, as in keepalived"
        summary = "`{` where no block begins"
        self.add(
            line, "stray-brace", summary, ExitClass.UNKNOWN_KEYWORD, note, context=draft, grade=Grade.DAMAGE
        )

    def extra_brace(self, line: LogicalLine) -> None:
        self.add(line, "extra-brace", "`}` without a `{` before it", ExitClass.BRACES, grade=Grade.DAMAGE)

    def no_brace(self, line: LogicalLine | None, draft: Draft) -> None:
        """Report a missing brace. `line` is the next line; if it is in another file, point to the block."""
        summary = f"`{{` is missing after `{draft.title}`"
        note = "the line after it is read as the first one of the block"
        at = draft.where
        if line is not None and (at is None or line.span.file == at.file):
            at = line.span
        self.diagnostics.add(
            Diagnostic(
                Severity.ERROR,
                "missing-brace",
                summary,
                at,
                draft.where,
                draft.title,
                notes=(note,),
                exit_class=ExitClass.BRACES,
                grade=Grade.DAMAGE,
            )
        )

    def unclosed(self, missing: int, blocks: Sequence[Draft], brace: Span | None) -> None:
        """Report `missing` closing braces at the end of the text.

        `blocks` are the open blocks, from the outside in. The message points to the first of these that
        exists:

        1. A block in which a top-level block was found. That block probably lacks its own `}`, and was closed
           by the `}` of the top-level block.
        2. The innermost open block.
        3. `brace`, the outermost open `{`.
        """
        outermost = blocks[0] if blocks else None
        innermost = blocks[-1] if blocks else None
        culprit = self._probably_unclosed or innermost
        if missing:
            summary = f"{missing} `}}` missing at the end of the text"
            self.diagnostics.add(
                Diagnostic(
                    Severity.ERROR,
                    "missing-brace",
                    summary,
                    culprit.where if culprit is not None else brace,
                    outermost.where if outermost is not None else None,
                    outermost.title if outermost is not None else "",
                    label="not closed",
                    grade=Grade.DAMAGE,
                    exit_class=ExitClass.BRACES,
                )
            )
        if outermost is not None:
            note = "the end of the text closes the block, as in keepalived, and its lines take effect"
            outermost.warn("unfinished-block", f"{outermost.title} is not closed", note, grade=Grade.DAMAGE)

    def skipped_lines(self, line: LogicalLine, lost: int) -> None:
        summary = f"{lost} lines before this one were ignored because of the error above"
        self.diagnostics.add(Diagnostic(Severity.NOTE, "back-on-track", summary, line.span))


def _bad_value_notes(
    line: LogicalLine, keyword: Keyword, bad: BadValue, exit_class: ExitClass | None
) -> tuple[str, ...]:
    """Return the notes of the exception, with what becomes of the line and a hint for a missing text."""
    notes = bad.notes
    has_substitute = bad.used is not UNSET
    if exit_class is ExitClass.MISSING_PARAMETER:
        notes += ("keepalived ends with status 2 at this line",)
    elif not has_substitute and not notes:
        notes = (BLOCK_LEFT_OUT if opens_block(line, keyword) else IGNORED,)
    if isinstance(bad, MissingValue) and is_text(keyword.kind):
        notes += ("a value that begins with `!` or `#` needs double quotes",)
    return notes


def _caret_label(line: LogicalLine, bad: BadValue) -> str:
    """Return the text under the caret. It does not repeat a list that the summary has."""
    if (line.text(bad.word) or "").startswith("=") and bad.word == 1:
        return "write the value without `=`"
    is_repeated = bad.code == "unknown-choice" and bad.expected in bad.summary
    return f"expected {bad.expected}" if bad.expected and not is_repeated else ""
