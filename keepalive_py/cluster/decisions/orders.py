"""Which of two orders for one key is the newer one, and what etcd needs to have it. Pure.

An order is the value of a key (an override, the maintenance lock, the newest version), or its deletion. The
revisions of etcd go back when it is restored, so each order has a stamp, which a record beside the key holds.
Nodes remember the newest order of each key. Whichever node knows a newer one than etcd writes it back, so the
result does not depend on which node connects first.

Only a command takes its stamp from the clock. What follows from an order, such as the end of its lease, is
one step behind that order: on a restored etcd it must not overtake a later command.
"""

from __future__ import annotations

import enum
from typing import Final

from keepalive_py.dataclasses import dataclass

__all__ = ["RETENTION", "Action", "Decision", "Order", "Stored", "decide", "successor"]

RETENTION: Final = 30 * 86400.0  # seconds for which a deletion is remembered


@dataclass(frozen=True, slots=True)
class Order:
    """`value` None: the key is deleted, `by` this operator. `time` and `step` are the stamp; `noted_at` is
    when the record was made. Times are Unix times."""

    time: float
    step: int
    value: str | None
    noted_at: float = 0.0
    by: str = ""

    @property
    def rank(self) -> tuple[float, int, str]:
        return self.time, self.step, self.value or ""


@dataclass(frozen=True, slots=True)
class Stored:
    """A key and its record in etcd. Other programs write only the key: `is_rewritten` says that it is newer
    than its record. `created_at` is when it was written, 0: unknown."""

    value: str | None = None
    record: Order | None = None
    is_rewritten: bool = False
    created_at: float = 0.0


class Action(enum.Enum):
    NONE = "none"
    RECORD = "record"  # the key is right, and its record is not
    RESTORE = "restore"  # etcd has lost the order
    COLLECT = "collect"  # remove the record of an old deletion


@dataclass(frozen=True, slots=True)
class Decision:
    """`order` applies now. The node remembers `known`, which lacks a change that has no record yet."""

    order: Order | None
    known: Order | None
    action: Action


def successor(before: Order | None, value: str | None, at: float, now: float, by: str = "") -> Order:
    """Return the order that replaces `before`. `at` is the time of its command, 0 if it has none."""
    if before is None or at > before.time:
        return Order(at, 0, value, now, by)
    return Order(before.time, before.step + 1, value, now, by)


def decide(known: Order | None, stored: Stored, horizon: float, now: float) -> Decision:
    """`horizon` is the time up to which records of deletions were removed from etcd."""
    record = stored.record
    if record is None and known is not None and known.noted_at <= min(horizon, now - RETENTION):
        known = None  # it was deleted long ago, while this node was away
    known = _newer(record, known)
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
    record = stored.record
    if stored.value == (record.value if record else None) and not stored.is_rewritten:
        return record
    at = 0.0 if stored.value is None else min(stored.created_at or now, now)
    return successor(record, stored.value, at, now)


def _newer(one: Order | None, other: Order | None) -> Order | None:
    """Return the first one unless the other is newer."""
    return other if one is None or (other is not None and other.rank > one.rank) else one
