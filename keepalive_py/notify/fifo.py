"""Notify FIFOs: one line per change, for a reader that may come and go.

The FIFO is opened for reading and writing, so it always has a reader, and non-blocking, so a slow reader
loses lines and does not delay the daemon.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
from collections import deque

from keepalive_py.system.accounts import Account
from keepalive_py.system.atomic_write import ForeignFile, make_fifo, open_fifo
from keepalive_py.text import decode_text, encode_text

MODE = 0o644  # less the umask
MAX_UNREAD = 1 << 20  # bytes; the largest pipe that a reader without privileges can ask for
REMEMBERED_LINES = 4096  # more than a pipe of the usual size holds


class FifoError(Exception):
    """The path is not a FIFO that we may use, or it cannot be opened or written."""


class Fifo:
    """An open notify FIFO."""

    def __init__(self, path: str, owner: Account | None) -> None:
        """Create the FIFO if it is missing, and open it. Raises FifoError."""
        self.path = path
        self.created = False
        self.descriptor = -1
        self._written: deque[str] = deque(maxlen=REMEMBERED_LINES)
        self._owners = allowed_owners(owner)
        self.created = create(path)
        try:
            self.descriptor = open_existing(path, owner)
            if self.created and owner is not None:
                change_owner(self.descriptor, path, owner)
        except FifoError:
            self.close()
            raise

    def write(self, line: str) -> None:
        """Write a line with its line feed. It is shorter than PIPE_BUF, so it is written as a whole or not at
        all. Raises FifoError."""
        try:
            os.write(self.descriptor, encode_text(line))
        except BlockingIOError:
            raise FifoError(f"notify fifo {self.path} is full: lines are lost until it is read") from None
        except OSError as error:
            raise FifoError(f"notify fifo {self.path}: {error.strerror}") from None
        self._written.append(line)

    def has_unread(self) -> bool:
        """Return whether the FIFO has lines that no reader has taken yet."""
        readable = select.poll()
        readable.register(self.descriptor, select.POLLIN)
        return bool(readable.poll(0))

    def take_unread(self) -> list[str]:
        """Read the lines that no reader has taken yet. One that a reader has only begun is returned whole."""
        try:
            lines = decode_text(os.read(self.descriptor, MAX_UNREAD)).splitlines(keepends=True)
        except BlockingIOError:
            return []
        if 0 < len(lines) <= len(self._written) and self._written[-len(lines)].endswith(lines[0]):
            lines[0] = self._written[-len(lines)]
        return lines

    def has_other_reader(self) -> bool:
        """Return whether another process has the FIFO open for reading. If that is unknown, return True.

        Opening a FIFO for writing fails with ENXIO if it has no reader (fifo(7)). But our own descriptor is a
        reader too. So it is replaced by a write-only one for the test, and restored afterwards. Searching
        /proc instead would not work: a restricted daemon cannot see the descriptors of other users there.
        """
        try:
            writer = open_fifo(self.path, os.O_WRONLY, self._owners)
        except OSError:
            return True
        self._use(writer)  # one descriptor has to stay open, or the kernel would discard the unread lines
        try:
            os.close(open_fifo(self.path, os.O_WRONLY, self._owners))
        except OSError as error:
            return error.errno != errno.ENXIO
        finally:
            with contextlib.suppress(OSError):  # it was removed, and will be created again
                self._use(open_fifo(self.path, os.O_RDWR, self._owners))
        return True

    def _use(self, descriptor: int) -> None:
        """Make `self.descriptor` refer to this open file.

        Its number stays valid throughout, because the event loop may write to it while this runs in a thread.
        """
        os.dup2(descriptor, self.descriptor, inheritable=False)
        os.close(descriptor)

    def close(self) -> None:
        """Close the FIFO, and remove it if we created it."""
        # There is no descriptor if `__init__` has created the FIFO but could not open it.
        if self.created and (self.descriptor < 0 or self.is_present()):
            with contextlib.suppress(OSError):
                os.unlink(self.path)
        self.created = False
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    def is_present(self) -> bool:
        """Return whether the path still leads to this FIFO: otherwise no reader can open it."""
        try:
            return os.path.samestat(os.lstat(self.path), os.fstat(self.descriptor))
        except OSError:
            return False


def create(path: str) -> bool:
    """Create the FIFO, and return whether it was missing. Raises FifoError."""
    try:
        make_fifo(path, MODE)
    except FileExistsError:
        return False
    except OSError as error:
        raise FifoError(f"Unable to create notify fifo {path}: {error.strerror}") from None
    return True


def open_existing(path: str, owner: Account | None) -> int:
    try:
        return open_fifo(path, os.O_RDWR, allowed_owners(owner))
    except ForeignFile as error:
        raise FifoError(f"notify fifo {path} is {error.strerror}") from None
    except OSError as error:
        raise FifoError(f"Unable to open notify fifo {path} - errno {error.errno}") from None


def allowed_owners(owner: Account | None) -> set[int]:
    return {os.geteuid()} | ({owner.uid} if owner is not None else set())


def change_owner(descriptor: int, path: str, owner: Account) -> None:
    try:
        os.fchown(descriptor, owner.uid, owner.gid)
    except OSError:
        raise FifoError(f"Failed to set uid:gid for fifo {path}") from None
