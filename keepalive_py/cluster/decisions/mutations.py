"""Decide which of two writes of a key is newer, and what etcd needs in order to have it. Pure.

A *mutation* is a timestamped write or deletion of a key: an override, the maintenance lock, or the newest
version. The revisions of etcd go back when it is restored from a backup, so they cannot order the writes.
Instead a second key, the *record*, holds the mutation with its own timestamp.

Nodes remember the newest mutation of each key (see `mutation_log`). Any node that knows a newer mutation than
etcd writes it back, so the result does not depend on which node connects first.

Only an operator's command takes its timestamp from the clock. A change that follows from a mutation, such as
the end of its lease, keeps that mutation's time and counts `step` up. So on a restored etcd it cannot
overtake a later command. For example, an override set at 10:00 has the rank (10:00, 0), and its expiry has
(10:00, 1), whenever it happens. A command at 10:30 has (10:30, 0), and wins over both.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

__all__ = ["RETENTION", "Action", "Decision", "Mutation", "Stored", "decide", "successor"]

RETENTION: Final = 30 * 86400.0  # seconds for which a deletion is remembered


@dataclass(frozen=True, slots=True)
class Mutation:
    """A timestamped write or deletion of a key. Times are Unix times."""

    time: float  # of the command
    step: int  # orders the changes that have the same `time`
    value: str | None  # None deletes the key
    noted_at: float = 0.0  # when the record was made
    by: str = ""  # the operator who has deleted the key

    @property
    def rank(self) -> tuple[float, int, str]:
        """A sort key that is higher for the newer mutation."""
        return self.time, self.step, self.value or ""

    def as_json(self) -> dict[str, object]:
        return {
            "time": self.time,
            "step": self.step,
            "value": self.value,
            "noted_at": self.noted_at,
            "by": self.by,
        }


@dataclass(frozen=True, slots=True)
class Stored:
    """A key and its record, as etcd has them."""

    value: str | None = None
    record: Mutation | None = None
    is_rewritten: bool = False  # the key is newer than its record: other programs write only the key
    created_at: float = 0.0  # the time that the value states, or else when it was seen; 0 if unknown


class Action(enum.Enum):
    NONE = "none"
    RECORD = "record"  # the key is right, and its record is not
    RESTORE = "restore"  # etcd has lost the mutation
    COLLECT = "collect"  # remove the record of an old deletion


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of `decide` for one key."""

    # The mutation that applies now.
    mutation: Mutation | None
    # The mutation that the node has to remember. It differs from `mutation` if the key has changed and that
    # change has no record yet: until then each call derives its mutation anew, with that call's `now`.
    known: Mutation | None
    action: Action  # what etcd needs


def successor(before: Mutation | None, value: str | None, at: float, now: float, by: str = "") -> Mutation:
    """Return the mutation that replaces `before`. `at` is the time of its command, 0 if it has none."""
    if before is None or at > before.time:
        return Mutation(at, 0, value, now, by)
    return Mutation(before.time, before.step + 1, value, now, by)


def decide(known: Mutation | None, stored: Stored, horizon: float, now: float) -> Decision:
    """Compare the mutation that this node knows with etcd's key and record.

    `horizon` is the time up to which records of deletions were removed from etcd. The newest of the three
    applies: the known mutation, the record, and a change of the key since its record.
    """
    record = stored.record
    # The known mutation is so old that the record of a later deletion may have been removed. etcd has no
    # record, so assume that the key was deleted while this node was away, and do not restore it.
    # `min` ignores a horizon that is later than RETENTION allows by this node's clock.
    if record is None and known is not None and known.noted_at <= min(horizon, now - RETENTION):
        known = None
    known = _newer(record, known)
    # `_newer` returns its first argument on a tie. So `mutation` is the very object `record` if the record is
    # up to date, which the test with `is not` below relies on.
    mutation = _newer(_in_etcd(stored, now), known)
    if mutation is None:
        action = Action.NONE
    elif mutation.value != stored.value:
        action = Action.RESTORE
    elif mutation is not record:
        action = Action.RECORD
    elif mutation.value is None and mutation.noted_at < now - RETENTION:
        action = Action.COLLECT
    else:
        action = Action.NONE
    return Decision(mutation, known, action)


def _in_etcd(stored: Stored, now: float) -> Mutation | None:
    """Return the mutation that etcd shows: the record, or a new mutation if the key has changed since."""
    record = stored.record
    if stored.value == (record.value if record else None) and not stored.is_rewritten:
        return record
    # A deletion without a record, such as the end of a lease, is no command, and so gets no time of its own.
    at = 0.0 if stored.value is None else min(stored.created_at or now, now)
    return successor(record, stored.value, at, now)


def _newer(one: Mutation | None, other: Mutation | None) -> Mutation | None:
    """Return the first one unless the other is newer."""
    if one is None:
        return other
    if other is not None and other.rank > one.rank:
        return other
    return one
