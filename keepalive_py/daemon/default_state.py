"""Gives the default state directory to the daemon with the default pid file, of which a host has one."""

from __future__ import annotations

import os

from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY
from keepalive_py.config.model import GlobalDefs
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.stored_data import state_owner_of
from keepalive_py.system.options import STATE_VARIABLE, state_path
from keepalive_py.system.state_directory import StateDirectory

__all__ = ["load_with_default_state"]


def load_with_default_state(options: Options) -> LoadedConfig:
    """Return the configuration to start with, and name the default directory if this daemon may have it.

    The name is in the environment, as under a unit, so that an upgrade in place keeps the choice.
    """
    needs_one = not state_path(options) and not options.checks_only
    existing = STATE_DIRECTORY if os.path.isdir(STATE_DIRECTORY) else os.path.dirname(STATE_DIRECTORY)
    if needs_one and _has_default_pid_file(options, GlobalDefs()) and os.access(existing, os.W_OK):
        os.environ[STATE_VARIABLE] = STATE_DIRECTORY
        loaded = load_at_start(options)
        files = loaded.instead_of or loaded
        # The files can choose another pid file, and a generation of other files is another daemon's.
        is_ours = _has_default_pid_file(options, files.settings) and files.capture.main == loaded.capture.main
        if is_ours and not _belongs_to_another():
            return loaded
        del os.environ[STATE_VARIABLE]
    return load_at_start(options)


def _belongs_to_another() -> bool:
    """Tell whether a daemon with another pid file has named the directory, as our unit does with any.

    That daemon need not run: at a boot, it may only start after this one.
    """
    pid_file = state_owner_of(StateDirectory(STATE_DIRECTORY, read_only=True))
    return pid_file not in (None, paths(Options(), GlobalDefs()).pid)


def _has_default_pid_file(options: Options, settings: GlobalDefs) -> bool:
    return paths(options, settings).pid == paths(Options(), GlobalDefs()).pid
