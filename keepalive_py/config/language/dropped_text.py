"""Warn of the part of a line that keepalived drops silently: further words, and the rest of a word after `!`
or `#`. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from itertools import takewhile

from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import Draft, Keyword, Kind, has_secrets
from keepalive_py.config.schema.value_types import TRUE_WORDS, Flag, Lines, Seconds, Word

__all__ = ["dropped_text", "has_wrong_unit", "is_remark", "is_text"]


def dropped_text(line: LogicalLine, keyword: Keyword, kind: Kind, draft: Draft) -> Iterator[Diagnostic]:
    """`kind` has read the line: that of `keyword`, of its head or of its entries."""
    surplus, matters = kind.surplus(line), not keyword.no_effect_reason
    cuts_text = is_text(kind) and not _is_full(line, kind)
    warning = partial(
        Diagnostic,
        Severity.WARNING,
        subject=line.span,
        context=draft.where,
        context_title=draft.title,
        may_recur=True,
    )
    if surplus:
        shown = "further words" if keyword.secret or has_secrets(draft.block) else f"`{surplus[0]}`"
        more = " and the rest" if len(surplus) > 1 and shown.startswith("`") else ""
        advice = "put the whole value in double quotes" if is_text(kind) else "write one setting on each line"
        if unit := _unit(keyword):
            advice = f"write only the number, in {unit}, and one setting on each line"
        loses = not is_remark(surplus[0]) and (cuts_text or _has_meaning(surplus, kind, unit))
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


def _unit(keyword: Keyword) -> str:
    return keyword.unit or ("s" if isinstance(_unwrapped(keyword.kind), Seconds) else "")


def has_wrong_unit(line: LogicalLine, keyword: Keyword) -> bool:
    """Tell whether a number that is not in seconds ends as if it were."""
    return keyword.unit not in ("", "s") and bool(re.match(r"[0-9.]+s", line.text(1) or ""))


def _has_meaning(words: list[str], kind: Kind, unit: str) -> bool:
    """Tell whether ignored words say more than the value does. The rest of a full text is cut anyway."""
    idle = ["", unit, *(("sec", "secs", "second", "seconds") if unit == "s" else ())]
    idle += ("1", *TRUE_WORDS) if isinstance(kind, Flag) else ()
    before_remark = takewhile(lambda word: not is_remark(word), words)
    return not is_text(kind) and any(word.rstrip(";,.").lower() not in idle for word in before_remark)
