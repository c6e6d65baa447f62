"""Which diagnostics of a configuration the one before it did not have. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from keepalive_py.config.language.diagnostics import MAX_OMITTED, Diagnostic

__all__ = ["new_diagnostics", "new_losses", "without_indexes"]


def new_diagnostics(before: Iterable[Diagnostic], after: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return those of `after` that `before` does not have. Repetitions count."""
    known = Counter((_likeness(each), each.context_title) for each in before)
    new: list[Diagnostic] = []
    for diagnostic in after:
        if known[key := (_likeness(diagnostic), diagnostic.context_title)]:
            known[key] -= 1
        else:
            new.append(diagnostic)
    return new


def new_losses(before: Sequence[Diagnostic], after: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return the losses of `after` that `before` does not have, except those that may recur. The digits of an
    invalid number may change, if its block gets the same value from it as before."""
    habits = {_likeness(each) for each in _losses(before) if each.may_recur}
    effects = {_effect(each) for each in before if each.code == "bad-number" and each.may_recur}
    return [
        each
        for each in new_diagnostics(_losses(before), _losses(after))
        if not (each.may_recur and (_likeness(each) in habits or _effect(each) in effects))
    ]


def without_indexes(summary: str) -> str:
    """Remove the positions in lists of values, which change when an entry is added."""
    return re.sub(r"\[[0-9]+\]", "", summary)


def _losses(diagnostics: Iterable[Diagnostic]) -> Iterator[Diagnostic]:
    """Replace "and 7 more" by what it stands for, if all are known or their number does not matter."""
    for diagnostic in (each for each in diagnostics if each.is_loss):
        omitted = [each for each in diagnostic.omitted if each.is_loss]
        is_whole = diagnostic.summary.startswith(f"and {len(diagnostic.omitted)} more")
        may_recur = 0 < len(diagnostic.omitted) < MAX_OMITTED and all(each.may_recur for each in omitted)
        if is_whole or may_recur:
            yield from omitted
        else:
            yield diagnostic


def _effect(diagnostic: Diagnostic) -> tuple[object, ...]:
    mistake = re.sub("[0-9]+", "", diagnostic.summary)
    return (mistake, diagnostic.context_title, diagnostic.keyword, diagnostic.notes)


def _likeness(diagnostic: Diagnostic) -> tuple[object, ...]:
    """Return what does not change when lines move."""
    return (diagnostic.severity, diagnostic.code, without_indexes(diagnostic.summary), diagnostic.keyword)
