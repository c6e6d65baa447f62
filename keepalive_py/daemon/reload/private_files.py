"""Files beside the control socket, by which a command and the daemon exchange a configuration.

The command creates such a file, and its request names only the file's token: the random end of its name. So a
configuration and its secrets never pass through the API, and are as safe as the files of the daemon's user.

The command calls `private_file`. The daemon calls `find_private_file` to read the file, or
`fill_private_file` to answer in it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
from collections.abc import Iterator

from keepalive_py.system.atomic_write import open_for_writing

__all__ = ["fill_private_file", "find_private_file", "path_of", "private_file"]


def path_of(socket: str, token: str) -> str:
    return f"{os.path.realpath(socket)}.candidate-{token}"


@contextlib.contextmanager
def private_file(socket: str, content: bytes = b"") -> Iterator[str]:
    """Yield the token of a file that only the owner of the socket can use. Raises OSError."""
    token = os.urandom(16).hex()
    owner = os.stat(socket).st_uid
    path = path_of(socket, token)
    descriptor = open_for_writing(path, os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchown(descriptor, owner, -1)
            file.write(content)
        yield token
    finally:
        os.unlink(path)


def find_private_file(socket: str, token: str) -> str:
    """Return the path for the daemon. Raises OSError, also for a file that another user has made."""
    if not re.fullmatch("[0-9a-f]{32}", token):
        raise OSError(errno.EINVAL, "not a token")
    path = path_of(socket, token)
    _require_private(os.lstat(path))
    return path


def fill_private_file(socket: str, token: str, content: bytes) -> None:
    """Write the daemon's answer into an empty file. Raises OSError."""
    descriptor = open_for_writing(find_private_file(socket, token), os.O_NOFOLLOW)
    with os.fdopen(descriptor, "wb") as file:
        # Check the open file again, because the path may have been replaced since `find_private_file` checked
        # it.
        status = os.fstat(descriptor)
        _require_private(status)
        if status.st_size or status.st_nlink != 1:
            raise OSError(errno.EEXIST, "not a new file")
        file.write(content)


def _require_private(status: os.stat_result) -> None:
    if status.st_uid != os.geteuid() or not stat.S_ISREG(status.st_mode) or status.st_mode & 0o077:
        raise OSError(errno.EPERM, "not a private file of the daemon's user")
