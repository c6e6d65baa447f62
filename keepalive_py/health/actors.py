"""Rules for the case that several people or programs ("actors") drain or override the same target. Pure.

A target is a real server or a virtual address. People and programs often use one account, so entries are told
apart by their `reason` text, and not by their author.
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
    """Tell whether a new entry replaces a present one for the same target.

    It does if both have the same reason. Unless `keep_others` is set, it also does if either has no reason.
    """
    if new.reason == present.reason:
        return True
    return not keep_others and not (new.reason and present.reason)


def end_of(entry: Entry) -> float:
    """Return the Unix time at which the entry expires; infinity if it never does."""
    return entry.expires_at or math.inf


def reason_to_end(entries: Iterable[Entry], caller: str) -> str:
    """Return the reason of the entry that an `undrain` without a reason removes.

    The caller's own entry is preferred, then the entry that expires first, then the newest. `entries` must
    not be empty.
    """

    def rank(entry: Entry) -> tuple[bool, float, float]:
        # `by` can also have the form "CALLER for NAME", if the caller has acted on behalf of somebody.
        is_own = entry.by == caller or entry.by.startswith(f"{caller} for ")
        return not is_own, end_of(entry), -entry.created_at

    return min(entries, key=rank).reason
