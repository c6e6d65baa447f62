"""Rules for the case that several people or programs ("actors") drain or override the same target. Pure.

A target is a real server or a virtual address. People and programs often use one account, so entries are told
apart by their `reason` text, and not by their author.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, Protocol

__all__ = ["MAX_PER_AUTHOR", "Entry", "account_of", "end_of", "exceeds_limit", "reason_to_end"]

MAX_PER_AUTHOR: Final = 64  # entries of one target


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


def account_of(by: str) -> str:
    """Return the user or token of an author, which has the form ACCOUNT or "ACCOUNT for PERSON"."""
    return by.partition(" for ")[0]


def exceeds_limit(before: Iterable[Entry], after: Iterable[Entry], by: str, *, by_token: bool) -> bool:
    """Tell whether a request would give its author too many entries for a target.

    A request that adds no more than it replaces is always accepted, because earlier releases have stored
    longer lists. A token can name any person, so all its entries count together.
    """

    def count(entries: Iterable[Entry]) -> int:
        if by_token:
            return sum(account_of(entry.by) == account_of(by) for entry in entries)
        return sum(entry.by == by for entry in entries)

    return count(after) > max(MAX_PER_AUTHOR, count(before))


def end_of(entry: Entry) -> float:
    """Return the Unix time at which the entry expires; infinity if it never does."""
    return entry.expires_at or math.inf


def reason_to_end(entries: Iterable[Entry], caller: str) -> str:
    """Return the reason of the entry that an `undrain` without a reason removes.

    The caller's own entry is preferred, then the one without a reason, then the entry that expires first,
    then the newest. `entries` must not be empty.
    """

    def rank(entry: Entry) -> tuple[bool, bool, float, float]:
        return account_of(entry.by) != caller, bool(entry.reason), end_of(entry), -entry.created_at

    return min(entries, key=rank).reason
