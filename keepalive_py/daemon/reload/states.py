"""The states of the configuration files, and what a start and a reload do with files in each. Pure.

    edit -> judged -+-> ACCEPTED <-------------------+      ACCEPTED -> ROLLED_BACK, by an operator
                    +-> ON_TRIAL -+- passes ---------+
                    |             +- fails, is stopped, or the daemon ends -> FAILED
                    +-> REFUSED, REFUSED_BY_HOST or NEEDS_RESTART

A state belongs to a text. Files that have changed since are an edit again, which a start runs as keepalived
does.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

__all__ = ["RULES", "State", "Treatment"]


class State(enum.Enum):
    """The values are in the API and in the state directory."""

    ACCEPTED = "accepted"
    EDITED = "edited"  # the cluster has gone back, and has left out an edit of another file
    ON_TRIAL = "on_trial"
    FAILED = "failed"
    REFUSED = "refused"  # for a reason that a start can see too, such as a syntax error
    REFUSED_BY_HOST = "refused_by_host"  # for one that only a running daemon or the kernel can tell
    NEEDS_RESTART = "needs_restart"
    ROLLED_BACK = "rolled_back"


class Treatment(enum.Enum):
    RUN = enum.auto()
    JUDGE = enum.auto()  # they run if nothing speaks against them now, as when a missing script has arrived
    HOLD = enum.auto()  # the last accepted configuration runs, until a confirmation or another trial


class Rule(NamedTuple):
    at_start: Treatment
    at_reload: Treatment


RULES: Final = {
    State.ACCEPTED: Rule(at_start=Treatment.RUN, at_reload=Treatment.JUDGE),
    State.EDITED: Rule(at_start=Treatment.RUN, at_reload=Treatment.JUDGE),
    State.ON_TRIAL: Rule(at_start=Treatment.HOLD, at_reload=Treatment.HOLD),
    State.FAILED: Rule(at_start=Treatment.HOLD, at_reload=Treatment.HOLD),
    State.REFUSED: Rule(at_start=Treatment.JUDGE, at_reload=Treatment.JUDGE),
    State.REFUSED_BY_HOST: Rule(at_start=Treatment.HOLD, at_reload=Treatment.JUDGE),
    State.NEEDS_RESTART: Rule(at_start=Treatment.RUN, at_reload=Treatment.JUDGE),
    State.ROLLED_BACK: Rule(at_start=Treatment.HOLD, at_reload=Treatment.JUDGE),
}
