"""Messages between the main process and the VRRP process. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from keepalive_py.vrrp.process_settings import VrrpSettings
from keepalive_py.vrrp.protocol.trackers import TrackedObject

__all__ = [
    "AdvertRefused", "Command", "Configure", "GoOn", "GroupChanged", "Heartbeat",
    "LowerPriorityReceived", "PriorityChanged", "RequestStatus", "SendGratuitous", "SpareScripts",
    "StateChanged", "Status", "Stop", "Stopped", "TrackerValues", "YieldMastership",
]  # fmt: skip


# ------------------------------------------------------------ to the VRRP process


@dataclass(frozen=True, slots=True)
class Command:
    """A script with the numbers of its user and groups. None: those of the daemon."""

    argv: tuple[str, ...]
    link: str = ""  # see `Script.link`
    user: int | None = None
    group: int | None = None
    groups: tuple[int, ...] | None = None


@dataclass(frozen=True, slots=True)
class SpareScripts:
    """The notify scripts that the VRRP process runs itself while the main process does not answer.

    The key of `commands` is "INSTANCE" or "GROUP" with a name. The inner key is the state, or "" for the
    general `notify` script.
    """

    commands: Mapping[tuple[str, str], Mapping[str, Command]] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)
    nice: int = 0


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A sign of life of the main process, which the VRRP process sends back.

    `handled` counts the changes of state that the main process has handled. If that process falls silent, the
    VRRP process runs the `SpareScripts` for the later changes.
    """

    handled: int


@dataclass(frozen=True, slots=True)
class GoOn:
    """An upgrade begins: answer with `Stopped`, but keep running until the next program takes over.

    See `system.succession`.
    """


@dataclass(frozen=True, slots=True)
class Configure:
    """Use these settings.

    - `masters`: instances that were masters in the previous process and continue.
    - `state_directory`: "" if nothing is saved.
    - `yielding`, `unfit`, `leaving`: see YieldMastership. They have to be known at the start, because a
      router with priority 255 is master at once.
    - `inherited`: masters that were taken over from keepalived.
    - `values`: all known results of tracked objects.
    - `predecessor`: the descriptor of the socket to the previous VRRP process, in an upgrade.
    - `alarm`: the descriptor of the watchdog timer; see `event_loop`.
    """

    settings: VrrpSettings
    masters: tuple[str, ...] = ()
    state_directory: str = ""
    yielding: Mapping[str, str] = field(default_factory=dict)
    inherited: tuple[str, ...] = ()
    values: Mapping[TrackedObject, int] = field(default_factory=dict)
    predecessor: int | None = None
    alarm: int | None = None
    unfit: frozenset[str] = frozenset()
    leaving: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class TrackerValues:
    """Results of tracked objects: 1 for good and 0 for bad, or the number that a tracked file contains."""

    values: tuple[tuple[TrackedObject, int], ...]


@dataclass(frozen=True, slots=True)
class RequestStatus:
    """Ask for a `Status` with all instances. `clears_statistics`: start counting again."""

    clears_statistics: bool = False
    for_dump: bool = False  # answer with a `Dump`


@dataclass(frozen=True, slots=True)
class YieldMastership:
    """The complete list of the instances that should hand their addresses over to another node.

    - `reasons`: the instances that must not be master, each with the reason.
    - `unfit`: the instances for whose addresses this node cannot forward. They hand over only to a node that
      can, or that outranks this one.
    - `leaving`: the instances that are about to be drained. They hand over only to a node that can forward.

    All other instances take part in elections as usual.
    """

    reasons: Mapping[str, str]
    unfit: frozenset[str] = frozenset()
    leaving: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class SendGratuitous:
    """Announce the addresses of this instance once, if it is master."""

    instance: str


@dataclass(frozen=True, slots=True)
class Stop:
    """End. `keep`: leave the addresses, because another process continues."""

    keep: bool = False


# ------------------------------------------------------------ from the VRRP process


@dataclass(frozen=True, slots=True)
class StateChanged:
    """An instance has a new state, after all actions that belong to it. `state`: MASTER, BACKUP, FAULT, STOP
    or DELETED."""

    instance: str
    state: str
    priority: int
    reason: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class GroupChanged:
    """A sync group has a new state."""

    group: str
    state: str


@dataclass(frozen=True, slots=True)
class LowerPriorityReceived:
    """A master received an advert with a lower priority."""

    instance: str
    priority: int


@dataclass(frozen=True, slots=True)
class AdvertRefused:
    """An advert from `address` was refused, for a reason that was not reported recently.

    If this node `is_master`, there may be two masters.
    """

    instance: str
    address: str
    reason: str
    is_master: bool
    error: str = ""  # the kind of the refusal, by which the SNMP MIBs count it


@dataclass(frozen=True, slots=True)
class PriorityChanged:
    """The effective priority of an instance changed."""

    instance: str
    state: str
    priority: int


@dataclass(frozen=True, slots=True)
class Status:
    """The state of all instances as JSON values, by name."""

    instances: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    groups: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Dump:
    """The answer for the dump files: a status with further details of each instance, and the host's links."""

    status: Status
    links: tuple[Mapping[str, Any], ...]
    # Our routes and rules in the kernel, each with its instance (None if static) and its text.
    routes: frozenset[tuple[str | None, str]] = frozenset()
    errors: Mapping[str, int] = field(default_factory=dict)  # refused adverts by their kind


@dataclass(frozen=True, slots=True)
class Stopped:
    """The answer to `Stop` and to `GoOn`.

    The masters have given up their addresses and restored the host, except after `GoOn` or with `Stop.keep`.
    """
