"""Warn of the part of a line that keepalived drops silently: further words, and the rest of a word after `!`
or `#`. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import Draft, Keyword, Kind, has_secrets, keywords_of
from keepalive_py.config.schema.value_types import Choice, Lines, Word

__all__ = ["dropped_text", "is_remark", "is_text"]


def dropped_text(line: LogicalLine, keyword: Keyword, kind: Kind, draft: Draft) -> Iterator[Diagnostic]:
    """`kind` has read the line: that of `keyword`, of its head or of its entries."""
    surplus, matters = kind.surplus(line), not keyword.no_effect_reason
    cuts_text = is_text(kind) and not _is_full(line, kind)
    warning = partial(
        Diagnostic, Severity.WARNING, subject=line.span, context=draft.where, context_title=draft.title
    )
    if surplus:
        shown = "further words" if keyword.secret or has_secrets(draft.block) else f"`{surplus[0]}`"
        more = " and the rest" if len(surplus) > 1 and shown.startswith("`") else ""
        advice = "put the whole value in double quotes" if is_text(kind) else "write one setting on each line"
        loses = not is_remark(surplus[0]) and (cuts_text or _has_setting(surplus, kind, draft))
        yield warning(
            "extra-words", f"`{keyword.name}` ignores {shown}{more}: {advice}", loses=matters and loses
        )
    elif _has_value(line, keyword):
        advice = "put it in double quotes, or a blank before a comment"
        summary = f"a `!` or `#` ends the value of `{keyword.name}`: {advice}"
        yield warning("cut-value", summary, loses=matters and cuts_text)


def is_remark(word: str) -> bool:
    """Tell whether a word begins a comment of another language, or is what remains of one behind a BOM."""
    return word.startswith(("//", "/*", ";")) or word == "\ufeff"


def is_text(kind: Kind) -> bool:
    return _unwrapped(kind).IS_TEXT


def _unwrapped(kind: Kind) -> Kind:
    return getattr(kind, "kind", kind)


def _is_full(line: LogicalLine, kind: Kind) -> bool:
    """Tell whether the value has all characters that count."""
    kind = _unwrapped(kind)
    return isinstance(kind, Word) and 0 < kind.limit <= len(line.texts[1])


def _has_value(line: LogicalLine, keyword: Keyword) -> bool:
    """An entry of an access list cannot hold either mark, and any warning there would close its services."""
    return len(line.texts) > 1 or (isinstance(keyword.kind, Lines) and keyword.kind.checked is None)


def _has_setting(words: list[str], kind: Kind, draft: Draft) -> bool:
    """Tell whether there is a number, an address, a second choice or a keyword among the words."""
    names = (
        set()
        if draft.block is object
        else {name for each in keywords_of(draft.block) for name in (each.name, *each.aliases)}
    )
    names.update(kind.values if isinstance(kind, Choice) else ())
    return words[0] in names or any(map(str.isdigit, "".join(words)))
