"""Start the daemon: logs, configuration, network namespace, pid files, event loop.

Each step calls the next, and returns its exit status:

    start -> read_and_run -> enter_namespace -> lock_and_run -> run_daemon -> run_until_stopped

The starter is the original process of a daemon that goes into the background. It waits to report the result
of the start to the shell (see `system.background`). It is None in the foreground.
"""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import os
import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from keepalive_py.cli.output import print_diagnostics
from keepalive_py.cli.version import running_on, title
from keepalive_py.config.model import GlobalDefs
from keepalive_py.daemon.default_state import load_with_default_state
from keepalive_py.daemon.needs import is_vrrp_only
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import Paths, paths
from keepalive_py.daemon.process_settings import ProcessSettings, has_checkers
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.reload_checks import start_blocker
from keepalive_py.errors import ConflictError
from keepalive_py.kernel import namespaces
from keepalive_py.net import AUTO, IPVS, NFTABLES
from keepalive_py.sources.paths import absolute_path
from keepalive_py.system import disk, forked, identity, late_imports, log, log_setup, process, upgrade
from keepalive_py.system.atomic_write import ForeignFile
from keepalive_py.system.background import Starter, leave_starter
from keepalive_py.system.conditions import Condition, unwritten
from keepalive_py.system.gc_control import enable_collector, gc_frozen_after, map_large_blocks
from keepalive_py.system.listeners import find_listener
from keepalive_py.system.pidfile import AlreadyRunning, PidFile
from keepalive_py.system.spawner import restore_locale_variable
from keepalive_py.system.subprocesses import reset_signals
from keepalive_py.system.systemd import ServiceNotifier
from keepalive_py.system.tasks import LookupLoop

if TYPE_CHECKING:
    from keepalive_py.dataplane.table_managers import Manager

__all__ = ["start"]

EXIT_OK = 0
EXIT_FATAL = 1
EXIT_PERMISSION = 4
EXIT_TABLE_MANAGED = 69
EXIT_SOFTWARE = 70


def start(options: Options, words: Sequence[str], starter: Starter | None = None) -> int:
    """Read the configuration and run the daemon. `words` are the command's arguments, for the log."""
    process.fill_standard_descriptors()
    restore_locale_variable()
    # Log with default settings for now. `read_and_run` opens the logs again with the configured ones.
    if not open_logs(options, GlobalDefs()):
        return EXIT_FATAL
    try:
        return read_and_run(options, words, starter)
    finally:
        forked.dismiss()  # the process that was forked in advance for VRRP, if it was never used
        disk.flush()
        log_setup.OUTPUTS.close()


def open_logs(options: Options, settings: GlobalDefs) -> bool:
    """Open the logs, and return whether the daemon can start.

    If the log file belongs to another user, log to syslog instead of failing. Otherwise that user could
    prevent every restart by creating the file.
    """
    ident = log_setup.ident(options, options.namespace or settings.net_namespace, settings.instance)
    umask = process.umask_of(options, settings)
    log_setup.OUTPUTS.apply_umask(umask)  # to a file that an earlier call has created
    try:
        log_setup.configure(options, ident)
        log_setup.OUTPUTS.apply_umask(umask)
    except ForeignFile as error:
        log_setup.configure(dataclasses.replace(options, log_file=None, log_syslog=True), ident)
        text = f"Cannot use log file {error.filename}: {error.strerror}; logging to syslog"
        report_until_restart(error.filename, error, text, is_error=True)
    except OSError as error:
        print(f"Unable to open log file {options.log_file}: {error.strerror}", file=sys.stderr)
        return False
    return True


def report_until_restart(path: str, error: Exception, text: str, *, is_error: bool = False) -> None:
    """Log `text`, and record the unwritable file as a problem that stays until the daemon is restarted."""
    problem = dataclasses.replace(unwritten(path, str(error)), remedy="fix the cause, and restart the daemon")
    Condition().report(problem, text, is_error=is_error)


class FirstConfig:
    """The configuration of the start, on its way to the daemon.

    The steps of the start return only at the daemon's end. A variable of theirs would keep this configuration
    in memory after a reload has replaced it.
    """

    def __init__(self, loaded: LoadedConfig) -> None:
        self.loaded = loaded

    def take(self) -> LoadedConfig:
        loaded = self.loaded
        del self.loaded
        return loaded


def read_and_run(options: Options, words: Sequence[str], starter: Starter | None) -> int:
    """Read the configuration, log what is wrong with it, and run the daemon if that is possible."""
    log.info(f"Starting {title()}")
    log.info(running_on())
    log.info(
        "Command line: "
        + " ".join(f"'{word}'" for word in identity.command_line() or ("keepalive-py", *words))
    )
    log.info(f"Configuration file {options.template or options.config_file}")
    options = with_absolute_paths(options)
    map_large_blocks()  # makes glibc return large freed blocks to the kernel
    # Free the garbage of the imports (`dataclass(slots=True)` builds each class twice), and exempt the
    # remaining objects from later collections.
    gc.collect()
    gc.freeze()
    with gc_frozen_after(is_start=True):
        if upgrade.IS_SUCCESSOR:
            loaded = load_at_start(options, is_upgrade=True)
        else:
            loaded = load_with_default_state(options)
    # A saved configuration runs in place of the files. `instead_of` is what was read from the files.
    if loaded.instead_of is not None:
        log.log_diagnostics(loaded.instead_of.errors)
        log.event(f"Generation {loaded.generation} runs instead of the files: {loaded.why}", is_error=True)
    log.log_diagnostics(loaded.diagnostics)
    if start_blocker(options, loaded):
        return reject(options, loaded)
    open_logs(options, loaded.settings)
    for note in loaded.remarks:
        log.event(note)
    first = FirstConfig(loaded)
    del loaded
    try:
        status = enter_namespace(options, first, starter)
    except AlreadyRunning:
        log.info("daemon is already running")
        tell_terminal(options, starter, EXIT_OK, "daemon is already running")
        return EXIT_OK
    except ConflictError as error:
        log.event(str(error), is_error=True)
        if not logs_to_stderr(options):
            print(f"keepalive-py: {error}", file=sys.stderr)
        return EXIT_TABLE_MANAGED
    if status != EXIT_OK:
        tell_terminal(options, starter, status, log_setup.OUTPUTS.last_error)
    return status


def logs_to_stderr(options: Options) -> bool:
    return options.log_console and options.foreground


def tell_terminal(options: Options, starter: Starter | None, status: int, reason: str) -> None:
    """Say why the daemon does not run, if it was started on a terminal and logs elsewhere."""
    message = f"keepalive-py: {reason}"
    if status == EXIT_PERMISSION:
        message += "\n  hint: --checks-only tries a file without root"
    if starter is not None and starter.awaits_result:
        starter.finish(status, message)
    elif os.isatty(2) and not logs_to_stderr(options):
        print(message, file=sys.stderr)


def with_absolute_paths(options: Options) -> Options:
    """Make paths absolute for a daemon in the background: it runs in `/`, and a reload must find the same
    files."""
    if options.foreground:
        return options
    absolute: dict[str, Any] = {}
    for name in ("config_file", "extra_file", "template", "values", "state_directory"):
        path = getattr(options, name)
        if path:
            absolute[name] = absolute_path(path)
    return dataclasses.replace(options, **absolute)


def reject(options: Options, loaded: LoadedConfig) -> int:
    """Report the errors, also to the terminal if the log goes elsewhere."""
    if not logs_to_stderr(options):
        print_diagnostics(loaded.diagnostics, sys.stderr)
    status = loaded.exit_status_at_start
    log.event(f"Cannot run the configuration, exit status {status}", is_error=True)
    return status


def enter_namespace(options: Options, first: FirstConfig, starter: Starter | None) -> int:
    name = options.namespace or first.loaded.settings.net_namespace
    if name:
        try:
            namespaces.enter(name)
        except OSError as error:
            log.event(f"Unable to set network namespace {name} - exiting: {error.strerror}", is_error=True)
            return EXIT_FATAL
    return lock_and_run(options, first, paths(options, first.loaded.settings), starter)


def lock_and_run(options: Options, first: FirstConfig, files: Paths, starter: Starter | None) -> int:
    """Lock the pid files, go into the background, and run the daemon. Remove the pid files at the end.

    keepalived has a pid file for its main process and one for its checkers. Here both name this process.
    """
    managers = other_managers(options, first.loaded)
    # Other programs are refused before the pid files are locked, and another keepalive-py only afterwards.
    # So a second start with the same pid file ends with AlreadyRunning, as in keepalived, not as a conflict.
    refuse_second_manager(managers, ignores_ours=True)
    pid_files: list[PidFile] = []
    try:
        pid_paths = [files.pid]
        if first.loaded.config is not None and has_checkers(first.loaded.config):
            pid_paths.append(files.checkers_pid)
        for path in dict.fromkeys(pid_paths):
            pid_files.append(PidFile(path))
        refuse_second_manager(managers)
        files = with_free_control_socket(options, files)
        if not options.foreground:
            starter = go_into_background(starter)
        write_pid(pid_files, os.getpid())
        if starter is not None:
            # On a terminal, the starter waits for `finish`, so that it can show why a start has failed. Only
            # a balancer calls `finish` after a good start, through `ProcessSettings`.
            starter.detach(awaits_result=os.isatty(2) and options.role == "balancer")
        return run_daemon(options, first, files, lambda: add_pid_file(pid_files, files.checkers_pid), starter)
    except (AlreadyRunning, ConflictError):
        raise
    except PermissionError as error:
        log.event(
            f"{error.filename}: {error.strerror}; run as root, or name other pid files with -p and -c",
            is_error=True,
        )
        return EXIT_PERMISSION
    except OSError as error:
        log.event(f"{error.filename or 'keepalive-py'}: {error.strerror}", is_error=True)
        return EXIT_FATAL
    finally:
        for pid_file in pid_files:
            pid_file.remove()


def go_into_background(starter: Starter | None) -> Starter | None:
    # After an upgrade in place, this process is the former daemon, and must not fork again.
    if upgrade.IS_SUCCESSOR:
        os.chdir("/")
        return starter
    return starter or leave_starter()


def add_pid_file(pid_files: list[PidFile], path: str) -> None:
    """Lock and write one more pid file, when a reload has added the first virtual server."""
    if all(pid_file.path != path for pid_file in pid_files):
        try:
            pid_files.append(PidFile(path))
        except (AlreadyRunning, OSError) as error:
            report_until_restart(path, error, f"Cannot write {path}: {error}; running without it")
        else:
            write_pid(pid_files[-1:], os.getpid())


def write_pid(files: Sequence[PidFile], pid: int) -> None:
    """Write the pid to the files.

    A full disk does not stop the daemon, because it is the lock on a pid file, and not its content, that
    keeps a second daemon out.
    """
    for pid_file in files:
        try:
            pid_file.write(pid)
        except OSError as error:
            report_until_restart(
                pid_file.path, error, f"Cannot write {pid_file.path}: {error.strerror}; running without it"
            )


def other_managers(options: Options, loaded: LoadedConfig) -> dict[Manager, str]:
    """Return the programs beside which this daemon must not run, each with the reason."""
    balances = (
        options.role == "balancer" and options.serve_checkers and options.dataplane in (AUTO, IPVS, NFTABLES)
    )
    if not balances or loaded.config is None or is_vrrp_only(loaded.config, options):
        return {}
    from keepalive_py.dataplane.claims import claim_of
    from keepalive_py.dataplane.table_managers import find_conflicts

    # The claim says which services this daemon manages, or that it needs the whole table.
    claim = claim_of(loaded.config, in_ipvs=options.dataplane != NFTABLES)
    return find_conflicts(claim, loaded.settings.net_namespace_ipvs)


def refuse_second_manager(managers: Mapping[Manager, str], *, ignores_ours: bool = False) -> None:
    """Raise TableManaged if another program manages the table. `ignores_ours` ignores keepalive-py itself."""
    if not managers:
        return
    from keepalive_py.dataplane.table_managers import OURS, TableManaged

    if ignores_ours:
        managers = {manager: why for manager, why in managers.items() if manager.name != OURS}
    if managers:
        raise TableManaged(dict(managers))


def with_free_control_socket(options: Options, files: Paths) -> Paths:
    """Move the control socket beside the pid file if another daemon on this host has the usual socket."""
    may_move = options.control is None and options.pid_file  # the options name a pid file, but no socket
    if may_move and files.control and find_listener(files.control) is not None:
        log.info(f"Another daemon has {files.control}: using {files.pid}.sock")
        return dataclasses.replace(files, control=absolute_path(f"{files.pid}.sock"))
    return files


def run_daemon(
    options: Options,
    first: FirstConfig,
    files: Paths,
    add_checkers_pid: Callable[[], None],
    starter: Starter | None = None,
) -> int:
    """Set up the process, and run the event loop. If the daemon ends for an upgrade, execute the new program.

    `add_checkers_pid` is a callback that creates the checkers' pid file.
    """
    # After an upgrade these signals are ignored, and must stay so until the daemon has set its handlers.
    reset_signals(keep=upgrade.IGNORED_SIGNALS)
    process.allow_core_files(options, log.event)
    process.raise_descriptor_limit(log.event, process.DAEMON_DESCRIPTORS)
    late_imports.make_cache_directories()
    this_process = process.OwnProcess(options, log.event)
    this_process.apply(first.loaded.settings)
    # `first_steps` may have forked a process for VRRP, which waits. Let it go on, or end it if unneeded.
    if first.loaded.config is not None and first.loaded.config.vrrp_instances:
        forked.confirm(options.namespace or first.loaded.settings.net_namespace or "")
    else:
        forked.dismiss()
    process_settings = ProcessSettings(
        this_process, add_checkers_pid, on_running=starter.finish if starter else lambda: None
    )
    try:
        status = run_event_loop(run_until_stopped(options, first, files, process_settings))
        if status == upgrade.EXIT_UPGRADE:
            log.info("Restarting into the new version")
            # Undo the configured process settings. The new program would take what it inherits for the
            # host's own settings, and return to those when a keyword is removed.
            this_process.apply(GlobalDefs())
            upgrade.become()  # execv(2): does not return
    except Exception as error:  # a daemon in the background has no stderr
        log.internal_error("the daemon", error)
        return EXIT_SOFTWARE
    log.info(f"Stopped {title()}")
    return status


def run_event_loop(daemon: Coroutine[Any, Any, int]) -> int:
    """Run a daemon of any role until it ends, with the garbage collector on. Return its exit status."""
    enable_collector()
    with asyncio.Runner(loop_factory=LookupLoop) as runner:
        return runner.run(daemon)


async def run_until_stopped(
    options: Options, first: FirstConfig, files: Paths, process_settings: ProcessSettings
) -> int:
    if options.role == "realserver":
        from keepalive_py.daemon.realserver import RealServer  # imports an HTTP server, which takes a while

        return await RealServer(options, first.loaded, ServiceNotifier.take_over()).run()
    with gc_frozen_after(is_start=True):
        # Imported only now, so that it runs in parallel with the imports of the VRRP process.
        from keepalive_py.daemon.runtime import DaemonRuntime

    return await DaemonRuntime(
        options, first.take(), files, ServiceNotifier.take_over(), process_settings=process_settings
    ).run()
