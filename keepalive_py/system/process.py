"""Settings of the daemon's own process: background, umask, priority, limits, name.

A setting that the kernel refuses is only a warning: a load balancer with normal priority is better than none.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import resource
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from keepalive_py.system import identity
from keepalive_py.system.atomic_write import open_null, write_setting
from keepalive_py.system.options import Options

if TYPE_CHECKING:
    from keepalive_py.config.model import GlobalDefs

DEFAULT_UMASK = 0o177
LOCK_CURRENT_AND_FUTURE = 1 | 2  # MCL_CURRENT | MCL_FUTURE
COMM_LENGTH = 15
NAME_FILE = "/proc/self/comm"

DESCRIPTOR_TABLE_SIZE = 1024

Warn = Callable[[str], None]


def fill_standard_descriptors() -> None:
    """Open /dev/null for standard descriptors that are closed. Otherwise the next file would become the
    standard error of scripts and log lines."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            open_null()  # gets the lowest free descriptor


def set_umask(options: Options, settings: GlobalDefs) -> None:
    """Set the umask of the command line, else of the configuration, else the default."""
    umask = options.umask if options.umask is not None else settings.umask
    os.umask(DEFAULT_UMASK if umask is None else umask)


def allow_core_files(options: Options, warn: Warn) -> None:
    if options.core_dump or options.core_pattern:
        with warn_on_error(warn, "allow core files"):
            resource.setrlimit(resource.RLIMIT_CORE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    if options.core_pattern:
        with warn_on_error(warn, f"set kernel.core_pattern to {options.core_pattern}"):
            write_setting("/proc/sys/kernel/core_pattern", options.core_pattern)


def raise_descriptor_limit(warn: Warn) -> None:
    """Use the hard limit: every running probe needs a descriptor."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with warn_on_error(warn, "raise the limit of open files"):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    # Grow the table of descriptors now. With threads, each doubling stops the process for up to 35 ms
    # (synchronize_rcu in expand_fdtable, fs/file.c).
    with contextlib.suppress(OSError):
        os.close(fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, min(hard, DESCRIPTOR_TABLE_SIZE) - 1))


def apply_scheduling(settings: GlobalDefs, warn: Warn) -> None:
    """Apply checker_priority, checker_rt_priority, checker_cpu_affinity and checker_no_swap.

    checker_rlimit_rttime is not applied: the kernel would kill a busy load balancer. Its realtime throttling
    already protects the host.
    """
    if settings.checker_priority is not None:
        with warn_on_error(warn, f"set the process priority to {settings.checker_priority}"):
            os.setpriority(os.PRIO_PROCESS, 0, settings.checker_priority)
    if settings.checker_rt_priority is not None:
        with warn_on_error(warn, f"set the realtime priority to {settings.checker_rt_priority}"):
            go_realtime(settings.checker_rt_priority)
    if settings.checker_cpu_affinity:
        with warn_on_error(warn, "set the CPU affinity"):
            os.sched_setaffinity(0, settings.checker_cpu_affinity)
    if settings.checker_no_swap:
        with warn_on_error(warn, "lock the memory"):
            lock_memory()


def go_realtime(priority: int) -> None:
    """Use SCHED_RR for this process, but not for the scripts that it starts."""
    os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(priority))


def lock_memory() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mlockall(LOCK_CURRENT_AND_FUTURE) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def set_name(settings: GlobalDefs, warn: Warn) -> None:
    """Set the name that ps(1) and pgrep(1) show. After an upgrade in place it would be the interpreter's."""
    name = settings.checker_process_name or settings.process_name
    if name is None:
        name = "keepalived_lvs" if settings.process_names else "keepalive-py"
    words = identity.command_line()
    if words:  # this process is the parent for those who search
        name = settings.process_name or identity.KEEPALIVED
    with warn_on_error(warn, f"set the process name to {name}"):
        if words:
            identity.set_command_line(words)
        write_setting(NAME_FILE, name[:COMM_LENGTH])


@contextlib.contextmanager
def warn_on_error(warn: Warn, what: str) -> Iterator[None]:
    """Log an error of the body as a warning that says what was not possible."""
    try:
        yield
    except (OSError, ValueError) as error:
        warn(f"Unable to {what}: {error}")
