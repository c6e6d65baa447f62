"""`max_removals`: which of the working servers that DNS has dropped may leave. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.pools.lapses import Health, Lapses, Limit, settle

__all__ = ["Removals", "limit_removals"]

REMOVAL_WINDOW: Final = 600.0  # seconds for which a change counts for max_removals


class Removals(NamedTuple):
    """The recent changes of a pool's size, so that a replacement counts as one in either order.

    `surplus` has the times at which servers joined that have not replaced another yet. `vacancies` has those
    at which failed servers left that are not replaced yet."""

    lapses: Lapses = Lapses()
    surplus: tuple[float, ...] = ()
    vacancies: tuple[float, ...] = ()

    def with_changes(self, now: float, *, joined: int = 0, failed: int = 0) -> Removals:
        return Removals(self.lapses, self.surplus + (now,) * joined, self.vacancies + (now,) * failed)


def limit_removals(
    before: Removals, pool: DnsPool, dropped: Sequence[str], staying: int, now: float
) -> Removals:
    """Return the new state, whose `lapses.kept` are those of the `dropped` servers that have to stay.
    `staying` counts the other servers of the pool.

    Without the limit, an answer that lacks healthy servers by mistake puts all clients on the rest. The limit
    cannot mend the answer, and a server that was meant to go gets clients until its checks fail. A smaller
    answer is usually right, so the limit is off by default, and kept servers are a problem in the status."""
    if pool.max_removals == 100:
        return Removals()
    surplus = [at for at in before.surplus if now - at < REMOVAL_WINDOW + pool.hold_time]
    vacancies = [at for at in before.vacancies if now - at < REMOVAL_WINDOW]
    unreplaced = list(dropped)
    removed = list(before.lapses.removed.items())
    if not before.lapses.kept:
        removed = [(name, at) for name, at in removed if now - at < REMOVAL_WINDOW]
    # Each new server replaces a dropped one, or else makes up for an earlier loss.
    for losses in (unreplaced, removed, vacancies):
        replaced = min(len(surplus), len(losses))
        del losses[:replaced]
        del surplus[:replaced]
    kept = dict.fromkeys(name for name in unreplaced if name in before.lapses.kept)
    lapses, _leaving = settle(
        Lapses(kept, dict(removed)),
        dict.fromkeys(unreplaced, Health.PASSING if pool.checks else Health.UNCHECKED),
        staying + len(unreplaced),
        Limit(pool.max_removals, REMOVAL_WINDOW),
        now,
    )
    return Removals(lapses, tuple(surplus), tuple(vacancies))
