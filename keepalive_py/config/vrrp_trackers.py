"""Which tracked objects count for a VRRP instance, and with which weight, by the rules of keepalived. Pure.

The members of a sync group should have one priority, and the owner of an address always has 255. So some of
their own weights do not count. Those of the group count for all members, unless one is an owner.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from keepalive_py.config.blocks.vrrp.common import DEFINITIONS, TRACK_FIELDS, StateKeywords
from keepalive_py.config.blocks.vrrp.instance import OWNER, VrrpInstance, priority_of
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.model import Config, VirtualServer

__all__ = ["cleared_weights", "ignored_weights", "tracked_name", "trackers_of", "unknown_services"]

ALWAYS_WEIGHTED: Final = ("interface", "process")
DEFAULT_FILE_WEIGHT: Final = 1
NO_OWNER: Final = "weights need priorities below 255"


class Tracker(NamedTuple):
    kind: str
    name: str
    weight: int
    reverse: bool


def trackers_of(instance: VrrpInstance, group: SyncGroup | None, config: Config) -> list[Tracker]:
    """Of an object that both track, the weight of the group counts, unless the instance has none."""
    own = _written(instance, config)
    if _restriction(instance, group):
        own = filter(None, map(_restricted, own))
    found = {tracker[:2]: tracker for tracker in own}
    if group is not None:
        has_owner = _has_owner(group, config)
        for tracker in _written(group, config):
            if tracker[:2] not in found or found[tracker[:2]].weight:
                found[tracker[:2]] = tracker._replace(weight=0) if has_owner else tracker
    return list(found.values())


def ignored_weights(instance: VrrpInstance, config: Config) -> Iterator[tuple[str, bool]]:
    """Yield what happens to each weight that does not count, and whether its tracker is lost."""
    group = next((each for each in config.vrrp_groups.values() if instance.name in each.members), None)
    reason = _restriction(instance, group)
    for tracker in _written(instance, config) if reason else ():
        used = _restricted(tracker)
        if used != tracker:
            effect = "is ignored, because it has a weight" if used is None else "counts as with weight 0"
            yield f"the tracked {tracker.kind} `{tracker.name}` {effect}; {reason}", used is None


def cleared_weights(group: SyncGroup, config: Config) -> Iterator[str]:
    for tracker in _written(group, config) if _has_owner(group, config) else ():
        if tracker.weight:
            yield f"the tracked {tracker.kind} `{tracker.name}` counts as with weight 0; {NO_OWNER}"


def tracked_name(vs: VirtualServer) -> str:
    """Return the name by which `track_service` means a virtual server."""
    if vs.group is not None:
        return vs.group
    return f"fwmark:{vs.fwmark}" if vs.endpoint is None else str(vs.endpoint)


def unknown_services(block: StateKeywords, config: Config) -> Iterator[tuple[str, bool]]:
    """Yield each text, and whether it is a loss: the pool of a tracked service may be emptied."""
    for entry in block.track_service:
        if not _has_service(entry.name, config):
            close = nearest(entry.name, list(map(tracked_name, config.virtual_servers)))
            hint = f"did you mean `{close}`?" if close else "define it, or remove the line"
            is_empty = entry.name in map(tracked_name, config.empty_services)
            hint = "give it a real server, or `allow_empty`" if is_empty else hint
            yield f"there is no virtual_server `{entry.name}`, so it is not tracked; {hint}", not is_empty


def _has_service(name: str, config: Config) -> bool:
    return name in map(tracked_name, config.virtual_servers)


def _restriction(instance: VrrpInstance, group: SyncGroup | None) -> str:
    """Return the remedy if the instance's own weights are restricted."""
    if group is not None and not group.tracking_weight:
        return f"track it in the group {group.name}, or give that sync_group_tracking_weight"
    return NO_OWNER if priority_of(instance) == OWNER else ""


def _restricted(tracker: Tracker) -> Tracker | None:
    if not tracker.weight or tracker.kind in ALWAYS_WEIGHTED:
        return tracker
    is_default = tracker.kind == "file" and tracker.weight == DEFAULT_FILE_WEIGHT
    return tracker._replace(weight=0) if is_default else None


def _has_owner(group: SyncGroup, config: Config) -> bool:
    members = (config.vrrp_instances.get(name) for name in group.members)
    return any(member is not None and priority_of(member) == OWNER for member in members)


def _written(block: StateKeywords, config: Config) -> Iterator[Tracker]:
    """Yield the lines of a block, with the defaults of each object's own block."""
    for field in TRACK_FIELDS:
        for entry in getattr(block, field):
            weight, reverse = 0, False
            if field in DEFINITIONS:
                definition = getattr(config, DEFINITIONS[field][1]).get(entry.name)
                if definition is None:
                    continue
                weight, reverse = definition.weight, definition.reverse
            elif field == "track_service" and not _has_service(entry.name, config):
                continue
            yield Tracker(
                field.removeprefix("track_"),
                entry.name,
                weight if entry.weight is None else entry.weight,
                reverse if entry.reverse is None else entry.reverse,
            )
