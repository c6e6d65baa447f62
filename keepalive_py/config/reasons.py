"""The reasons against a reload. Pure."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

__all__ = ["FINAL_KINDS", "Reason", "ReasonKind", "reasons_of"]


class ReasonKind(enum.Enum):
    """A refusal lists its reasons in this order."""

    NEEDS_RESTART = enum.auto()  # only a new process can run the configuration
    OBSTACLE = enum.auto()  # something else must change first, such as another program on the host

    FAILED_TRIAL = enum.auto()  # these two are holds on the files
    ROLLBACK = enum.auto()
    FAILED_TEST = enum.auto()  # the file has `reload_check_config`, and would fail `-t`
    LOSS = enum.auto()  # a part of the text would not take effect
    HOST_LOSS = enum.auto()  # the same, but only the running daemon can tell
    DEVIATION = enum.auto()  # a part would work in another way; a rollback goes ahead, as it must not fail
    REMOVALS = enum.auto()  # more than `--max-removals` allows

    # A warning that goes with another reason: its text names a running service that would serve no client.
    OUTAGE = enum.auto()


FINAL_KINDS: Final = (ReasonKind.NEEDS_RESTART, ReasonKind.OBSTACLE)  # no confirmation overrides them


class Reason(NamedTuple):
    """If `text` only sums up, `digest` binds a confirmation of it to these very files."""

    kind: ReasonKind
    text: str
    digest: str = ""


def reasons_of(kind: ReasonKind, *texts: str) -> list[Reason]:
    """Return a reason for each text that is not empty."""
    return [Reason(kind, text) for text in texts if text]
