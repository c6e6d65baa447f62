"""Go into the background in two steps, so that the command's exit status tells whether the start worked.

`leave_starter` forks early, so that the daemon can have children of its own. The original process, the
*starter*, waits on a pipe. It exits with 0 when the daemon calls `detach`, and with the daemon's status if
the daemon ends before that. On a terminal it also waits for `finish`, and prints why the start has failed.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys

from keepalive_py.system.atomic_write import open_null

__all__ = ["Starter", "leave_starter"]

# The first byte on the pipe. After RESULT_FOLLOWS come the exit status as one byte, and a message.
DETACHED = b"\0"
RESULT_FOLLOWS = b"\1"
RESULT_TIMEOUT = 10.0  # s; then the starter exits with 0, since the daemon may wait for DPVS without a limit


class Starter:
    """The process that waits, as the daemon sees it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.awaits_result = False

    def detach(self, *, awaits_result: bool = False) -> None:
        """Give up the working directory and the terminal, and let the starter exit.

        With `awaits_result` the starter goes on waiting until `finish`.

        Raises BrokenPipeError if the starter was interrupted.
        """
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
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # with SIGCHLD ignored, waitpid gets no exit status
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
    # In each case `reply` is now the exit status as one byte (DETACHED is 0) and a message, or empty.
    if message := reply[1:]:
        print(os.fsdecode(message), file=sys.stderr, flush=True)
    if reply:
        status = reply[0]
    else:  # the daemon has ended without a reply
        _, wait_status = os.waitpid(daemon, 0)
        status = os.waitstatus_to_exitcode(wait_status)
    os._exit(status if status >= 0 else 128 - status)  # as a shell reports a signal
