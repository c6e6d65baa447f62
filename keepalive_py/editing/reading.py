"""Load a configuration for a command, not for the daemon: from a checkout, and with its tokens file.

A checkout is a directory that stands for /etc/keepalived, such as a working copy of its repository. Includes
from /etc/keepalived are then read from that directory.
"""

from __future__ import annotations

import os
import stat
from dataclasses import replace

from keepalive_py.config.language.diagnostics import Severity
from keepalive_py.daemon.options import DEFAULT_CONFIG, Options
from keepalive_py.daemon.reload.loading import LoadedConfig, load, main_directory, read
from keepalive_py.sources.checkout import CONFIG_DIRECTORY, CheckoutFiles, is_installed
from keepalive_py.sources.files import FileSystem

__all__ = ["load_with_tokens", "with_checkout", "with_tokens"]


def with_checkout(options: Options) -> Options:
    """Return the options with `checkout` set to the main file's directory.

    The installed includes are kept in these cases:
    - The directory is /etc/keepalived itself, or does not exist. `checkout` stays as it is.
    - The directory is shared, the file is a pipe, or it is a single new file, as deployment tools test one.
      `checkout` becomes /etc/keepalived.
    """
    directory = main_directory(options)
    if is_installed(directory) or not os.path.isdir(directory):
        return options
    # The sticky bit marks a directory such as /tmp, where other users could supply includes and scripts.
    is_shared = os.stat(directory).st_mode & stat.S_ISVTX
    if is_shared or options.config_file in FileSystem.piped or is_single_file(options, directory):
        directory = CONFIG_DIRECTORY
    return replace(options, checkout=directory)


def is_single_file(options: Options, directory: str) -> bool:
    """Tell whether a file is tested alone: it is not named keepalived.conf, and its includes exist in
    /etc/keepalived but not beside it.
    """
    if os.path.basename(options.template or options.config_file) == os.path.basename(DEFAULT_CONFIG):
        return False
    checkout = CheckoutFiles(directory)
    patterns = [pattern for pattern in read(options).watched if is_installed(pattern)]
    return any(map(FileSystem().glob, patterns)) and not any(map(checkout.glob, patterns))


def load_with_tokens(options: Options, *, only_warns: bool = False) -> LoadedConfig:
    """Load a configuration, and add the mistakes in its tokens file."""
    return with_tokens(load(options), only_warns=only_warns)


def with_tokens(ready: LoadedConfig, *, only_warns: bool = False) -> LoadedConfig:
    """Add the mistakes in the API's tokens file to the diagnostics; with `only_warns`, as warnings."""
    if ready.config is None or "control" not in ready.config.extensions:
        return ready
    from keepalive_py.control.http.tokens import examine_tokens  # imports hashlib

    errors = list(examine_tokens(ready.config))
    if only_warns:
        errors = [replace(error, severity=Severity.WARNING, exit_class=None) for error in errors]
    return replace(ready, diagnostics=(*ready.diagnostics, *errors))
