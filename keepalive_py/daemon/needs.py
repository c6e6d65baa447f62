"""Which parts of the daemon a configuration needs. A node that only runs VRRP loads neither of them.

A part is also needed to undo what an earlier run has left. Any file in the state directory counts as that,
unless it is listed here.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.daemon.options import Options
from keepalive_py.system import succession
from keepalive_py.system.state_directory import StateDirectory

__all__ = ["needs_balancer", "needs_features"]

BASIC_BLOCKS: Final = frozenset({"control", "webhook"})
BASIC_FILES: Final = ("config", "drains.", "health.", "vrrp")  # as they begin
BALANCER_FILES: Final = ("overrides.", "owned_services.")
IPVS_SETTINGS: Final = (
    "lvs_flush", "lvs_flush_on_stop", "lvs_move_flows", "lvs_sync_daemon", "lvs_timeouts",
    "net_namespace_ipvs", "nftables_ipvs",
)  # fmt: skip


def needs_features(config: Config, state: StateDirectory) -> bool:
    """Tell whether the components of `daemon.features` may have work."""
    return bool(
        config.virtual_servers
        or config.local_address_groups
        or config.extensions.keys() - BASIC_BLOCKS
        or not all(name.startswith(BASIC_FILES + BALANCER_FILES) for name in state.names())
    )


def needs_balancer(config: Config, state: StateDirectory, options: Options) -> bool:
    """Tell whether the load balancer may have work. It has the dataplane, tracked files and BFD."""
    settings, defaults = config.global_defs, GlobalDefs()
    return bool(
        needs_features(config, state)
        or not config.vrrp_instances
        or options.dataplane != "auto"
        or any(getattr(settings, name) != getattr(defaults, name) for name in IPVS_SETTINGS)
        or any(each.sync_daemon_interface for each in config.vrrp_instances.values())
        or config.track_files
        or config.bfd_instances
        or succession.is_waiting("BFD")
        or options.snmp
        or settings.snmp_parts()
        or any(name.startswith(BALANCER_FILES) for name in state.names())
    )
