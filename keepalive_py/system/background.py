"""Go into the background in two steps, so that the daemon can have children before it knows whether it runs.

The process that was started waits. It exits with 0 when the daemon calls `detach`, and with the daemon's
status if that ends before. On a terminal it also waits for `finish`, and prints why the start has failed.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys

from keepalive_py.system.atomic_write import open_null

__all__ = ["Starter", "leave_starter"]

DETACHED, RESULT_FOLLOWS = b"\0", b"\1"
RESULT_TIMEOUT = 10.0  # seconds; a start may wait for DPVS without a limit


class Starter:
    """The process that waits, as the daemon sees it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.awaits_result = False

    def detach(self, *, awaits_result: bool = False) -> None:
        """Give up directory and terminal, and let it exit. Raises BrokenPipeError if it was interrupted."""
        os.chdir("/")
        null = open_null()
        for descriptor in (0, 1, 2):
            os.dup2(null, descriptor)
        if null > 2:
            os.close(null)
        self.awaits_result = awaits_result
        try:
            os.write(self._descriptor, RESULT_FOLLOWS if awaits_result else DETACHED)
        finally:
            if not awaits_result:
                os.close(self._descriptor)

    def finish(self, status: int = 0, message: str = "") -> None:
        """Let a starter that awaits the result print `message`, and exit with `status`."""
        if self.awaits_result:
            self.awaits_result = False
            with contextlib.suppress(BrokenPipeError):
                os.write(self._descriptor, bytes([status]) + os.fsencode(message))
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
    reply = os.read(reading, 1)
    if reply == RESULT_FOLLOWS:
        is_ready = select.select([reading], [], [], RESULT_TIMEOUT)[0]
        reply = os.read(reading, select.PIPE_BUF) if is_ready else DETACHED
    if message := reply[1:]:
        print(os.fsdecode(message), file=sys.stderr, flush=True)
    status = reply[0] if reply else os.waitstatus_to_exitcode(os.waitpid(daemon, 0)[1])
    os._exit(status if status >= 0 else 128 - status)
