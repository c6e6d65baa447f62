"""Gives the default state directory to the daemon with the default pid file, of which a host has one.

A daemon removes the services that its state directory records and its files lack. So if the last daemon was
given the directory, by `--state-directory` or by systemd, one with other files neither reads nor changes it,
as in a test while the unit is stopped. Otherwise nothing tells a test from a renamed file, and the next
daemon takes the directory with its drains.
"""

from __future__ import annotations

import os

from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY
from keepalive_py.config.model import GlobalDefs
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.generations import Generations
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.stored_data import BY_DEFAULT_VARIABLE, TAKEN_VARIABLE, StateOwner, state_owner_of
from keepalive_py.sources.rendered import name_of
from keepalive_py.system import log
from keepalive_py.system.options import STATE_VARIABLE, state_path
from keepalive_py.system.state_directory import StateDirectory

__all__ = ["load_with_default_state"]


def load_with_default_state(options: Options) -> LoadedConfig:
    """Return the configuration to start with, and name the default directory if this daemon may have it.

    The name is in the environment, as under a unit, so that an upgrade in place keeps the choice. So is the
    reason why the daemon may not have it.
    """
    needs_one = not state_path(options) and not options.checks_only
    existing = STATE_DIRECTORY if os.path.isdir(STATE_DIRECTORY) else os.path.dirname(STATE_DIRECTORY)
    if not (needs_one and _has_default_pid_file(options, GlobalDefs()) and os.access(existing, os.W_OK)):
        return load_at_start(options)
    directory = StateDirectory(STATE_DIRECTORY, read_only=True)
    owner = state_owner_of(directory)
    reason = _why_foreign(options, directory, owner)
    if not reason or owner is None or owner.is_by_default:
        os.environ[STATE_VARIABLE] = STATE_DIRECTORY
        loaded = load_at_start(options)
        # The files can choose another pid file, and a generation of other files must not run in their place.
        if _has_default_pid_file(options, (loaded.instead_of or loaded).settings) and not (
            reason and loaded.instead_of
        ):
            os.environ[BY_DEFAULT_VARIABLE] = "1"
            return loaded
        del os.environ[STATE_VARIABLE]
    loaded = load_at_start(options)
    if reason and _has_default_pid_file(options, loaded.settings):
        os.environ[TAKEN_VARIABLE] = reason
        log.event(f"The daemon runs without the state directory {STATE_DIRECTORY}, because {reason}")
    return loaded


def _why_foreign(options: Options, directory: StateDirectory, owner: StateOwner | None) -> str:
    """Return why the state in the default directory is another daemon's, or "".

    That daemon need not run: at a boot, it may only start after this one. Our unit names the directory with
    any pid file.
    """
    if owner is not None and owner.pid_file != paths(Options(), GlobalDefs()).pid:
        return f"it belongs to the daemon with the pid file {owner.pid_file}"
    generations = Generations(directory)
    newest = next(filter(None, (generations.texts(each.number) for each in generations.all())), None)
    if newest is None:
        return ""

    def resolve_saved(path: str) -> str:
        """A daemon in the foreground saves the paths as they were typed."""
        return os.path.realpath(os.path.join(owner.working_directory if owner else "", path))

    main = options.config_file if options.template is None else name_of(options.template, options.values)
    if os.path.realpath(main) != resolve_saved(newest.main):
        return f"it has the state of {resolve_saved(newest.main)}"
    inputs = map(resolve_saved, newest.inputs.texts if newest.inputs else ())
    if newest.inputs and options.values and os.path.realpath(options.values) not in inputs:
        return f"it has the state of other values than {options.values}"
    return ""


def _has_default_pid_file(options: Options, settings: GlobalDefs) -> bool:
    return paths(options, settings).pid == paths(Options(), GlobalDefs()).pid
