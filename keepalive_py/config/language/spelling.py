"""Which known word a misspelt one was meant to be. Pure."""

from __future__ import annotations

from collections.abc import Iterable

__all__ = ["nearest"]


def nearest(name: str, candidates: Iterable[str]) -> str | None:
    """Return the candidate with the fewest edits (insert, delete, change, swap neighbours).

    Return None if even that candidate differs in more than a third of its letters. Ties are decided
    alphabetically, so that the answer does not depend on the order of declaration."""
    near = []
    for candidate in candidates:
        limit = _limit(candidate)
        if abs(len(candidate) - len(name)) > limit:
            continue
        edits = _distance(name, candidate)
        if edits <= limit:
            near.append((edits, candidate))
    if not near:
        return None
    _, best = min(near)
    return best


def _limit(word: str) -> int:
    return max(1, len(word) // 3)


def _distance(one: str, other: str) -> int:
    """Edit distance with transpositions (optimal string alignment)."""
    previous: list[int] = []
    row = list(range(len(other) + 1))
    for i, a in enumerate(one, 1):
        second_previous = previous
        previous = row
        row = [i]
        for j, b in enumerate(other, 1):
            edits = min(previous[j] + 1, row[j - 1] + 1, previous[j - 1] + (a != b))
            if i > 1 and j > 1 and a == other[j - 2] and one[i - 2] == b:  # swapped neighbours
                edits = min(edits, second_previous[j - 2] + 1)
            row.append(edits)
    return row[-1]
