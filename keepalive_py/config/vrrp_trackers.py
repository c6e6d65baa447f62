"""Which tracked objects count for a VRRP instance, and with which weight, by the rules of keepalived. Pure.

A tracker with a weight changes the instance's priority. A tracker with weight 0 puts the instance into the
state FAULT when it fails.

The members of a sync group should have the same priority, and an address owner always has priority 255. So
the instance's own weights are *restricted* if it is an owner, or if its sync group lacks
`sync_group_tracking_weight`. Then:

- Interfaces and processes keep their weights, and trackers with weight 0 are unchanged.
- A file with weight 1, the default, counts as with weight 0.
- Any other tracker with a weight is ignored.

The trackers of a sync group count for all its members. If any member is an owner, they count with weight 0.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from keepalive_py.config.blocks.vrrp.common import DEFINITIONS, TRACK_FIELDS, StateKeywords
from keepalive_py.config.blocks.vrrp.instance import OWNER, VrrpInstance, priority_of
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.model import Config, VirtualServer

__all__ = [
    "WEIGHT_ADVICE",
    "Finding",
    "cleared_weights",
    "effective_trackers",
    "ignored_weights",
    "tracked_name",
    "trackers_of",
    "unknown_services",
]

ALWAYS_WEIGHTED: Final = ("interface", "process")
DEFAULT_FILE_WEIGHT: Final = 1
OWNER_ADVICE: Final = "weights need priorities below 255"
WEIGHT_ADVICE: Final = (
    "a weight moves the address only to a node that then has a higher priority and no `nopreempt`;"
    " remove the weight to give way"
)


class Tracker(NamedTuple):
    """A tracked object. `kind` is the keyword without `track_`, such as "interface"."""

    kind: str
    name: str
    weight: int
    reverse: bool


class Finding(NamedTuple):
    """The text of a warning. A reload is refused if it adds one that `ignores_setting`."""

    text: str
    ignores_setting: bool


def trackers_of(instance: VrrpInstance, group: SyncGroup | None, config: Config) -> list[Tracker]:
    """Return the trackers that count for an instance: its own, and those of its sync group.

    If both track an object, the group's tracker counts, unless the instance tracks it with weight 0."""
    instance_trackers = listed_trackers(instance, config)
    if _restriction_advice(instance, group):
        instance_trackers = filter(None, map(_restrict_weight, instance_trackers))
    trackers = {(tracker.kind, tracker.name): tracker for tracker in instance_trackers}
    if group is not None:
        has_owner = _has_owner(group, config)
        for tracker in listed_trackers(group, config):
            key = (tracker.kind, tracker.name)
            if key not in trackers or trackers[key].weight:
                trackers[key] = tracker._replace(weight=0) if has_owner else tracker
    return list(trackers.values())


def effective_trackers(instance: VrrpInstance, config: Config) -> list[Tracker]:
    return trackers_of(instance, _group_of(instance, config), config)


def _group_of(instance: VrrpInstance, config: Config) -> SyncGroup | None:
    return next((group for group in config.vrrp_groups.values() if instance.name in group.members), None)


def ignored_weights(instance: VrrpInstance, config: Config) -> Iterator[Finding]:
    """Yield a warning for each weight that does not count."""
    reason = _restriction_advice(instance, _group_of(instance, config))
    if not reason:
        return
    for tracker in listed_trackers(instance, config):
        effective = _restrict_weight(tracker)
        if effective != tracker:
            effect = "is ignored, because it has a weight" if effective is None else "counts as with weight 0"
            text = f"the tracked {tracker.kind} `{tracker.name}` {effect}; {reason}"
            yield Finding(text, ignores_setting=effective is None)


def cleared_weights(group: SyncGroup, config: Config) -> Iterator[str]:
    """Yield a warning for each weight of a sync group that does not count because of an address owner."""
    if not _has_owner(group, config):
        return
    for tracker in listed_trackers(group, config):
        if tracker.weight:
            yield f"the tracked {tracker.kind} `{tracker.name}` counts as with weight 0; {OWNER_ADVICE}"


def tracked_name(vs: VirtualServer) -> str:
    """Return the name by which `track_service` refers to a virtual server."""
    if vs.group is not None:
        return vs.group
    return f"fwmark:{vs.fwmark}" if vs.endpoint is None else str(vs.endpoint)


def unknown_services(block: StateKeywords, config: Config) -> Iterator[Finding]:
    """Yield a warning for each tracked service that does not exist.

    A service that is left out only because it has no real servers must not block a reload, because the
    operator must be able to empty a pool."""
    for entry in block.track_service:
        if not _has_service(entry.name, config):
            suggestion = nearest(entry.name, list(map(tracked_name, config.virtual_servers)))
            is_empty = entry.name in map(tracked_name, config.empty_services)
            if is_empty:
                hint = "give it a real server, or `allow_empty`"
            elif suggestion:
                hint = f"did you mean `{suggestion}`?"
            else:
                hint = "define it, or remove the line"
            text = f"there is no virtual_server `{entry.name}`, so it is not tracked; {hint}"
            yield Finding(text, ignores_setting=not is_empty)


def _has_service(name: str, config: Config) -> bool:
    return name in map(tracked_name, config.virtual_servers)


def _restriction_advice(instance: VrrpInstance, group: SyncGroup | None) -> str:
    """Return "" if the instance's own weights are not restricted, and otherwise the advice for the
    warning."""
    if group is not None and not group.tracking_weight:
        return f"track it in the group {group.name}, or give that sync_group_tracking_weight"
    return OWNER_ADVICE if priority_of(instance) == OWNER else ""


def _restrict_weight(tracker: Tracker) -> Tracker | None:
    """Return the tracker as it counts for an instance with restricted weights, or None if it is ignored."""
    if not tracker.weight or tracker.kind in ALWAYS_WEIGHTED:
        return tracker
    is_default = tracker.kind == "file" and tracker.weight == DEFAULT_FILE_WEIGHT
    return tracker._replace(weight=0) if is_default else None


def _has_owner(group: SyncGroup, config: Config) -> bool:
    members = (config.vrrp_instances.get(name) for name in group.members)
    return any(member is not None and priority_of(member) == OWNER for member in members)


def listed_trackers(block: StateKeywords, config: Config) -> Iterator[Tracker]:
    """Yield the trackers that a block lists, without those whose object does not exist.

    If a line has no weight or `reverse`, that of the object's definition applies, such as its `vrrp_script`.
    """
    for field in TRACK_FIELDS:
        for entry in getattr(block, field):
            weight = 0
            reverse = False
            if field in DEFINITIONS:  # scripts, processes, files and BFD have a block that defines them
                _, config_field = DEFINITIONS[field]  # such as "vrrp_scripts" for "track_script"
                definition = getattr(config, config_field).get(entry.name)
                if definition is None:
                    continue
                weight = definition.weight
                reverse = definition.reverse
            elif field == "track_service" and not _has_service(entry.name, config):
                continue
            yield Tracker(
                field.removeprefix("track_"),
                entry.name,
                weight if entry.weight is None else entry.weight,
                reverse if entry.reverse is None else entry.reverse,
            )
