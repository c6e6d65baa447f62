"""Whether a node only runs VRRP. Such a node starts without `assembly`: the load balancer and the API.

Its main process sleeps, and a kernel timer wakes it if the VRRP process hangs (see `vrrp.event_loop`).

The node imports `assembly` and opens the dataplane when it first needs them, as for a request to the API or a
reload that adds more than VRRP. If that fails, the request or reload is refused.
"""

from __future__ import annotations

import contextlib
from dataclasses import fields, replace

from keepalive_py.config.blocks.global_defs.ipvs import IpvsSettings
from keepalive_py.config.blocks.global_defs.monitoring import MonitoringSettings
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.generations import Generations
from keepalive_py.daemon.reload.loading import LoadedConfig, read_recorded, without_vrrp
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.nft_socket import NfTables
from keepalive_py.kernel_resources import FULLNAT_TABLE
from keepalive_py.net import AUTO
from keepalive_py.system.state_directory import state_directory

__all__ = ["is_vrrp_only", "starts_vrrp_only"]


def is_vrrp_only(config: Config, options: Options) -> bool:
    """Tell whether the configuration has VRRP, and nothing for the load balancer or another feature."""
    if not config.vrrp_instances or options.dataplane != AUTO or options.snmp:
        return False
    settings = config.global_defs
    defaults = GlobalDefs()
    # Without the blocks of VRRP and the global settings, the configuration must be empty.
    rest = replace(
        without_vrrp(config), global_defs=defaults, vrrp_scripts={}, vrrp_processes={}, track_groups={},
        garp_groups=(), link_delays=(),
    )  # fmt: skip
    if rest != Config():
        return False
    for field in (*fields(IpvsSettings), *fields(MonitoringSettings)):
        if getattr(settings, field.name) != getattr(defaults, field.name):
            return False
    # A tracked check needs the load balancer's checks, and the sync daemon below needs IPVS.
    if config.tracked_checks() or settings.net_namespace_ipvs is not None:
        return False
    return not any(instance.sync_daemon_interface for instance in config.vrrp_instances.values())


def _has_balancer_tables() -> bool:
    """Return whether the kernel has nftables tables of the load balancer.

    A saved ruleset can bring them back long after the last virtual server has gone, and only the full daemon
    removes them.
    """
    try:
        with contextlib.closing(NfTables()) as kernel:
            # The name of the FULLNAT table is also the prefix of most other tables of the load balancer.
            return any(name.startswith(FULLNAT_TABLE) for name in kernel.table_flags())
    except (KeepaliveError, OSError):
        return False


def starts_vrrp_only(loaded: LoadedConfig, options: Options) -> bool:
    """Tell whether the daemon can start without the load balancer. The configuration that ran last counts
    too, because what it has left on the host must be undone."""
    if loaded.config is None or not is_vrrp_only(loaded.config, options):
        return False
    # A named `instance` removes no leftover tables, because they may be another daemon's. Nor does a daemon
    # with -P (VRRP only), for which `serve_checkers` is false.
    if options.serve_checkers and not loaded.config.global_defs.instance and _has_balancer_tables():
        return False
    generations = Generations(state_directory(options, read_only=True))
    last = generations.newest()
    if last is None or last.digest == loaded.capture.digest:
        return True
    # The configuration has changed since the last run, so load the former one and test it too.
    texts = generations.texts(last.number)
    if texts is None:  # the saved files are gone or damaged
        return False
    former, _ = read_recorded(options, texts, KnownBlocks())
    return former.config is not None and is_vrrp_only(former.config, options)
