"""The two kinds of tables from which switches select a next hop. Pure.

`modulo`: the hash modulo the number of next hops. Almost every flow moves if one is removed.

`resilient`: a fixed number of buckets, many more than next hops. Only the buckets of a removed next hop are
reassigned, and a new one gets its share of buckets. With N next hops, a removal moves 1/N of the flows and an
addition 1/(N+1).
"""

from __future__ import annotations

from collections.abc import Sequence

Resilient = tuple[str, ...]  # by bucket


def modulo(hops: Sequence[str], flow: int) -> str:
    """Return the next hop for the hash value `flow`."""
    return hops[flow % len(hops)]


def resilient(hops: Sequence[str], buckets: int) -> Resilient:
    """Return a new table, in which the next hops alternate."""
    return tuple(hops[bucket % len(hops)] for bucket in range(buckets))


def changed(table: Resilient, hops: Sequence[str]) -> Resilient:
    """Return the table for other next hops, with as few changed buckets as possible."""
    quotas = _quotas(table, hops)
    # First each next hop keeps its buckets up to its quota. The freed buckets (None) then go to the next hops
    # that are below their quota.
    bucket_counts = dict.fromkeys(hops, 0)
    after: list[str | None] = []
    for hop in table:
        keeps = hop in quotas and bucket_counts[hop] < quotas[hop]
        if keeps:
            bucket_counts[hop] += 1
        after.append(hop if keeps else None)
    missing = []
    for hop in hops:
        missing += [hop] * (quotas[hop] - bucket_counts[hop])
    replacements = iter(missing)
    return tuple(next(replacements) if hop is None else hop for hop in after)


def _quotas(table: Resilient, hops: Sequence[str]) -> dict[str, int]:
    """Return the number of buckets of each next hop. The remainder goes to those that have most now."""
    share, remainder = divmod(len(table), len(hops))
    by_buckets = sorted(hops, key=lambda hop: (-table.count(hop), hops.index(hop)))
    return {hop: share + (rank < remainder) for rank, hop in enumerate(by_buckets)}
