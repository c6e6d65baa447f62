"""Whether a node only runs VRRP. Such a node starts without the parts of `assembly`."""

from __future__ import annotations

import contextlib

from keepalive_py.config.blocks.global_defs.ipvs import IpvsSettings
from keepalive_py.config.blocks.global_defs.monitoring import MonitoringSettings
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.generations import Generations
from keepalive_py.daemon.reload.loading import LoadedConfig, read_recorded, without_vrrp
from keepalive_py.dataclasses import fields, replace
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.nft_socket import NfTables
from keepalive_py.kernel_resources import FULLNAT_TABLE
from keepalive_py.net import AUTO
from keepalive_py.system.state_directory import state_directory

__all__ = ["is_vrrp_only", "starts_vrrp_only"]


def is_vrrp_only(config: Config, options: Options) -> bool:
    """Tell whether the configuration has VRRP, and nothing for the load balancer or another feature."""
    settings, defaults = config.global_defs, GlobalDefs()
    rest = replace(
        without_vrrp(config), global_defs=defaults, vrrp_scripts={}, vrrp_processes={}, track_groups={},
        garp_groups=(), link_delays=(),
    )  # fmt: skip
    return bool(config.vrrp_instances) and not (
        rest != Config()
        or any(
            getattr(settings, field.name) != getattr(defaults, field.name)
            for field in (*fields(IpvsSettings), *fields(MonitoringSettings))
        )
        or config.tracked_checks()
        or settings.net_namespace_ipvs is not None
        or any(each.sync_daemon_interface for each in config.vrrp_instances.values())
        or options.dataplane != AUTO
        or options.snmp
    )


def _has_balancer_tables() -> bool:
    """A saved ruleset can bring them back long after the last virtual server has gone."""
    try:
        with contextlib.closing(NfTables()) as kernel:
            return any(name.startswith(FULLNAT_TABLE) for name in kernel.table_flags())
    except (KeepaliveError, OSError):
        return False


def starts_vrrp_only(loaded: LoadedConfig, options: Options) -> bool:
    """The configuration that ran last counts, too: what it has left on the host must be undone."""
    if loaded.config is None or not is_vrrp_only(loaded.config, options):
        return False
    if options.serve_checkers and not loaded.config.global_defs.instance and _has_balancer_tables():
        return False
    generations = Generations(state_directory(options, read_only=True))
    last = generations.newest()
    if last is None or last.digest == loaded.capture.digest:
        return True
    texts = generations.texts(last.number)
    former = None if texts is None else read_recorded(options, texts, KnownBlocks())[0].config
    return former is not None and is_vrrp_only(former, options)
