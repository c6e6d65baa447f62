"""damping_half_life: suppress a server that goes up and down repeatedly. Pure.

The terms are those of route flap damping, RFC 2439. Each failure adds 1 to the server's penalty, which
halves in each half-life. A server that comes up with a penalty of 3 or more is *suppressed*: not in the
pool although up, until the penalty is below 1.5. The penalty never exceeds 6, so a server is
suppressed for at most two half-lives after its last failure. The announcer damps addresses with the
same values.

Suppressed servers are used if the pool would otherwise be empty or below its depool_threshold.
"""

from __future__ import annotations

import math
from typing import Final

from keepalive_py.health.service_state import ServerState

SUPPRESS: Final = 3.0
REUSE: Final = 1.5
MAX_PENALTY: Final = 6.0


def decayed(penalty: float, since: float, half_life: float) -> float:
    """Return what is left of the penalty after a time. `since` is a duration in seconds."""
    return penalty * math.exp2(-max(0.0, since) / half_life)


def charged(penalty: float) -> float:
    """Return the penalty after one more failure."""
    return min(penalty + 1.0, MAX_PENALTY)


def penalty(server: ServerState, half_life: float, now: float) -> float:
    """Return the server's penalty at `now`."""
    if half_life <= 0 or not server.penalty:
        return 0.0
    return decayed(server.penalty, now - server.penalty_at, half_life)


def charge(server: ServerState, half_life: float, now: float) -> None:
    """Count a failure of `server`."""
    if half_life > 0:
        server.penalty = charged(penalty(server, half_life, now))
        server.penalty_at = now


def must_suppress(server: ServerState, half_life: float, now: float) -> bool:
    """Return whether `server`, which came up, has to stay out of the pool."""
    # Hysteresis: a server that is suppressed already has to get below the lower limit.
    return penalty(server, half_life, now) >= (REUSE if server.suppressed else SUPPRESS)


def is_over(server: ServerState, half_life: float, now: float) -> bool:
    """Return whether a suppressed server may serve again."""
    return penalty(server, half_life, now) < REUSE
