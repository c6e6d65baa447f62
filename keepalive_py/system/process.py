"""Settings of the daemon's own process: background, umask, priority, limits, name.

A setting that the kernel refuses is only a warning: a load balancer with normal priority is better than none.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import resource
import threading
from collections.abc import Callable, Collection, Iterator
from typing import TYPE_CHECKING

from keepalive_py.problem import Problem
from keepalive_py.system import identity
from keepalive_py.system.atomic_write import open_null, write_setting
from keepalive_py.system.conditions import Condition
from keepalive_py.system.options import Options

if TYPE_CHECKING:
    from keepalive_py.config.model import GlobalDefs

DEFAULT_UMASK = 0o177
LOCK_CURRENT_AND_FUTURE = 1 | 2  # MCL_CURRENT | MCL_FUTURE
COMM_LENGTH = 15
NAME_FILE = "/proc/self/comm"

DESCRIPTOR_TABLE_SIZE = 1024
# Enough for the most probes at a time. Scripts inherit the limit, and some programs close every descriptor
# below it, or size a table by it. The hard limit of a container can be a billion.
DAEMON_DESCRIPTORS = 65536

Warn = Callable[[str], None]
SchedParam = ctypes.c_int * 16  # struct sched_param: the priority, and in musl reserved fields


def fill_standard_descriptors() -> None:
    """Open /dev/null for standard descriptors that are closed. Otherwise the next file would become the
    standard error of scripts and log lines."""
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            open_null()  # gets the lowest free descriptor


def allow_core_files(options: Options, warn: Warn) -> None:
    if options.core_dump or options.core_pattern:
        with warn_on_error(warn, "allow core files"):
            resource.setrlimit(resource.RLIMIT_CORE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    if options.core_pattern:
        with warn_on_error(warn, f"set kernel.core_pattern to {options.core_pattern}"):
            write_setting("/proc/sys/kernel/core_pattern", options.core_pattern)


def raise_descriptor_limit(warn: Warn, wanted: int | None = None) -> None:
    """Raise the limit to `wanted`, or to the hard limit: every running probe needs a descriptor."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = hard if wanted is None else min(wanted, hard)
    if soft < limit:
        with warn_on_error(warn, "raise the limit of open files"):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    # Grow the table of descriptors now. With threads, each doubling stops the process for up to 35 ms
    # (synchronize_rcu in expand_fdtable, fs/file.c).
    with contextlib.suppress(OSError):
        os.close(fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, min(hard, DESCRIPTOR_TABLE_SIZE) - 1))


def umask_of(options: Options, settings: GlobalDefs) -> int:
    return next(umask for umask in (options.umask, settings.umask, DEFAULT_UMASK) if umask is not None)


class OwnProcess:
    """Applies the settings of `global_defs` to this process, at the start and at each reload.

    A setting that the configuration does not have returns to the value that the process has inherited.

    `checker_rlimit_rttime` is not applied, because the kernel would then kill a busy load balancer. The
    kernel's real-time throttling already protects the host.
    """

    def __init__(self, options: Options, warn: Warn) -> None:
        self.umask = DEFAULT_UMASK
        self.inherited_cpus = tuple(sorted(os.sched_getaffinity(0)))
        self._inherited_nice = os.getpriority(os.PRIO_PROCESS, 0)
        self._inherited_policy = scheduler()
        self._options = options
        self._warn = warn
        self._applied: dict[str, object] = {}
        self._condition = Condition()

    def apply(self, settings: GlobalDefs) -> None:
        """Change what differs from the last call."""
        self.umask = umask_of(self._options, settings)
        os.umask(self.umask)
        set_name(settings, self._warn)
        nice = settings.checker_priority
        realtime = settings.checker_rt_priority
        if self._is_new("nice", nice):
            with self._setting("checker_priority", f"set the process priority to {nice}"):
                set_nice(self._inherited_nice if nice is None else nice)
        if self._is_new("realtime", realtime):
            with self._setting("checker_rt_priority", f"set the realtime priority to {realtime}"):
                if realtime is None:
                    set_scheduler(*self._inherited_policy)
                else:
                    go_realtime(realtime)
        # `or None`: an unset value must equal the None of "never applied", so that a start changes nothing.
        if self._is_new("cpus", settings.checker_cpu_affinity or None):
            with self._setting("checker_cpu_affinity", "set the CPU affinity"):
                set_affinity(settings.checker_cpu_affinity or self.inherited_cpus)
        if self._is_new("locked", settings.checker_no_swap or None):
            with self._setting("checker_no_swap", "lock the memory"):
                lock_memory(settings.checker_no_swap)

    def _is_new(self, name: str, value: object) -> bool:
        """Record a setting, and return whether it differs from the one that was applied last."""
        before = self._applied.get(name)
        self._applied[name] = value
        return value != before

    @contextlib.contextmanager
    def _setting(self, keyword: str, action: str) -> Iterator[None]:
        """Report a refusal. It is not retried, because the privileges of a process stay as they are."""
        try:
            yield
        except (OSError, ValueError) as error:
            self._condition.report(refused_setting(keyword, error), f"Unable to {action}: {error}")
        else:
            self._condition.clear(keyword)


def refused_setting(keyword: str, error: Exception) -> Problem:
    remedy = "correct or remove the line, or restart the daemon with the capability for it"
    return Problem("process_setting_refused", "the kernel refuses it", keyword, str(error), remedy)


def threads() -> list[int]:
    """Return the ids of all threads, since Linux keeps the priority and the CPU affinity for each thread.

    The calling thread is given as 0, which system calls accept for it. After a fork, Python still has the
    parent's id for that thread.
    """
    others = (thread for thread in threading.enumerate() if thread is not threading.current_thread())
    return [0, *(thread.native_id for thread in others if thread.native_id is not None)]


def set_nice(value: int) -> None:
    for thread in threads():
        with contextlib.suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, thread, value)


def set_affinity(cpus: Collection[int]) -> None:
    for thread in threads():
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(thread, cpus)


def go_realtime(priority: int) -> None:
    """Use SCHED_RR for this process, but not for the scripts that it starts."""
    set_scheduler(os.SCHED_RR | os.SCHED_RESET_ON_FORK, priority)


def scheduler() -> tuple[int, int]:
    """Return the policy and the real-time priority of this thread."""
    policy = ctypes.c_int()
    parameters = SchedParam()
    ctypes.CDLL(None).pthread_getschedparam(_this_thread(), ctypes.byref(policy), parameters)
    return policy.value, parameters[0]


def set_scheduler(policy: int, priority: int) -> None:
    """Set the policy and the real-time priority of this thread. Raises OSError.

    This uses the pthread function, because with musl `os.sched_setscheduler` always fails with ENOSYS.
    """
    number = ctypes.CDLL(None).pthread_setschedparam(_this_thread(), policy, SchedParam(priority))
    if number:
        raise OSError(number, os.strerror(number))


def _this_thread() -> ctypes.c_ulong:
    return ctypes.c_ulong(threading.get_ident())


def lock_memory(is_locked: bool) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    result = libc.mlockall(LOCK_CURRENT_AND_FUTURE) if is_locked else libc.munlockall()
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def set_name(settings: GlobalDefs, warn: Warn) -> None:
    """Set the name that ps(1) and pgrep(1) show. After an upgrade in place it would be the interpreter's."""
    name = settings.checker_process_name or settings.process_name
    if name is None:
        name = "keepalived_lvs" if settings.process_names else "keepalive-py"
    words = identity.command_line()
    if words:  # started as keepalived: tools look for the name of keepalived's main process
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
