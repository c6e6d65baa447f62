"""Which diagnostics of a configuration the one before it did not have. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from keepalive_py.config.language.diagnostics import MAX_OMITTED, Diagnostic, Severity

__all__ = ["BLOCK_LEFT_OUT", "new_diagnostics", "new_losses"]

BLOCK_LEFT_OUT: Final = "the block is left out"

# These concern one line, which their summary quotes, and leave the blocks as they are. A file that runs with
# such a line may get it again: each new server of a generator has it.
HABITS: Final = frozenset({
    "unknown-keyword", "deprecated", "default-used", "repeated", "order", "extra-words", "too-long",
    "bad-number", "bad-value", "unknown-choice", "ports-differ", "port-zero", "fwmark-port",
    "fwmark-protocol", "ops", "ops-fullnat", "fwmark-suspend", "cut-value", "bad-option",
})  # fmt: skip
HEADS: Final = frozenset({"virtual_server", "real_server", "backup_real_server"})


def new_diagnostics(before: Iterable[Diagnostic], after: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return those of `after` that `before` does not have. Repetitions count, except those of HABITS."""
    known = Counter(map(_likeness, _with_omitted(before)))
    new: list[Diagnostic] = []
    for diagnostic in _with_omitted(after):
        if not known[likeness := _likeness(diagnostic)]:
            new.append(diagnostic)
        elif not _is_habit(diagnostic):
            known[likeness] -= 1
    return new


def new_losses(before: Sequence[Diagnostic], after: Iterable[Diagnostic]) -> list[Diagnostic]:
    """Return the losses of `after` that `before` does not have. The digits of an invalid number may change,
    if its block gets the same value from it as before."""
    effects = {_effect(each) for each in before if each.code == "bad-number" and _is_habit(each)}
    new = new_diagnostics(_losses(before), _losses(after))
    return [each for each in new if _effect(each) not in effects]


def _losses(diagnostics: Iterable[Diagnostic]) -> Iterator[Diagnostic]:
    return (each for each in _with_omitted(diagnostics) if each.is_loss)


def _effect(diagnostic: Diagnostic) -> tuple[object, ...]:
    mistake = re.sub("[0-9]+", "", diagnostic.summary)
    return (mistake, diagnostic.context_title, diagnostic.keyword, diagnostic.notes)


def _with_omitted(diagnostics: Iterable[Diagnostic]) -> Iterator[Diagnostic]:
    """Replace "and 7 more" by what it stands for, where the number does not matter."""
    for diagnostic in diagnostics:
        omitted = diagnostic.omitted
        if 0 < len(omitted) < MAX_OMITTED and all(map(_is_habit, omitted)):
            yield from omitted
        else:
            yield diagnostic


def _is_habit(diagnostic: Diagnostic) -> bool:
    hides_word = diagnostic.code == "unknown-keyword" and not diagnostic.summary.startswith("`")
    has_wrong_port = diagnostic.code == "bad-number" and diagnostic.keyword in HEADS and diagnostic.is_loss
    is_more_than_a_line = diagnostic.omitted or BLOCK_LEFT_OUT in diagnostic.notes or has_wrong_port
    return diagnostic.code in HABITS and not hides_word and not is_more_than_a_line


def _likeness(diagnostic: Diagnostic) -> tuple[Severity, str, str, str, str]:
    """Return what does not change when lines move."""
    block = "" if _is_habit(diagnostic) else diagnostic.context_title
    return (diagnostic.severity, diagnostic.code, diagnostic.summary, diagnostic.keyword, block)
