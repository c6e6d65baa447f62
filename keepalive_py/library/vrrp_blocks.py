"""Read-only views of VRRP instances, sync groups and scripts, in the style of `blocks`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, cast

from keepalive_py.config.blocks.vrrp import instance as model
from keepalive_py.config.blocks.vrrp.common import StateKeywords
from keepalive_py.config.model import Config
from keepalive_py.config.vrrp_trackers import listed_trackers
from keepalive_py.library.blocks import Check, Locator, common_fields, describe_checks

__all__ = [
    "SyncGroup",
    "Tracker",
    "VirtualAddress",
    "VrrpInstance",
    "VrrpScript",
    "describe_groups",
    "describe_instances",
    "describe_scripts",
]

TrackerKind = Literal["interface", "script", "process", "file", "bfd", "service"]


@dataclass(frozen=True, kw_only=True)
class VirtualAddress:
    """An address of the master. `is_excluded`: it is in `virtual_ipaddress_excluded`, and not in adverts."""

    address: str
    prefix_length: int
    interface: str | None
    is_excluded: bool

    def __str__(self) -> str:
        return f"{self.address}/{self.prefix_length}"


@dataclass(frozen=True, kw_only=True)
class Tracker:
    """An entry of `track_script` or a similar list. `weight` is its own, or else that of what it tracks."""

    kind: TrackerKind
    name: str
    weight: int
    reverse: bool


@dataclass(frozen=True, kw_only=True)
class VrrpInstance:
    """A `vrrp_instance`. `state` is the one at the start, and `priority` has no weights of trackers."""

    name: str
    state: Literal["MASTER", "BACKUP"]
    interface: str | None
    virtual_router_id: int
    priority: int
    sync_group: str | None
    addresses: tuple[VirtualAddress, ...] = field(repr=False)
    peers: tuple[str, ...] = field(repr=False)
    routes: tuple[str, ...] = field(repr=False)
    rules: tuple[str, ...] = field(repr=False)
    trackers: tuple[Tracker, ...] = field(repr=False)
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


@dataclass(frozen=True, kw_only=True)
class SyncGroup:
    """A `vrrp_sync_group`. `instances` has the names of its members."""

    name: str
    instances: tuple[str, ...]
    trackers: tuple[Tracker, ...] = field(repr=False)
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


@dataclass(frozen=True, kw_only=True)
class VrrpScript:
    """A `vrrp_script`. It has either a `command`, or one health check in `checks`."""

    name: str
    command: str | None
    interval: float
    weight: int
    checks: tuple[Check, ...] = field(repr=False)
    settings: Mapping[str, Any] = field(repr=False, hash=False)
    file: str
    line: int


def describe_instances(config: Config, locate: Locator) -> tuple[VrrpInstance, ...]:
    # Reversed, because an instance that several groups name belongs to the first.
    groups = {
        name: group.name for group in reversed([*config.vrrp_groups.values()]) for name in group.members
    }
    return tuple(
        VrrpInstance(
            name=instance.name,
            state="MASTER" if instance.state == "MASTER" else "BACKUP",
            interface=instance.interface or None,
            virtual_router_id=instance.virtual_router_id,
            priority=model.priority_of(instance),
            sync_group=groups.get(instance.name),
            addresses=tuple(_addresses(instance)),
            peers=tuple(str(peer.address) for peer in instance.unicast_peers),
            routes=tuple(route.text for route in instance.virtual_routes),
            rules=tuple(rule.text for rule in instance.virtual_rules),
            trackers=tuple(_trackers(instance, config)),
            **common_fields(instance, locate),
        )
        for instance in config.vrrp_instances.values()
    )


def describe_groups(config: Config, locate: Locator) -> tuple[SyncGroup, ...]:
    return tuple(
        SyncGroup(
            name=group.name,
            instances=tuple(group.members),
            trackers=tuple(_trackers(group, config)),
            **common_fields(group, locate),
        )
        for group in config.vrrp_groups.values()
    )


def describe_scripts(config: Config, locate: Locator) -> tuple[VrrpScript, ...]:
    return tuple(
        VrrpScript(
            name=script.name,
            command=None if script.script is None else script.script.command,
            interval=script.interval,
            weight=script.weight,
            checks=describe_checks(script.checks, locate),
            **common_fields(script, locate),
        )
        for script in config.vrrp_scripts.values()
    )


def _addresses(instance: model.VrrpInstance) -> Iterator[VirtualAddress]:
    for lines, is_excluded in ((instance.virtual_addresses, False), (instance.excluded_addresses, True)):
        for line in lines:
            yield VirtualAddress(
                address=str(line.address),
                prefix_length=line.prefix_length,
                interface=line.interface or instance.interface or None,
                is_excluded=is_excluded,
            )


def _trackers(block: StateKeywords, config: Config) -> Iterator[Tracker]:
    for kind, name, weight, reverse in listed_trackers(block, config):
        yield Tracker(kind=cast(TrackerKind, kind), name=name, weight=weight, reverse=reverse)
