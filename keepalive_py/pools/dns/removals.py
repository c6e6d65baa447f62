"""`max_removals`: which of the working servers that DNS has dropped may leave. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.pools.lapses import Health, Lapses, Limit, settle

__all__ = ["Removals", "limit_removals"]

REMOVAL_WINDOW: Final = 600.0  # seconds for which a change counts for max_removals


class _Removal(NamedTuple):
    name: str
    at: float


class Removals(NamedTuple):
    """The recent changes of a pool's size. They let a new server offset a removal, whichever comes first."""

    lapses: Lapses = Lapses()
    surplus: Mapping[str, float] = {}  # servers that have joined and replaced none yet, with that time
    vacancies: tuple[float, ...] = ()  # when failed servers left that are not replaced yet

    def until(self, now: float) -> Removals:
        """Return a copy without times in the future, which arise if the clock is set back."""
        removed = {name: min(at, now) for name, at in self.lapses.removed.items()}
        surplus = {name: min(at, now) for name, at in self.surplus.items()}
        vacancies = tuple(min(at, now) for at in self.vacancies)
        return Removals(Lapses(self.lapses.kept, removed), surplus, vacancies)

    def with_joined(self, names: Iterable[str], now: float) -> Removals:
        return self._replace(surplus={**self.surplus, **dict.fromkeys(names, now)})

    def with_failed(self, names: Iterable[str], now: float) -> Removals:
        surplus = dict(self.surplus)
        vacancies = list(self.vacancies)
        for name in names:
            if surplus.pop(name, None) is None:
                vacancies.append(now)
        return Removals(self.lapses, surplus, tuple(vacancies))


def limit_removals(
    before: Removals, pool: DnsPool, dropped: Sequence[str], staying: int, now: float
) -> Removals:
    """Return the new state, whose `lapses.kept` are those of the `dropped` servers that have to stay.
    `staying` counts the other servers of the pool.

    Without the limit, an answer that lacks healthy servers by mistake puts all clients on the rest. The limit
    cannot fix the answer, and a server that was meant to go gets clients until its checks fail. A smaller
    answer is usually right, so the limit is off by default, and kept servers are a problem in the status.
    """
    if pool.max_removals == 100:
        return Removals()
    surplus = {name: at for name, at in before.surplus.items() if now - at < REMOVAL_WINDOW + pool.hold_time}
    vacancies = [at for at in before.vacancies if now - at < REMOVAL_WINDOW]
    joined_at = {name: surplus.get(name, -math.inf) for name in dropped}
    unreplaced = sorted(dropped, key=joined_at.__getitem__)
    removed = [_Removal(name, at) for name, at in before.lapses.removed.items()]
    if not before.lapses.kept:
        removed = [removal for removal in removed if now - removal.at < REMOVAL_WINDOW]
    # Each new server replaces an older one that is dropped, or else makes up for an earlier loss.
    for name, at in list(surplus.items()):
        if name in joined_at:  # it is dropped itself
            continue
        if unreplaced and joined_at[unreplaced[0]] < at:
            del unreplaced[0]
        elif removed and removed[0].at <= at:
            del removed[0]
        elif vacancies:
            del vacancies[0]
        else:
            continue
        del surplus[name]
    kept = dict.fromkeys(name for name in unreplaced if name in before.lapses.kept)
    lapses, _leaving = settle(
        Lapses(kept, dict(removed)),
        dict.fromkeys(unreplaced, Health.PASSING if pool.checks else Health.UNCHECKED),
        staying + len(unreplaced),
        Limit(pool.max_removals, REMOVAL_WINDOW),
        now,
    )
    surplus = {name: at for name, at in surplus.items() if name not in joined_at or name in lapses.kept}
    return Removals(lapses, surplus, tuple(vacancies))
