"""Abort long reads of the kernel's connections, which run in threads, when the process stops.

A thread cannot be cancelled, and the process waits for it before it exits.
"""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Iterator

from keepalive_py.errors import KernelError

__all__ = ["PROCESS_END", "Interruption"]


class Interruption:
    """A flag for cooperative cancellation. A long read calls `check` now and then.

    While the flag is `active`, `check` raises. The read fails instead of returning early, so that its caller
    cannot mistake a partial result for a complete one.
    """

    def __init__(self) -> None:
        self._is_active = threading.Event()

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        self._is_active.set()
        try:
            yield
        finally:
            self._is_active.clear()

    def check(self) -> None:
        """Raise KernelError if the read has to stop."""
        if self._is_active.is_set():
            raise KernelError("reading the connections", errno.ECANCELED)


PROCESS_END = Interruption()  # active when all tasks have ended, and only their threads are left
