"""A descriptor that becomes readable when a child process ends.

The child stays a zombie and keeps its pid until the caller reaps it. The descriptor is the pidfd of the
child. Before Linux 5.3 it is a pipe, and a thread for each child closes the other end.
"""

from __future__ import annotations

import contextlib
import errno
import os
from functools import cache

from keepalive_py.system.syscalls import syscall
from keepalive_py.system.threads import start_thread

__all__ = ["has_pidfd", "open_end"]


def open_end(pid: int) -> int:
    """Return the descriptor for a child that has not been reaped. Raises OSError."""
    return syscall("pidfd_open", pid, 0) if has_pidfd() else _open_pipe(pid)


@cache
def has_pidfd() -> bool:
    """Return whether pidfd_open(2) works. Older container runtimes refuse it with EPERM. Raises OSError."""
    try:
        os.close(syscall("pidfd_open", os.getpid(), 0))
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EPERM, errno.ENOTSUP):
            raise
        return False
    return True


def _open_pipe(pid: int) -> int:
    reader, writer = os.pipe()
    try:
        start_thread(lambda: _close_at_end(pid, writer), f"end of {pid}")
    except OSError:
        os.close(reader)
        os.close(writer)
        raise
    return reader


def _close_at_end(pid: int, writer: int) -> None:
    """Wait for the end of the child without reaping it, and close the pipe."""
    with contextlib.suppress(ChildProcessError):  # it was reaped elsewhere
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    os.close(writer)
