"""`keepalive-py --checks-only`: try a file's health checks in the foreground, also beside a daemon.

This mode runs the normal `DaemonRuntime`, but with a dataplane in memory and a control socket of its own. So
it needs no root, and does not disturb the real daemon on the same host.
"""

from __future__ import annotations

import os
import shlex
import sys
from dataclasses import replace

from keepalive_py.cli import start
from keepalive_py.cli.options import UsageError
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.client.api import checks_only_socket
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import GlobalDefs
from keepalive_py.daemon.checks_only_host import ChecksOnlyHost
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import NO_CONTROL, paths
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.daemon.reload.reload_checks import start_blocker
from keepalive_py.daemon.runtime import DaemonRuntime
from keepalive_py.editing.reading import with_checkout
from keepalive_py.net import MEMORY
from keepalive_py.system import disk, late_imports, log, log_setup, process
from keepalive_py.system.listeners import find_listener
from keepalive_py.system.subprocesses import reset_signals
from keepalive_py.system.systemd import ServiceNotifier

__all__ = ["run_checks_only"]


def run_checks_only(given: Options) -> int:
    """Run the health checks until the process is stopped, and return the exit status.

    `given` are the options as the user has typed them. Raises UsageError.
    """
    late_imports.guard()  # after a package upgrade, refuse to import modules of the other version
    process.fill_standard_descriptors()
    options = confined(given)
    loaded = load(options, known=KnownBlocks())  # fills the cache by which reloads skip unchanged blocks
    print_diagnostics(loaded.diagnostics, sys.stderr)
    if start_blocker(options, loaded):
        return loaded.exit_status_at_start
    if not start.open_logs(options, GlobalDefs()):  # the file's namespace and instance do not name the log
        return start.EXIT_FATAL
    try:
        log.info(f"Running only the health checks of {options.template or options.config_file}; Ctrl-C stops")
        if options.control != NO_CONTROL:
            # The hint repeats --control only if the user has given it; --checks-only finds the default.
            option = f"--control {shlex.quote(given.control)}" if given.control else "--checks-only"
            log.info(f"See them with `keepalive-ctl {option} status` or `keepalive-ctl {option} dashboard`")
        for remark in loaded.remarks:
            log.event(remark)
        reset_signals()
        process.raise_descriptor_limit(log.event, process.DAEMON_DESCRIPTORS)
        return start.run_event_loop(run_until_stopped(options, loaded))
    finally:
        disk.flush()
        log_setup.OUTPUTS.close()


def confined(options: Options) -> Options:
    """Return options that share no socket, dump or syslog with another daemon. Raises UsageError."""
    try:
        own_socket = checks_only_socket()
    except OSError as error:
        raise UsageError(f"{error.filename}: {error.strerror}; set TMPDIR to another directory") from None
    control = options.control or own_socket
    if control != NO_CONTROL and find_listener(control) is not None:
        raise UsageError(f"Another daemon has {control}: stop it, or name another socket with --control")
    options = replace(
        options,
        dataplane=MEMORY,
        foreground=True,
        watch=True,  # reload at each edit
        log_console=True,
        log_syslog=False,
        snmp=False,
        control=control,
        dump_dir=options.dump_dir or os.path.dirname(own_socket),
    )
    # `checkout` is the directory that stands in for /etc/keepalived in includes. Unless --installed-includes
    # has set it, it is normally the file's own directory.
    return options if options.checkout else with_checkout(options)


async def run_until_stopped(options: Options, loaded: LoadedConfig) -> int:
    # An empty path means no pid file for VRRP. The empty environment means no notifications to systemd.
    files = replace(paths(options, loaded.settings), vrrp_pid="")
    return await DaemonRuntime(options, loaded, files, ServiceNotifier({}), ChecksOnlyHost()).run()
