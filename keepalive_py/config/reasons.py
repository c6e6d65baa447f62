"""The reasons for which a reload is refused, or needs the operator's confirmation. Pure.

After a rollback or a failed trial, files that mean anything but what runs are *on hold*. A *trial*
is a reload that the daemon watches, and undoes if it does harm. A *loss* is a setting that is written but
would be ignored.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from keepalive_py.config.language.diagnostics import Span

__all__ = [
    "FINAL_KINDS",
    "HOLD_KINDS",
    "located",
    "LOADED_BY_WATCH",
    "NOT_IN_EFFECT",
    "Reason",
    "ReasonKind",
    "reasons_of",
    "TAKEN_BACK",
    "WOULD_CHANGE",
]

# The commands recognize these texts, also from nodes of other releases. The first says what a trial has not
# verified, and the second begins a warning of a reload.
LOADED_BY_WATCH: Final = "the files were running before this trial, since --watch loads each edit without one"
NOT_IN_EFFECT: Final = "a part of the configuration is not in effect"
# These begin the two lists of changes in the reason of a hold.
WOULD_CHANGE: Final = "the files would change:"
TAKEN_BACK: Final = "what was taken back:"


class ReasonKind(enum.Enum):
    """The kinds of reasons. A refusal lists its reasons in this order."""

    NEEDS_RESTART = enum.auto()  # only a new process can run the configuration
    BLOCKER = enum.auto()  # something else must change first, such as another program on the host

    HOLD = enum.auto()  # a change was undone, and the files do not mean what runs
    HOLD_UNTIL_TRIAL = enum.auto()  # likewise, but a trial may apply it
    UNPUBLISHED = enum.auto()  # the cluster's shared file has a text that is no version
    FAILED_TEST = enum.auto()  # the file has `reload_check_config`, and would fail `-t`
    LOSS = enum.auto()  # a setting would be ignored
    UNFIT = enum.auto()  # a file has become blank, or the host lacks what a running block would need
    # A setting would be ignored on this host. Only the running daemon can detect that, and not the parser.
    HOST_LOSS = enum.auto()
    BEHAVES_DIFFERENTLY = enum.auto()  # a setting would work differently; this does not stop a rollback
    REMOVALS = enum.auto()  # more than `--max-removals` allows

    # A warning that accompanies another reason, and does not refuse a reload by itself. Its text names a
    # running service that would serve no client.
    OUTAGE = enum.auto()


FINAL_KINDS: Final = (ReasonKind.NEEDS_RESTART, ReasonKind.BLOCKER)  # no confirmation overrides them
HOLD_KINDS: Final = (ReasonKind.HOLD, ReasonKind.HOLD_UNTIL_TRIAL)


class Reason(NamedTuple):
    """One reason against a reload. Only a hold has a `word`, by which a confirmation must name it."""

    kind: ReasonKind
    text: str
    word: str = ""


def located(where: Span | None, text: str) -> str:
    return text if where is None else f"({where.file}: Line {where.line}) {text}"


def reasons_of(kind: ReasonKind, *texts: str) -> list[Reason]:
    """Return a reason for each text that is not empty."""
    return [Reason(kind, text) for text in texts if text]
