"""Start threads only while they have the memory to begin.

`Thread.start` waits until the new thread runs. If that thread ends at once for lack of memory, as under
RLIMIT_DATA or strict overcommit, Python 3.11 waits for ever.
"""

from __future__ import annotations

import errno
import mmap
import os
import threading
from collections.abc import Callable
from typing import Final

__all__ = ["require_memory", "start_thread"]

RESERVE: Final = 2 << 20  # bytes; a new thread takes 16 kB, and at worst an arena of Python's allocator


def require_memory() -> None:
    """Raise MemoryError if a new thread might find none. No page is touched, so this takes microseconds."""
    try:
        mmap.mmap(-1, RESERVE, mmap.MAP_PRIVATE).close()
    except OSError:
        raise MemoryError from None


def start_thread(target: Callable[[], None], name: str) -> None:
    """Start a thread that does not keep the process from ending. Raises OSError."""
    try:
        require_memory()
        threading.Thread(target=target, name=name, daemon=True).start()
    except (RuntimeError, MemoryError):  # the first says that no more threads are possible
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None
