"""Who owns an override of a real server, or a drain of a virtual address or of the node. Pure.

People and programs often use one account, so an entry belongs to its `reason`, and not to its author. One
without a reason is anybody's. Only a token proves who the caller is, so a token also owns what it has set.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

__all__ = [
    "MAX_PER_AUTHOR",
    "Order",
    "account_of",
    "end_of",
    "exceeds_limit",
    "is_set_by_token",
    "last_expiry",
    "may_end",
]

MAX_PER_AUTHOR: Final = 64  # entries of one target


@dataclass(frozen=True, slots=True)
class Order:
    """What a person or program has ordered for a server, an address or the node.

    - `by` names the person or the token.
    - `created_at` and `expires_at` are seconds since the epoch. An `expires_at` of 0 means never.
    - `keep_others`: a token's weight leaves its earlier weights with other reasons. The library recognizes
      the drains of its blocks by it.
    - `by_token`: a token has given the order, and not a user of the control socket.
    """

    by: str = ""
    reason: str = ""
    created_at: float = 0.0
    expires_at: float = 0.0
    keep_others: bool = False
    by_token: bool = False

    def is_active(self, at: float) -> bool:
        return not self.expires_at or at < self.expires_at


def account_of(by: str) -> str:
    """Return the user or token of an author, which has the form ACCOUNT or "ACCOUNT for PERSON"."""
    return by.partition(" for ")[0]


def exceeds_limit(before: Iterable[Order], after: Iterable[Order], new: Order) -> bool:
    """Tell whether a request would give its author too many entries for a target.

    A request that adds no more than it replaces is always accepted, because earlier releases have stored
    longer lists. A token can name any person, so all its entries count together.
    """

    def count(entries: Iterable[Order]) -> int:
        if new.by_token:
            return sum(account_of(entry.by) == account_of(new.by) for entry in entries)
        return sum(entry.by == new.by for entry in entries)

    return count(after) > max(MAX_PER_AUTHOR, count(before))


def end_of(entry: Order) -> float:
    """Return the Unix time at which the entry expires; infinity if it never does."""
    return entry.expires_at or math.inf


def last_expiry(entries: Iterable[Order]) -> float:
    """Return the `expires_at` of the entry that lasts longest."""
    return max(entries, key=end_of).expires_at


def is_set_by_token(entry: Order, by: str) -> bool:
    return entry.by_token and account_of(entry.by) == account_of(by)


def may_end(entry: Order, reason: str, by: str, *, by_token: bool) -> bool:
    """Tell whether a request with this reason, or with none, may end the entry."""
    return entry.reason == reason or (not reason and by_token and is_set_by_token(entry, by))
