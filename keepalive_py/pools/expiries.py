"""Decide which servers leave their pool when their source drops them unasked. Pure.

Such an *expiry* is a lease in etcd that has expired, or a record that has vanished from DNS. But a lease also
expires if a healthy server cannot reach etcd, and DNS can lose records too. So only a share of a pool may
leave for that reason within a time window. The servers beyond that limit are kept until their source lists
them again or their checks fail.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

__all__ = ["FAILING_TIME", "ExpiredServers", "Health", "Limit", "settle"]

FAILING_TIME: Final = 10.0  # seconds for which the checks of a kept server must fail until it leaves


class Health(enum.Enum):
    """What this node's checks say about a server."""

    PASSING = "passing"  # also while a first result is missing
    FAILING = "failing"
    UNCHECKED = "unchecked"
    UNUSED = "unused"  # no virtual server has it


@dataclass(frozen=True, slots=True)
class Limit:
    """The share of a pool that may leave within a time window."""

    percent: float
    window: float  # seconds


@dataclass(frozen=True, slots=True)
class ExpiredServers:
    """The servers of one pool that its source has dropped, by name."""

    # The servers that stay in the pool. The value is the time since which their checks fail, or None.
    kept: Mapping[str, float | None] = field(default_factory=dict)
    # The servers that have left although their checks did not fail, with the time of leaving. They count for
    # the limit.
    removed: Mapping[str, float] = field(default_factory=dict)

    def without(self, name: str) -> ExpiredServers:
        if name not in self.kept and name not in self.removed:
            return self
        return ExpiredServers(
            {other: since for other, since in self.kept.items() if other != name},
            {other: at for other, at in self.removed.items() if other != name},
        )


def settle(
    before: ExpiredServers, health: Mapping[str, Health], size: int, limit: Limit, now: float
) -> tuple[ExpiredServers, list[str]]:
    """Return the new state, and the servers that leave now.

    `health` has the servers that are already kept, and the newly dropped ones in the order in which they were
    dropped. `size` counts all servers of the pool, including those in `health`.

    For example, a pool of 10 working servers has a limit of 30 percent, and its source drops 5. The first 3
    leave, and 2 are kept. A kept server does not leave merely because the window has passed.
    """
    # Old removals are forgotten only while no server is kept. Kept servers mean that the source still fails,
    # and a fresh allowance would let the same failure remove another share of the pool.
    removed = {name: at for name, at in before.removed.items() if before.kept or now - at < limit.window}
    dead = sum(state is Health.FAILING for state in health.values())
    # The percentage refers to the pool as it was before the removals, without its failing servers.
    allowed = int((size - dead + len(removed)) * limit.percent / 100)
    kept: dict[str, float | None] = {}
    for name, state in health.items():
        is_new = name not in before.kept
        if state in (Health.FAILING, Health.UNUSED):
            # It leaves without counting for the limit: at once if it is new, else after FAILING_TIME.
            since = before.kept.get(name) or now
            if not is_new and now - since < FAILING_TIME:
                kept[name] = since
        elif is_new and len(removed) < _allowed_for(state, allowed, limit):
            removed[name] = now
        else:
            kept[name] = None
    return ExpiredServers(kept, removed), [name for name in health if name not in kept]


def _allowed_for(state: Health, allowed: int, limit: Limit) -> int:
    """Return how many removals the limit allows, for a server in this state.

    In a small pool the limit rounds down to 0. One server without checks may still leave, because only its
    lease can tell that it is dead.
    """
    return max(allowed, 1) if state is Health.UNCHECKED and limit.percent else allowed
