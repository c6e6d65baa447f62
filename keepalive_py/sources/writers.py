"""Find out whether any process has a file open for writing.

The test is to take a read lease and release it at once. The kernel refuses such a lease while the file is
open for writing (fcntl(2)).
"""

from __future__ import annotations

import fcntl
import os
import signal
import stat
from pathlib import Path
from typing import Final

__all__ = ["has_writer"]

# These file systems also refuse a lease that their server has not granted, so a refusal proves no writer.
REMOTE: Final = ("nfs", "cifs", "smb")


def has_writer(path: str) -> bool | None:
    """Return whether the file is open for writing, or None if that cannot be found out.

    A lease on another user's file needs CAP_LEASE, and a refusal on a network file system is ambiguous.
    """
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return False
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return False  # the caller will get and report this error when it reads the file
    try:
        # If a writer opens the file during the lease, the kernel signals this process. The default signal,
        # SIGIO, would end it, whereas SIGURG is ignored.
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
    """Return whether the device number belongs to a mount of a REMOTE file system."""
    try:
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    number = f"{os.major(device)}:{os.minor(device)}"
    return any(line.split()[2] == number and line.partition(" - ")[2].startswith(REMOTE) for line in mounts)
