"""Finds out whether other nodes share this node's clients, so that an override here does not reach them."""

from __future__ import annotations

from keepalive_py.config.model import Config

__all__ = ["shared_by"]


def shared_by(config: Config) -> list[str]:
    """Return the features through which other nodes may get the clients of this one."""
    features = {
        "VRRP": config.vrrp_instances or any(vs.ha_suspend for vs in config.virtual_servers),
        "BGP": config.extensions.get("bgp_announcer"),
        "session replication": config.extensions.get("session_replication"),
        "lvs_sync_daemon": config.global_defs.lvs_sync_daemon,
    }
    return [name for name, is_used in features.items() if is_used]
