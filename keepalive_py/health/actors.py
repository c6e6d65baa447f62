"""How the overrides or drains of several actors share one target. Pure.

People and programs often use one account, so the reason tells them apart, and not the author.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Protocol

__all__ = ["Entry", "end_of", "reason_to_end", "replaces"]


class Entry(Protocol):
    """An override of a server, or a drain of an address."""

    @property
    def by(self) -> str: ...
    @property
    def reason(self) -> str: ...
    @property
    def created_at(self) -> float: ...
    @property
    def expires_at(self) -> float: ...


def replaces(new: Entry, present: Entry, *, keep_others: bool) -> bool:
    """Tell whether a new entry ends a present one for the same target."""
    if new.reason == present.reason:
        return True
    return not keep_others and not (new.reason and present.reason)


def end_of(entry: Entry) -> float:
    return entry.expires_at or math.inf


def reason_to_end(entries: Iterable[Entry], caller: str) -> str:
    """Return the reason that an `undrain` means if it names none: that of the caller's own entry, then of
    the one that ends first, then of the newest. `entries` must not be empty."""

    def rank(entry: Entry) -> tuple[bool, float, float]:
        is_own = entry.by == caller or entry.by.startswith(f"{caller} for ")
        return not is_own, end_of(entry), -entry.created_at

    return min(entries, key=rank).reason
