"""Go into the background in two steps, so that the daemon can have children before it knows whether it runs.

The process that was started waits. It exits with 0 when the daemon calls `detach`, and with the daemon's
status if that ends before.
"""

from __future__ import annotations

import os
import signal
import sys

from keepalive_py.system.atomic_write import open_null

__all__ = ["Starter", "leave_starter"]


class Starter:
    """The process that waits, as the daemon sees it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def detach(self) -> None:
        """Give up directory and terminal, and let it exit. Raises BrokenPipeError if it was interrupted."""
        os.chdir("/")
        null = open_null()
        for descriptor in (0, 1, 2):
            os.dup2(null, descriptor)
        if null > 2:
            os.close(null)
        try:
            os.write(self._descriptor, b"\0")
        finally:
            os.close(self._descriptor)


def leave_starter() -> Starter:
    """Return only in the daemon, which has a session of its own. Raises OSError."""
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            stream.flush()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the status is lost
    reading, writing = os.pipe()
    daemon = os.fork()
    if daemon == 0:
        os.close(reading)
        os.setsid()
        return Starter(writing)
    os.close(writing)
    status = 0 if os.read(reading, 1) else os.waitstatus_to_exitcode(os.waitpid(daemon, 0)[1])
    os._exit(status if status >= 0 else 128 - status)
