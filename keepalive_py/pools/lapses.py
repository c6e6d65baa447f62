"""Decide which servers leave their pool when their source drops them unasked. Pure.

Such a *lapse* is a lease in etcd that has expired, or a record that has vanished from DNS. But a lease also
expires if a healthy server cannot reach etcd, and DNS can lose records too. So only a share of a pool may
leave for that reason within a time window. The servers beyond that limit are kept until their source lists
them again or their checks fail.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final

from keepalive_py.dataclasses import dataclass, field

__all__ = ["FAILING_TIME", "Health", "Lapses", "Limit", "settle"]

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
class Lapses:
    """The servers of one pool that its source has dropped, by name."""

    # Those that stay in the pool, each with the time since which its checks fail, or None.
    kept: Mapping[str, float | None] = field(default_factory=dict)
    # Those that have left although their checks did not fail, each with the time. They count for the limit.
    removed: Mapping[str, float] = field(default_factory=dict)

    def without(self, name: str) -> Lapses:
        if name not in self.kept and name not in self.removed:
            return self
        return Lapses(
            {other: since for other, since in self.kept.items() if other != name},
            {other: at for other, at in self.removed.items() if other != name},
        )


def settle(
    before: Lapses, health: Mapping[str, Health], size: int, limit: Limit, now: float
) -> tuple[Lapses, list[str]]:
    """Return the new state, and the servers that leave now.

    `health` has the kept servers and those that were just lost, these in the order in which that
    happened. `size` counts the servers in the pool, with both kinds."""
    # While servers are kept, the failure lasts, and the limit must not start anew.
    removed = {name: at for name, at in before.removed.items() if before.kept or now - at < limit.window}
    dead = sum(state is Health.FAILING for state in health.values())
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
    return Lapses(kept, removed), [name for name in health if name not in kept]


def _allowed_for(state: Health, allowed: int, limit: Limit) -> int:
    """Return the limit for a server. One unchecked server may leave even a small pool, because only its lease
    can tell that it is dead."""
    return max(allowed, 1) if state is Health.UNCHECKED and limit.percent else allowed
