"""One reading of a tracked file (`track_file`), whose content is a number.

Everything here can block on the disk, so `track_file.watch` runs it in a thread of `system.disk`.
"""

from __future__ import annotations

import enum
import errno
import os
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.checkers.file import MAX_LINE_LENGTH, misreading
from keepalive_py.config.blocks.track_file import TrackFile
from keepalive_py.sources.path_entries import DirectoryEntry, path_entries
from keepalive_py.system.atomic_write import open_for_writing
from keepalive_py.track_file.inotify import Inotify

MAX_LOOKUPS: Final = 5  # of a path that changes while it is being resolved
FILE_MODE: Final = 0o644
NO_RESOURCES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
# File systems whose files change without an event.
PSEUDO_FILE_SYSTEMS: Final = frozenset(
    {"bpf", "cgroup", "cgroup2", "configfs", "debugfs", "devpts", "efivarfs"}
    | {"proc", "pstore", "securityfs", "selinuxfs", "sysfs", "tracefs"}
)


class Creation(enum.Enum):
    """What is left to do for `init_file`, the keyword that has the daemon write a first value."""

    DONE = enum.auto()
    CREATE = enum.auto()
    OVERWRITE = enum.auto()
    RETRY = enum.auto()  # like CREATE, but it has failed before and is not logged again


@dataclass(slots=True)
class Reading:
    """The result of one reading of a file, which a thread of `disk` passes to the event loop."""

    # The steps of the path, each as a directory and a name in it. These directories are watched.
    entries: frozenset[DirectoryEntry]
    # If the file is a mount point: an entry for the file itself, so that it gets a watch of its own.
    mount_entries: frozenset[DirectoryEntry] = frozenset()
    watches: dict[str, int] = field(default_factory=dict)  # the new watch descriptors, by directory
    creation_error: str = ""  # why `init_file` has failed
    content: bytes | None = None  # None: unknown, so the last value stays; b"" if missing or unreadable
    content_error: str = ""  # why the content is no number
    poll_reason: str = ""  # why the file has to be polled


def read_and_watch(
    file: TrackFile,
    creation: Creation,
    mount_entries: frozenset[DirectoryEntry] | None,
    mounts: str,
    watcher: Inotify | OSError,
    watched_directories: Collection[str],
) -> Reading:
    """Create the file if needed, watch its directories, and read it. This runs in a thread of `disk`.

    The watches are added before the file is read, so that no change is missed.

    - `mount_entries` are those of the previous reading. With None, they are looked up in `mounts`, the path
      of a mountinfo file.
    - `watcher` is an error if inotify is not available. The file then has to be polled.
    """
    reading = Reading(frozenset())
    if creation is not Creation.DONE:
        reading.creation_error = _create(file, overwrite=creation is Creation.OVERWRITE)
    if mount_entries is None:
        kind, is_mounted = _file_system(file.path, mounts)
        if is_mounted:
            reading.mount_entries = frozenset({(os.path.realpath(file.path), "")})
        if kind in PSEUDO_FILE_SYSTEMS:
            reading.poll_reason = f"{file.path} is on {kind}, which reports no changes"
    else:
        reading.mount_entries = mount_entries
    # The path may change before its watches exist, so resolve it until two results agree.
    for _ in range(MAX_LOOKUPS):
        entries = path_entries(file.path) | reading.mount_entries
        if entries == reading.entries:
            break
        reading.entries = entries
        directories = {directory for directory, _ in entries}
        for directory in directories.difference(watched_directories, reading.watches):
            _watch_directory(watcher, directory, reading)
    try:
        reading.content = _read_start(file.path)
        reading.content_error = misreading(reading.content)
    except OSError as error:
        if error.errno in NO_RESOURCES:  # that says nothing about the file
            reading.poll_reason = reading.poll_reason or f"{file.path} cannot be read now: {error.strerror}"
        else:
            reading.content = b""
            reading.content_error = reading.creation_error or _why_unread(file, error)
    return reading


def _watch_directory(watcher: Inotify | OSError, directory: str, reading: Reading) -> None:
    try:
        if isinstance(watcher, OSError):
            raise watcher
        reading.watches[directory] = watcher.add(directory)
    except OSError as error:
        # A directory that has just vanished needs no polling: the caller resolves the path again.
        if error.errno not in (errno.ENOENT, errno.ENOTDIR) and not reading.poll_reason:
            reading.poll_reason = f"{directory} cannot be watched: {os.strerror(error.errno or 0)}"


def _create(file: TrackFile, *, overwrite: bool) -> str:
    """Do what `init_file` says. Return why that has failed, or ""."""
    try:
        if file.init_value is not None:
            _write(file.path, f"{file.init_value}\n", overwrite=overwrite)
    except FileExistsError:
        pass
    except OSError as error:
        return f"cannot be created: {os.strerror(error.errno or 0)}"
    return ""


def _why_unread(file: TrackFile, error: OSError) -> str:
    """Return why a file cannot be read, or "" if it is missing and that is normal.

    It is normal for a file without `init_file` in an existing directory: many such files exist only during
    maintenance.
    """
    may_be_absent = file.init_value is None and os.path.isdir(os.path.dirname(file.path) or ".")
    return "" if may_be_absent and error.errno == errno.ENOENT else f"cannot be read: {error.strerror}"


def _write(path: str, text: str, *, overwrite: bool) -> None:
    """Create the file, or replace its content. Raise FileExistsError, OSError."""
    flags = os.O_TRUNC | os.O_NOFOLLOW if overwrite else os.O_EXCL | os.O_NOFOLLOW
    fd = open_for_writing(path, os.O_CREAT | flags, FILE_MODE)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)


def _read_start(path: str) -> bytes:
    """Return the first bytes of a file. Raise OSError. O_NONBLOCK: a FIFO must not block."""
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        return os.read(fd, MAX_LINE_LENGTH)
    except BlockingIOError:
        return b""
    finally:
        os.close(fd)


def _file_system(path: str, mounts: str) -> tuple[str, bool]:
    """Return the type of the file system of a path, or "" if it is unknown, and whether the path is a mount
    point. See mountinfo in proc(5)."""
    try:
        device = os.stat(path).st_dev
        with open(mounts, encoding="utf-8", errors="replace") as stream:
            lines = [line.split() for line in stream]
    except OSError:
        return "", False
    number = f"{os.major(device)}:{os.minor(device)}"
    # The third word is the device, the fifth the mount point, and the type follows the separator "-".
    kind = next((words[words.index("-") + 1] for words in lines if words[2] == number), "")
    point = os.path.realpath(path).replace(" ", "\\040")  # as mountinfo escapes a space
    return kind, any(words[4] == point for words in lines)
