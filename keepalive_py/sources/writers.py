"""Whether a process has a file open for writing: the kernel then grants no read lease (fcntl(2))."""

from __future__ import annotations

import fcntl
import os
import signal
import stat
from pathlib import Path
from typing import Final

__all__ = ["has_writer"]

REMOTE: Final = ("nfs", "cifs", "smb")  # these also refuse a lease that their server has not granted


def has_writer(path: str) -> bool | None:
    """Return None if the kernel does not tell: for the files of other users it needs CAP_LEASE."""
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return False
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return False  # the reader reports it
    try:
        # A writer that comes during the lease causes a signal. The default, SIGIO, would end this process.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except BlockingIOError:
        return None if _is_remote(status.st_dev) else True
    except OSError:
        return None
    finally:
        os.close(descriptor)
    return False


def _is_remote(device: int) -> bool:
    try:
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    number = f"{os.major(device)}:{os.minor(device)}"
    return any(line.split()[2] == number and line.partition(" - ")[2].startswith(REMOTE) for line in mounts)
