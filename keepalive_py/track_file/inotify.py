"""inotify(7) through ctypes, since the standard library does not have it.

The library `watchdog` is not used: it would cost threads and memory, and reports a renamed file late
(bench/watchers.py). `inotify_simple` and `asyncinotify` run ldconfig(8), or else a compiler, to find libc.
"""

from __future__ import annotations

import ctypes
import os
import struct
from typing import Final, NamedTuple

__all__ = ["CHANGES", "GONE", "IGNORED", "OVERFLOW", "InotifyEvent", "Inotify", "parse"]

# linux/inotify.h
CLOSE_WRITE: Final = 0x00000008
MOVED_FROM: Final = 0x00000040
MOVED_TO: Final = 0x00000080
CREATE: Final = 0x00000100
DELETE: Final = 0x00000200
DELETE_SELF: Final = 0x00000400
MOVE_SELF: Final = 0x00000800
OVERFLOW: Final = 0x00004000
IGNORED: Final = 0x00008000

CHANGES: Final = CLOSE_WRITE | MOVED_FROM | MOVED_TO | CREATE | DELETE | DELETE_SELF | MOVE_SELF
GONE: Final = DELETE_SELF | MOVE_SELF | IGNORED
HEADER: Final = struct.Struct("=iIII")  # watch, mask, cookie, length of the name
READ_SIZE: Final = 65536  # bytes

_libc: Final = ctypes.CDLL(None, use_errno=True)


class InotifyEvent(NamedTuple):
    """An event. `name` is an entry of the watched directory, or empty for the directory itself."""

    watch: int
    mask: int
    name: str


class Inotify:
    """A non-blocking inotify descriptor. Failures raise OSError, except in `remove`."""

    def __init__(self) -> None:
        self._fd = _checked(_libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))

    def fileno(self) -> int:
        return self._fd

    def add(self, directory: str) -> int:
        """Watch a directory or a file, and return the number of the watch.

        Paths that lead to the same inode get the same number.
        """
        return _checked(_libc.inotify_add_watch(self._fd, os.fsencode(directory), CHANGES))

    def remove(self, watch: int) -> None:
        """Remove a watch, if it still exists."""
        _libc.inotify_rm_watch(self._fd, watch)

    def read(self) -> list[InotifyEvent]:
        """Return the pending events."""
        try:
            return parse(os.read(self._fd, READ_SIZE))
        except BlockingIOError:
            return []

    def close(self) -> None:
        os.close(self._fd)


def parse(events: bytes) -> list[InotifyEvent]:
    parsed = []
    offset = 0
    while offset < len(events):
        watch, mask, _cookie, length = HEADER.unpack_from(events, offset)
        offset += HEADER.size
        name = events[offset : offset + length].rstrip(b"\0")
        offset += length
        parsed.append(InotifyEvent(watch, mask, os.fsdecode(name)))
    return parsed


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
