"""Warnings about the parts of a line that keepalived drops silently. Pure.

These parts are extra arguments after the value, and the rest of a word after `!` or `#`, which begin a
comment. The parser calls `dropped_text` for such a line.

A warning is a *loss*, for which a reload is refused, only if the dropped text probably mattered. So
`delay_loop 5 seconds` is not a loss, but `delay_loop 5 minutes` is.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from itertools import takewhile

from keepalive_py.config.arguments import KEYWORDS
from keepalive_py.config.language.diagnostics import Diagnostic, Grade, Severity
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.language.quoting import unknown_escapes
from keepalive_py.config.schema.declarations import Draft, Keyword, Kind, has_secrets
from keepalive_py.config.schema.value_types import TRUE_WORDS, Flag, Lines, Seconds, Word

__all__ = ["dropped_backslashes", "dropped_text", "has_wrong_unit", "is_foreign_comment", "is_text"]


def dropped_text(line: LogicalLine, keyword: Keyword, kind: Kind, draft: Draft) -> Iterator[Diagnostic]:
    """Yield the warning for a line that has extra words, or else a word that `!` or `#` has cut.

    `kind` is the type that has parsed the line: that of the keyword's value, of the words before a block's
    brace, or of a list's entries. `draft` is the block that is being read.
    """
    extra_words = kind.extra_words(line)
    warning = partial(
        Diagnostic,
        Severity.WARNING,
        subject=line.span,
        context=draft.where,
        context_title=draft.title,
        grade=Grade.MISREAD,
        may_recur=True,  # a reload may repeat a mistake that the running configuration has already
    )
    if extra_words:
        shown = _quote_extra_words(extra_words, keyword, draft)
        advice = _advice_for_extra_words(kind, _unit(keyword))
        summary = f"`{keyword.name}` ignores {shown}: {advice}"
        yield warning("extra-words", summary, loses=_is_loss(line, keyword, kind, extra_words))
    elif line.cut_text and _has_cuttable_value(line, keyword):
        advice = "put it in double quotes, or a blank before a comment"
        summary = f"a `!` or `#` ends the value of `{keyword.name}`: {advice}"
        yield warning("cut-value", summary, loses=_is_loss(line, keyword, kind, extra_words))


def dropped_backslashes(line: LogicalLine, draft: Draft) -> Iterator[Diagnostic]:
    """Yield a warning if reading the line takes a backslash out of its pattern, which then means something
    else. It is no loss, because keepalived reads the pattern in the same way."""
    if dropped := unknown_escapes(line.raw):
        first = dropped[0]
        yield Diagnostic(
            Severity.WARNING,
            "dropped-backslash",
            f"the pattern has `{first}` in place of `\\{first}`: write `\\\\{first}` to keep the backslash",
            line.span,
            draft.where,
            draft.title,
            loses=False,
        )


def _is_loss(line: LogicalLine, keyword: Keyword, kind: Kind, extra_words: list[str]) -> bool:
    """Return whether the dropped text probably mattered. `extra_words` is empty if only a word was cut."""
    if keyword.no_effect_reason:
        return False
    if extra_words and is_foreign_comment(extra_words[0]):
        return False
    if is_text(kind):
        # For a free text such as a password, the dropped part was probably meant to belong to the value.
        return not _is_at_length_limit(line, kind)
    if extra_words:
        return _adds_information(extra_words, kind, _unit(keyword))
    return False  # a comment without a blank before it, as in `weight 5#spare`


def _quote_extra_words(words: list[str], keyword: Keyword, draft: Draft) -> str:
    if keyword.secret or keyword.name in KEYWORDS or has_secrets(draft.block):
        return "further words"
    return f"`{words[0]}` and the rest" if len(words) > 1 else f"`{words[0]}`"


def _advice_for_extra_words(kind: Kind, unit: str) -> str:
    if unit:
        return f"write only the number, in {unit}, and one setting on each line"
    if is_text(kind):
        return "put the whole value in double quotes"
    return "write one setting on each line"


def is_foreign_comment(word: str) -> bool:
    """Return whether a word begins a comment of another language."""
    return word.startswith(("//", "/*", ";"))


def is_text(kind: Kind) -> bool:
    return _unwrapped(kind).IS_TEXT


def _unwrapped(kind: Kind) -> Kind:
    """Return the type inside a wrapper such as `SecretKind` or `LogOnly`."""
    return getattr(kind, "kind", kind)


def _is_at_length_limit(line: LogicalLine, kind: Kind) -> bool:
    """Return whether the value has reached its maximum length, so that more text would be cut anyway."""
    kind = _unwrapped(kind)
    # A limit of 0 means none. `line.texts` are the words: the keyword, then the value.
    return isinstance(kind, Word) and 0 < kind.limit <= len(line.texts[1])


def _has_cuttable_value(line: LogicalLine, keyword: Keyword) -> bool:
    """Return whether the line has a value to which a `!` or `#` may have been meant to belong."""
    if len(line.texts) > 1:
        return True
    if isinstance(keyword.kind, Lines):  # the only word is an entry of a list
        # An entry of an access list cannot contain `!` or `#`, and any warning in such a list would make its
        # services deny all clients.
        return not keyword.kind.is_access_list
    return False


def _unit(keyword: Keyword) -> str:
    return keyword.unit or ("s" if isinstance(_unwrapped(keyword.kind), Seconds) else "")


def has_wrong_unit(line: LogicalLine, keyword: Keyword) -> bool:
    """Return whether the value has the suffix `s` although the keyword's unit is not seconds, as in `min_rx
    1s`."""
    return keyword.unit not in ("", "s") and bool(re.match(r"[0-9.]+s", line.text(1) or ""))


def _adds_information(words: list[str], kind: Kind, unit: str) -> bool:
    """Return whether the ignored words add information, unlike the unit in `delay_loop 5 seconds`."""
    redundant = ["", unit]
    if unit == "s":
        redundant += ("sec", "secs", "second", "seconds")
    if isinstance(kind, Flag):
        redundant += ("1", *TRUE_WORDS)
    before_comment = takewhile(lambda word: not is_foreign_comment(word), words)
    return any(word.rstrip(";,.").lower() not in redundant for word in before_comment)
