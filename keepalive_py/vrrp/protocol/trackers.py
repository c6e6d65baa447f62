"""What an instance depends on: each tracked object changes its priority, or is a fault. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from keepalive_py.vrrp.protocol.settings import OWNER_PRIORITY, RouterSettings, Tracked

__all__ = ["Effect", "TrackedObject", "effect_of"]

TrackedObject = tuple[str, str]  # kind and name
FILE_FAULT: Final = -254  # a tracked file that adds this or less to the priority is a fault
MAX_FROM_FILE: Final = 253  # the most that a tracked file adds to the priority


@dataclass(frozen=True, slots=True)
class Effect:
    """The combined effect of a router's trackers.

    `faults` and `failed` have a description by `KIND NAME`. `awaited` are the objects with weight 0 that have
    no result yet: the router does not start before it knows whether they are faults.
    """

    priority: int
    faults: Mapping[str, str]
    awaited: tuple[TrackedObject, ...]
    total: int  # the priority before it is limited to 1..254
    failed: Mapping[str, str]  # the faults, and the objects that have failed and only cost priority


def effect_of(settings: RouterSettings, values: Mapping[TrackedObject, int | None]) -> Effect:
    """Combine all trackers. The value of an object is 1 (good), 0 (bad), the number of a file, or None before
    its first result."""
    total = settings.priority
    faults: dict[str, str] = {}
    failed: dict[str, str] = {}
    awaited = []
    for tracked in settings.trackers:
        value = values.get((tracked.kind, tracked.name))
        if value is None:
            if tracked.weight == 0:
                awaited.append((tracked.kind, tracked.name))
        elif _is_fault(tracked, value):
            faults[f"{tracked.kind} {tracked.name}"] = _describe(tracked, value)
        else:
            amount = _contribution(tracked, value)
            total += amount
            # A file has failed if it lowers the priority. Any other object has failed if it is bad, or with
            # `reverse` if it is good.
            has_failed = amount < 0 if tracked.kind == "file" else bool(value) == tracked.reverse
            if has_failed:
                failed[f"{tracked.kind} {tracked.name}"] = _describe(tracked, value)
    if settings.is_owner:
        return Effect(OWNER_PRIORITY, faults, tuple(awaited), OWNER_PRIORITY, faults | failed)
    return Effect(min(max(total, 1), OWNER_PRIORITY - 1), faults, tuple(awaited), total, faults | failed)


def _is_fault(tracked: Tracked, value: int) -> bool:
    """Tell whether a value puts the router into FAULT.

    - A file with weight 0: any number but 0 is a fault. With `reverse`, only 0 is.
    - A file with a weight: a contribution of FILE_FAULT or less is a fault.
    - Any other object: only with weight 0, if it is bad. With `reverse`, if it is good.
    """
    if tracked.kind != "file":
        return tracked.weight == 0 and bool(value) == tracked.reverse
    if tracked.weight:
        return _contribution(tracked, value) <= FILE_FAULT
    return bool(value) != tracked.reverse


def _contribution(tracked: Tracked, value: int) -> int:
    """Return what is added to the priority.

    A file adds its number times the weight. For other objects the sign of the weight decides: 10 adds 10
    while the object is good, and -10 subtracts 10 while it is bad. `reverse` negates the amount.
    """
    if tracked.kind == "file":
        amount = tracked.weight * value
        return min(-amount if tracked.reverse else amount, MAX_FROM_FILE)
    amount = tracked.weight if bool(value) == (tracked.weight > 0) else 0
    return -amount if tracked.reverse else amount


def _describe(tracked: Tracked, value: int) -> str:
    if tracked.kind == "file":
        return f"track_file {tracked.name} has {value}"
    words = {
        "interface": ("down", "up"),
        "process": ("missing", "running"),
        "service": ("has no quorum", "has its quorum"),
    }
    state = words.get(tracked.kind, ("failed", "good"))
    return f"{tracked.kind} {tracked.name} {state[bool(value)]}"
