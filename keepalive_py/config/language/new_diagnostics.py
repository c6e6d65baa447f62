"""Find the diagnostics of a configuration that the one before it did not have. Pure.

Many files run for years with a mistake, such as a misspelt keyword. A reload must not be refused for that,
but it must be for a new mistake. An edit moves lines, so diagnostics are compared without their positions.

A *loss* is a diagnostic about a line, block or file that does not take effect (`Diagnostic.is_loss`).
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from keepalive_py.config.language.diagnostics import MAX_OMITTED, Diagnostic, Severity

__all__ = ["new_diagnostics", "new_losses", "without_indexes"]


class Mistake(NamedTuple):
    """The content of a diagnostic, without its position."""

    severity: Severity
    code: str
    summary: str
    keyword: str

    @classmethod
    def of(cls, diagnostic: Diagnostic) -> Mistake:
        summary = without_indexes(diagnostic.summary)
        return cls(diagnostic.severity, diagnostic.code, summary, diagnostic.keyword)


class NumberEffect(NamedTuple):
    """What an invalid number does to its block, whatever its digits are."""

    summary_without_digits: str
    block: str
    keyword: str
    notes: tuple[str, ...]  # They name the value that the block gets instead.

    @classmethod
    def of(cls, diagnostic: Diagnostic) -> NumberEffect:
        summary = re.sub("[0-9]+", "", diagnostic.summary)
        return cls(summary, diagnostic.context_title, diagnostic.keyword, diagnostic.notes)


def new_diagnostics(before: Iterable[Diagnostic], after: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return the diagnostics of `after` whose mistake `before` does not have as often in the same block."""
    unmatched = Counter((Mistake.of(diagnostic), diagnostic.context_title) for diagnostic in before)
    new: list[Diagnostic] = []
    for diagnostic in after:
        key = (Mistake.of(diagnostic), diagnostic.context_title)
        if unmatched[key]:
            unmatched[key] -= 1
        else:
            new.append(diagnostic)
    return new


def new_losses(before: Sequence[Diagnostic], after: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return the losses for which a reload from `before` to `after` is refused.

    A generator makes the same mistake for each server that it adds. So a loss of a single line (`may_recur`)
    is not new if the running file has that mistake in any block. Nor is an invalid number whose digits have
    changed, if its block gets the same value from it as before."""
    old_losses = list(_losses(before))
    old_mistakes = {Mistake.of(loss) for loss in old_losses if loss.may_recur}
    old_effects = {
        NumberEffect.of(diagnostic)
        for diagnostic in before
        if diagnostic.code == "bad-number" and diagnostic.may_recur
    }

    def repeats_old_mistake(loss: Diagnostic) -> bool:
        return loss.may_recur and (Mistake.of(loss) in old_mistakes or NumberEffect.of(loss) in old_effects)

    return [loss for loss in new_diagnostics(old_losses, _losses(after)) if not repeats_old_mistake(loss)]


def without_indexes(summary: str) -> str:
    """Remove the positions in lists of values, which change when an entry is added."""
    return re.sub(r"\[[0-9]+\]", "", summary)


def _losses(diagnostics: Iterable[Diagnostic]) -> Iterator[Diagnostic]:
    """Yield the losses. Where possible, replace a closing "and 7 more" by the diagnostics that it sums up."""
    for diagnostic in diagnostics:
        if not diagnostic.is_loss:
            continue
        if _can_unfold(diagnostic):
            yield from (omitted for omitted in diagnostic.omitted if omitted.is_loss)
        else:
            yield diagnostic


def _can_unfold(diagnostic: Diagnostic) -> bool:
    """Return whether `omitted` tells all that matters. It has only one diagnostic for each summary."""
    if not diagnostic.omitted:
        return False
    if len(diagnostic.omitted) == diagnostic.omitted_count:
        return True
    # Some summaries were repeated. Their number does not matter if each of them may recur.
    has_every_summary = len(diagnostic.omitted) < MAX_OMITTED
    return has_every_summary and all(omitted.may_recur for omitted in diagnostic.omitted if omitted.is_loss)
