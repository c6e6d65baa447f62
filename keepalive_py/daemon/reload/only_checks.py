"""Reduces a configuration to the part that `--checks-only` runs.

This module lists the blocks and global settings that stay, so a new feature is left out by default. The
keywords of a virtual server can stay, because they affect the host only through the dataplane and through
`daemon.checks_only_host`.

`replace_fields` is like `replace`, but returns the same object if nothing changes. A reload recognizes an
unchanged virtual server by its identity.
"""

from __future__ import annotations

import os
import pwd
from dataclasses import replace
from typing import Final

from keepalive_py.config.model import CheckConfig, Config, GlobalDefs, VirtualServer
from keepalive_py.notify.script_check import map_checks, replace_fields

__all__ = ["only_checks"]

KEPT_SETTINGS: Final = (
    "router_id", "expected_problems", "allow_empty", "rs_init_notifies", "checker_log_all_failures",
    "script_user", "script_group", "set_supplementary_groups", "enable_script_security", "use_symlink_paths",
    "dynamic_interfaces",
)  # fmt: skip


def only_checks(config: Config) -> Config:
    settings = GlobalDefs(**{name: getattr(config.global_defs, name) for name in KEPT_SETTINGS})
    kept = Config(
        global_defs=settings,
        ssl=config.ssl,
        groups=config.groups,
        local_address_groups=config.local_address_groups,
        allow_lists=config.allow_lists,
        deny_lists=config.deny_lists,
        virtual_servers=tuple(map(without_clients, config.virtual_servers)),
        # Without `init_value`, a tracked file is only read, and never created or overwritten.
        track_files={name: replace(file, init_value=None) for name, file in config.track_files.items()},
        empty_services=config.empty_services,
        extended_services=config.extended_services,
        unmatched_blocks=config.unmatched_blocks,
        files=config.files,
    )
    kept = map_checks(kept, sent_directly)
    return kept if os.geteuid() == 0 else run_by_caller(kept)


def without_clients(vs: VirtualServer) -> VirtualServer:
    """Leave out what needs the virtual address or its traffic."""
    return replace_fields(
        vs,
        ha_suspend=False,
        vip_device=None,
        observe_clients=False,
        redispatch=False,
        check_via_service=False,
    )


def sent_directly(check: CheckConfig) -> CheckConfig:
    """Let a check connect to its real server directly, and not through the virtual service."""
    return replace_fields(check, service_path=None) if hasattr(check, "service_path") else check


def run_by_caller(config: Config) -> Config:
    """Replace the accounts of scripts and functions, because only root can change the user."""
    settings = replace(config.global_defs, set_supplementary_groups=False, script_group=str(os.getegid()))
    try:
        settings = replace(settings, script_user=pwd.getpwuid(os.geteuid()).pw_name)
    except KeyError:  # as in a container with an arbitrary uid; the default is then the daemon's account
        settings = replace(settings, script_user=None, enable_script_security=False)
    return replace(map_checks(config, without_account), global_defs=settings)


def without_account(check: CheckConfig) -> CheckConfig:
    if script := getattr(check, "script", None):
        return replace_fields(check, script=replace(script, user=None, group=None))
    return replace_fields(check, user=None) if hasattr(check, "user") else check
