"""What the VRRP process needs to know. Pure.

It does not import the model of the configuration: that takes longer than the rest of its start.
"""

from __future__ import annotations

from keepalive_py.dataclasses import dataclass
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
    is_locked: bool = False
    umask: int = 0o177
    name: str = "keepalive-vrrp"  # in ps(1)


@dataclass(frozen=True, slots=True, kw_only=True)
class VrrpSettings:
    """All that the VRRP process needs to know. `link_delays`: seconds by interface, down and up."""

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
