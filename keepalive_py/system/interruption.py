"""Ends the long readings of threads when the process stops. A thread cannot be cancelled, and the process
waits for it."""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Iterator

from keepalive_py.errors import KernelError

__all__ = ["PROCESS_END", "Interruption"]


class Interruption:
    """A reading calls `check` now and then. It fails then, so that nobody takes a part for the whole."""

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
        """Raises KernelError."""
        if self._is_active.is_set():
            raise KernelError("reading the connections", errno.ECANCELED)


PROCESS_END = Interruption()  # active when all tasks have ended, and only their threads are left
