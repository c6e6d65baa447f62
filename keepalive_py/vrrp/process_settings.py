"""What the VRRP process needs to know. Pure.

This module does not import the configuration model, which would take longer than all the rest of the start of
the VRRP process.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepalive_py.vrrp.actions import InterfaceSettings
from keepalive_py.vrrp.protocol.settings import RouterSettings

__all__ = ["GroupSettings", "ProcessSettings", "VrrpSettings"]


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """A sync group. `members` are names of instances."""

    name: str
    members: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessSettings:
    """Scheduling of the VRRP process. None: the default."""

    realtime_priority: int | None = None
    nice: int | None = None
    cpus: tuple[int, ...] = ()
    is_locked: bool = False  # lock the memory, so that it is never swapped out
    umask: int = 0o177
    name: str = "keepalive-vrrp"  # in ps(1)


@dataclass(frozen=True, slots=True, kw_only=True)
class VrrpSettings:
    """All that the VRRP process needs to know.

    Each entry of `link_delays` is an interface, and the seconds for which it must be down, or up, before that
    counts.
    """

    routers: tuple[RouterSettings, ...] = ()
    groups: tuple[GroupSettings, ...] = ()
    interfaces: InterfaceSettings = InterfaceSettings()
    process: ProcessSettings = ProcessSettings()
    boot_delay: float = 0.0  # s after the start of the host
    link_delays: tuple[tuple[str, float, float], ...] = ()
    logs_unknown_routers: bool = False
    logs_details: bool = False

    @property
    def is_used(self) -> bool:
        """Tell whether the configuration needs a VRRP process."""
        static = self.interfaces
        return bool(self.routers or static.static_addresses or static.static_routes or static.static_rules)

    @property
    def tracks_results(self) -> bool:
        """Tell whether a router depends on something that the main process watches."""
        return any(tracked.kind != "interface" for router in self.routers for tracked in router.trackers)
