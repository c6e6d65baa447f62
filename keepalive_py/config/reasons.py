"""The reasons for which a reload is refused, or needs the operator's confirmation. Pure.

Files are *on hold* if the daemon must not run them again by itself, for example after a rollback. A *trial*
is a reload that the daemon watches, and undoes if it does harm. A *loss* is a setting that is written but
would be ignored.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

__all__ = ["FINAL_KINDS", "LOADED_BY_WATCH", "NOT_IN_EFFECT", "Reason", "ReasonKind", "reasons_of"]

# The commands recognize these texts, also from nodes of other releases. The first says what a trial has not
# verified, and the second begins a warning of a reload.
LOADED_BY_WATCH: Final = "the files were running before this trial, since --watch loads each edit without one"
NOT_IN_EFFECT: Final = "a part of the configuration is not in effect"


class ReasonKind(enum.Enum):
    """The kinds of reasons. A refusal lists its reasons in this order."""

    NEEDS_RESTART = enum.auto()  # only a new process can run the configuration
    BLOCKER = enum.auto()  # something else must change first, such as another program on the host

    FAILED_TRIAL = enum.auto()  # the files are on hold, because a trial has undone them
    ROLLBACK = enum.auto()  # the files are on hold, because of a rollback
    FAILED_TEST = enum.auto()  # the file has `reload_check_config`, and would fail `-t`
    LOSS = enum.auto()  # a setting would be ignored
    # A setting would be ignored on this host. Only the running daemon can detect that, and not the parser.
    HOST_LOSS = enum.auto()
    BEHAVES_DIFFERENTLY = enum.auto()  # a setting would work differently; this does not stop a rollback
    REMOVALS = enum.auto()  # more than `--max-removals` allows

    # A warning that accompanies another reason, and does not refuse a reload by itself. Its text names a
    # running service that would serve no client.
    OUTAGE = enum.auto()


FINAL_KINDS: Final = (ReasonKind.NEEDS_RESTART, ReasonKind.BLOCKER)  # no confirmation overrides them


class Reason(NamedTuple):
    """One reason against a reload.

    If `text` only summarizes the changes, other files could give the same text. `digest` is then the hash of
    the files, so that the operator's confirmation applies only to these files."""

    kind: ReasonKind
    text: str
    digest: str = ""


def reasons_of(kind: ReasonKind, *texts: str) -> list[Reason]:
    """Return a reason for each text that is not empty."""
    return [Reason(kind, text) for text in texts if text]
