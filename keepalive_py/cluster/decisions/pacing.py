"""Limit how often a node writes its state to etcd, and how often it reconnects. Pure.

A change of a field on which other nodes base decisions is written at once. A change of a field that is only
displayed is rate-limited by a token bucket, whose tokens are called *credit*.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

__all__ = ["is_rate_worth_a_write", "is_urgent", "next_credit", "next_pause"]

# Fields of a node that are only shown. They change with each flap of a server, and etcd keeps each version.
SHOWN_FIELDS: Final = frozenset(
    {"down", "down_count", "servers", "pool", "pools", "digest", "generation", "problem"}
)
MAX_CREDIT: Final = 10.0  # writes for these fields in a row
CREDIT_INTERVAL: Final = 30.0  # seconds that earn another one
MIN_RATE_STEP: Final = 5  # connections a second; below that, a rate doubles by chance

MIN_PAUSE: Final = 0.2  # seconds
MAX_PAUSE: Final = 3.0  # seconds, while etcd does not answer: an attempt costs nothing
MAX_PAUSE_AFTER_READ: Final = 30.0  # seconds, if each attempt reads all keys and fails then
STABLE_TIME: Final = 10.0  # seconds


def is_urgent(published: Mapping[str, Any], state: Mapping[str, Any]) -> bool:
    """Return whether a field outside SHOWN_FIELDS has changed. Other nodes base decisions on those."""
    return any(published.get(name) != state.get(name) for name in {*published, *state} - SHOWN_FIELDS)


def is_rate_worth_a_write(published: int | None, rate: int | None, age: float) -> bool:
    """Return whether to replace the published connection rate, which is `age` seconds old.

    It is replaced at once if it has doubled or halved, and after CREDIT_INTERVAL if it differs by 10 %.
    """
    if published is None or rate is None:
        return published != rate
    low, high = sorted((published, rate))
    if high >= 2 * low and high - low >= MIN_RATE_STEP:
        return True
    return age >= CREDIT_INTERVAL and high > 1.1 * low


def next_credit(credit: float, seconds: float) -> float:
    """Return the credit after so many further seconds."""
    return min(credit + seconds / CREDIT_INTERVAL, MAX_CREDIT)


def next_pause(pause: float, followed_for: float | None) -> float:
    """Return the pause before the next attempt to connect.

    `followed_for` is the seconds for which the last attempt followed etcd, or None if it read nothing.
    """
    doubled = max(pause * 2, MIN_PAUSE)
    if followed_for is None:
        return min(doubled, MAX_PAUSE)
    if followed_for >= STABLE_TIME:
        return MIN_PAUSE
    return min(doubled, MAX_PAUSE_AFTER_READ)
