"""Decide which of two writes of a key is newer, and what etcd needs in order to have it. Pure.

An *order* is a timestamped write or deletion of a key: an override, the maintenance lock, or the newest
version. The revisions of etcd go back when it is restored from a backup, so they cannot order the writes.
Instead a second key, the *record*, holds the order with its own timestamp.

Nodes remember the newest order of each key (see `order_log`). Any node that knows a newer order than etcd
writes it back, so the result does not depend on which node connects first.

Only an operator's command takes its timestamp from the clock. A change that follows from an order, such as
the end of its lease, keeps that order's time and counts `step` up. So on a restored etcd it cannot overtake a
later command. For example, an override set at 10:00 has the rank (10:00, 0), and its expiry has (10:00, 1),
whenever it happens. A command at 10:30 has (10:30, 0), and wins over both.
"""

from __future__ import annotations

import enum
from typing import Final

from keepalive_py.dataclasses import dataclass

__all__ = ["RETENTION", "Action", "Decision", "Order", "Stored", "decide", "successor"]

RETENTION: Final = 30 * 86400.0  # seconds for which a deletion is remembered


@dataclass(frozen=True, slots=True)
class Order:
    """A timestamped write or deletion of a key. Times are Unix times."""

    time: float  # of the command
    step: int  # orders the changes that have the same `time`
    value: str | None  # None deletes the key
    noted_at: float = 0.0  # when the record was made
    by: str = ""  # the operator who has deleted the key

    @property
    def rank(self) -> tuple[float, int, str]:
        """A sort key that is higher for the newer order."""
        return self.time, self.step, self.value or ""


@dataclass(frozen=True, slots=True)
class Stored:
    """A key and its record, as etcd has them."""

    value: str | None = None
    record: Order | None = None
    is_rewritten: bool = False  # the key is newer than its record: other programs write only the key
    created_at: float = 0.0  # when the key was written; 0 if unknown


class Action(enum.Enum):
    NONE = "none"
    RECORD = "record"  # the key is right, and its record is not
    RESTORE = "restore"  # etcd has lost the order
    COLLECT = "collect"  # remove the record of an old deletion


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of `decide` for one key."""

    # The order that applies now.
    order: Order | None
    # The order that the node has to remember. It differs from `order` if the key has changed and that change
    # has no record yet.
    known: Order | None
    action: Action  # what etcd needs


def successor(before: Order | None, value: str | None, at: float, now: float, by: str = "") -> Order:
    """Return the order that replaces `before`. `at` is the time of its command, 0 if it has none."""
    if before is None or at > before.time:
        return Order(at, 0, value, now, by)
    return Order(before.time, before.step + 1, value, now, by)


def decide(known: Order | None, stored: Stored, horizon: float, now: float) -> Decision:
    """Compare the order that this node knows with etcd's key and record.

    `horizon` is the time up to which records of deletions were removed from etcd. The newest of the three
    applies: the known order, the record, and a change of the key since its record.
    """
    record = stored.record
    # The known order is so old that the record of a later deletion may have been removed. etcd has no record,
    # so assume that the key was deleted while this node was away, and do not restore it.
    if record is None and known is not None and known.noted_at <= min(horizon, now - RETENTION):
        known = None
    known = _newer(record, known)
    # `_newer` returns its first argument on a tie. So `order` is the very object `record` if the record is up
    # to date, which the test with `is not` below relies on.
    order = _newer(_in_etcd(stored, now), known)
    if order is None:
        action = Action.NONE
    elif order.value != stored.value:
        action = Action.RESTORE
    elif order is not record:
        action = Action.RECORD
    elif order.value is None and order.noted_at < now - RETENTION:
        action = Action.COLLECT
    else:
        action = Action.NONE
    return Decision(order, known, action)


def _in_etcd(stored: Stored, now: float) -> Order | None:
    """Return the order that etcd shows: the record, or a new order if the key has changed since."""
    record = stored.record
    if stored.value == (record.value if record else None) and not stored.is_rewritten:
        return record
    # A deletion without a record, such as the end of a lease, is no command, and so gets no time of its own.
    at = 0.0 if stored.value is None else min(stored.created_at or now, now)
    return successor(record, stored.value, at, now)


def _newer(one: Order | None, other: Order | None) -> Order | None:
    """Return the first one unless the other is newer."""
    if one is None:
        return other
    if other is not None and other.rank > one.rank:
        return other
    return one
