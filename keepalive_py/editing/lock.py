"""The lock by which edits of one configuration wait for each other.

It is an flock(2) on the directory of the main file, because the files themselves are replaced. The kernel
releases it when its process ends.
"""

from __future__ import annotations

import fcntl
import os
from typing import Final

from keepalive_py.daemon.options import Options
from keepalive_py.editing.errors import EditError
from keepalive_py.editing.storage import real_path
from keepalive_py.system import waits

__all__ = ["EditLock"]

TIMEOUT: Final = 60.0  # s
POLL_INTERVAL: Final = 0.02  # s; flock(2) has no time limit of its own


class EditLock:
    """A context manager that its holder may enter again. Raises EditError after TIMEOUT."""

    def __init__(self, options: Options) -> None:
        self._main = options.template or options.config_file
        self._descriptor: int | None = None
        self._depth = 0

    def __enter__(self) -> None:
        if not self._depth:
            self._descriptor = _acquire(os.path.dirname(real_path(self._main)))
        self._depth += 1

    def __exit__(self, *exception: object) -> None:
        self._depth -= 1
        if not self._depth and self._descriptor is not None:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)  # a forked child may have the descriptor too
            os.close(self._descriptor)


def _acquire(directory: str) -> int | None:
    """Return the locked descriptor, or None if the directory cannot be locked.

    An edit without the lock still refuses to overwrite a file that has changed since it was read.
    """
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:  # reading the main file reports that in better words
        return None
    try:
        _wait_for(descriptor, directory)
    except OSError:  # some network file systems have no locks
        os.close(descriptor)
        return None
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _wait_for(descriptor: int, directory: str) -> None:
    deadline = waits.monotonic() + TIMEOUT
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if waits.monotonic() >= deadline:
                raise EditError(
                    f"other edits have locked {directory} for {TIMEOUT:g} s, so no file has changed: "
                    "try again when they have ended; `lslocks` shows the process"
                ) from None
            waits.sleep(POLL_INTERVAL)
        else:
            return
