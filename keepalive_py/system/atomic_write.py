"""Safe writing of files, as root or as another user.

If another user can write to a directory (/tmp, a home, a spool), the file there may be that user's symbolic
link, hard link, FIFO or regular file, and root could be tricked into overwriting something else. So paths are
resolved name by name, with two rules:

- A symbolic link is followed only if it belongs to root or us, or if others cannot write to its directory.
- An existing file in a directory that others can write to must be a regular file, belong to root or us, and
  have no second hard link.

A *draft* is the temporary file that `write_atomic` renames to its target.

No other module opens files for writing (tests/unit/test_architecture.py).
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
import sys
import threading
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple, TextIO

from keepalive_py.system.linux import IS_LINUX

__all__ = [
    "OWNER_NOT_KEPT",
    "ForeignFile",
    "append_text",
    "attributes_of",
    "make_fifo",
    "open_fifo",
    "open_for_writing",
    "open_null",
    "others_can_write",
    "read_setting",
    "remove_drafts",
    "write_atomic",
    "write_setting",
]

PRIVATE_MODE: Final = 0o600
DRAFT_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
DRAFT_NAME: Final = re.compile(r"\..+\.(\d+)")  # ends with the id of the thread that writes it
PATH_FLAGS: Final = (os.O_PATH if IS_LINUX else os.O_RDONLY) | os.O_NOFOLLOW | os.O_CLOEXEC
# Errors of open(2) for a file of another user (fs.protected_regular), a directory, a link, a FIFO.
FOREIGN_FILE_ERRORS: Final = frozenset({errno.EACCES, errno.EISDIR, errno.ELOOP, errno.ENXIO})
SHARED: Final = "in a directory that others can write to"
OWNER_NOT_KEPT: Final = "its owner and group cannot be kept"
ACCESS_ACL: Final = "system.posix_acl_access"
CONTENT_HASHES: Final = ("security.ima", "security.evm")  # attributes that would be wrong for another content
# The event of `sys.audit` for each write, with the whole path. Python's own audit events show only the last
# name, because files are opened relative to a directory descriptor.
AUDIT_EVENT: Final = "keepalive_py.write"
MAX_LINKS: Final = 40  # on the way to a file, as in the kernel (path_resolution(7))


class ForeignFile(PermissionError):
    """Another user could have put the file there, or the link that leads to it."""

    def __init__(self, path: str, why: str) -> None:
        super().__init__(errno.EPERM, why, path)


class Location(NamedTuple):
    """A name in an open directory.

    `is_shared`: other users can write to the directory. `is_proc_link`: the name is a link in /proc, such as
    /proc/self/fd/2, which only the kernel can follow.
    """

    directory: int
    name: str
    is_shared: bool
    is_proc_link: bool


def open_for_writing(path: str, flags: int = 0, mode: int = PRIVATE_MODE) -> int:
    """Open `path` with these flags of open(2), write-only unless O_RDWR is one of them.

    Raises ForeignFile, OSError. A FIFO without a reader raises ENXIO instead of waiting for one.
    """
    if not flags & os.O_RDWR:
        flags |= os.O_WRONLY
    # Opening a foreign file must neither empty it nor block. Truncation and blocking mode follow the checks.
    open_flags = (flags & ~os.O_TRUNC) | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    with _locate(path, follow=not flags & os.O_NOFOLLOW) as location:
        if not location.is_proc_link:
            open_flags |= os.O_NOFOLLOW
        try:
            descriptor = os.open(location.name, open_flags, mode, dir_fd=location.directory)
        except OSError as error:
            if location.is_shared and error.errno in FOREIGN_FILE_ERRORS:
                raise ForeignFile(path, f"{error.strerror}, {SHARED}") from None
            raise
        try:
            if location.is_shared:
                _refuse_foreign(path, os.fstat(descriptor))
            if flags & os.O_TRUNC:
                os.ftruncate(descriptor, 0)
            os.set_blocking(descriptor, not flags & os.O_NONBLOCK)
        except BaseException:
            os.close(descriptor)
            raise
    return descriptor


def append_text(path: str) -> TextIO:
    """Open a text file for appending. Raises ForeignFile, OSError."""
    descriptor = open_for_writing(path, os.O_APPEND | os.O_CREAT, 0o666)
    return os.fdopen(descriptor, "a", encoding="utf-8", errors="backslashreplace")


def read_setting(path: str) -> str:
    """Return the text of a file in /proc or /sys, without the end of its line. Raises OSError."""
    with open(path, "rb", buffering=0) as file:
        return os.fsdecode(file.read()).strip()


def write_setting(path: str, text: str) -> None:
    """Write a kernel setting in /proc or /sys with one write(2), as the kernel requires. Raises OSError."""
    descriptor = open_for_writing(path)
    try:
        os.write(descriptor, text.encode())
    finally:
        os.close(descriptor)


def open_null() -> int:
    """Open /dev/null for reading and writing, with the lowest descriptor that is free."""
    return os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)


def make_fifo(path: str, mode: int) -> None:
    """Create a FIFO with this mode less the umask. Raises FileExistsError, ForeignFile, OSError."""
    with _locate(path) as location:
        os.mkfifo(location.name, mode, dir_fd=location.directory)


def open_fifo(path: str, flags: int, owners: Collection[int] | None = None) -> int:
    """Open a FIFO without waiting for its other end; `owners` are the users that it may belong to.

    Raises ForeignFile, OSError. Other kinds of file are not opened, since opening a device can have effects.
    """
    with _locate(path) as location:
        if not stat.S_ISFIFO(
            os.stat(location.name, dir_fd=location.directory, follow_symlinks=False).st_mode
        ):
            raise ForeignFile(path, "not a FIFO")
        open_flags = flags | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_NOCTTY | os.O_CLOEXEC
        descriptor = os.open(location.name, open_flags, dir_fd=location.directory)
    status = os.fstat(descriptor)
    if not stat.S_ISFIFO(status.st_mode) or (owners is not None and status.st_uid not in owners):
        os.close(descriptor)
        raise ForeignFile(path, "owned by another user")
    return descriptor


def attributes_of(file: str | int) -> dict[str, bytes]:
    """Return the extended attributes of a file, such as its ACL and its SELinux label. Raises OSError."""
    try:
        names = os.listxattr(file) if IS_LINUX else []
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}
    return {name: os.getxattr(file, name) for name in names if name not in CONTENT_HASHES}


def _set_attributes(descriptor: int, attributes: Mapping[str, bytes]) -> None:
    present = attributes_of(descriptor)
    if ACCESS_ACL in present and ACCESS_ACL not in attributes:  # from the default of the directory
        os.removexattr(descriptor, ACCESS_ACL)
    # The ACL is set last, because it can take away our right to set the others.
    for name in sorted(attributes, key=lambda name: name == ACCESS_ACL):
        try:
            if present.get(name) != attributes[name]:
                os.setxattr(descriptor, name, attributes[name])
        except OSError as error:
            raise OSError(error.errno, f"its attribute {name} cannot be kept ({error.strerror})") from None


def _set_owner(descriptor: int, user: int, group: int) -> None:
    try:
        os.fchown(descriptor, user, group)
    except OSError as error:
        raise OSError(
            error.errno, f"{OWNER_NOT_KEPT} (user {user}, group {group}: {error.strerror})"
        ) from None


def write_atomic(
    path: str,
    content: bytes,
    *,
    mode: int = PRIVATE_MODE,
    owner: tuple[int, int] | None = None,
    attributes: Mapping[str, bytes] | None = None,
    durable: bool = False,
) -> None:
    """Replace the content of `path`, with this mode whatever the umask, this owner and group, and these
    extended attributes.

    Readers find the old or the new content, never a part. `durable` waits for the disk, so that the content
    survives a power cut. A link at `path` is replaced and not followed. After an OSError the old file is
    unchanged.
    """
    with _locate(path) as location:
        draft = f".{location.name}.{threading.get_native_id()}"
        directory = location.directory
        with contextlib.suppress(FileNotFoundError):  # a killed process may have left a draft of this name
            os.unlink(draft, dir_fd=directory)
        descriptor = os.open(draft, DRAFT_FLAGS, PRIVATE_MODE, dir_fd=directory)
        try:
            with os.fdopen(descriptor, "wb") as stream:
                stream.write(content)
                stream.flush()
                if attributes is not None:
                    _set_attributes(descriptor, attributes)
                os.fchmod(descriptor, mode)  # before fchown: afterwards it would need CAP_FOWNER
                if owner is not None:
                    _set_owner(descriptor, *owner)
                if durable:
                    os.fsync(descriptor)
                # Rename before closing. Some readers wait for the close event of inotify(7) under the final
                # name, and would miss it under the draft's name.
                os.replace(draft, location.name, src_dir_fd=directory, dst_dir_fd=directory)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(draft, dir_fd=directory)
            raise
        if durable:
            _sync_directory(directory)


def remove_drafts(directory: str) -> None:
    """Remove the drafts of killed processes in and below a directory, unless others can write to it."""
    with contextlib.suppress(OSError):
        if not IS_LINUX or others_can_write(os.stat(directory)):
            return
        for parent, _, names in os.walk(directory):
            for name in names:
                draft = DRAFT_NAME.fullmatch(name)
                if draft and not os.path.exists(f"/proc/{draft[1]}"):
                    os.unlink(f"{parent}/{name}")


def _sync_directory(directory: int) -> None:
    """Write the new name to the disk."""
    descriptor = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=directory)
    try:
        with contextlib.suppress(OSError):  # some file systems do not support it
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def others_can_write(status: os.stat_result) -> bool:
    """Return whether users other than root and us can write to this file or directory."""
    has_foreign_owner = status.st_uid not in _trusted_users()  # an owner can always change the mode
    if has_foreign_owner or status.st_mode & stat.S_IWOTH:
        return True
    return bool(status.st_mode & stat.S_IWGRP) and status.st_gid not in (0, os.getegid())


def _trusted_users() -> tuple[int, ...]:
    """Return root, the user of this process, and the owner of `/`.

    In a user namespace in which the host's root is not mapped, its files appear with the same owner as `/`.
    """
    return (0, os.geteuid(), os.stat("/").st_uid)


def _refuse_foreign(path: str, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise ForeignFile(path, f"not a regular file, {SHARED}")
    if status.st_uid not in _trusted_users():
        raise ForeignFile(path, f"owned by another user, {SHARED}")
    if status.st_nlink > 1:
        raise ForeignFile(path, f"a hard link, {SHARED}")


@contextlib.contextmanager
def _locate(path: str, follow: bool = False) -> Iterator[Location]:
    """Find the directory and the name that `path` leads to, following a link in the last name if `follow` is
    set.

    An OSError from the body of the `with` is raised again with the whole path as its file name.
    """
    sys.audit(AUDIT_EVENT, path)
    directory = -1
    try:
        directory, name, is_proc_link = _resolve(path, follow)
        yield Location(directory, name, others_can_write(os.fstat(directory)), is_proc_link)
    except OSError as error:
        if isinstance(error, ForeignFile):
            raise
        raise OSError(error.errno, error.strerror, path) from None
    finally:
        if directory >= 0:
            os.close(directory)


def _resolve(path: str, follow: bool) -> tuple[int, str, bool]:
    """Resolve a path name by name, and refuse symbolic links that another user could have placed.

    Return the descriptor of the last directory, the name in it, and whether that name is a link in /proc.
    """
    if not IS_LINUX:  # only Linux can open a link itself (O_PATH); elsewhere links are followed unchecked
        parent, name = os.path.split(os.path.realpath(path) if follow else path)
        return os.open(parent or ".", os.O_RDONLY | os.O_DIRECTORY), name, False
    names = _names(path)
    directory = os.open("/" if path.startswith("/") else ".", PATH_FLAGS | os.O_DIRECTORY)
    link_count = 0
    try:
        # `names` is the stack of the names still to resolve, and `directory` the directory reached so far.
        # The last name is inspected only if a link there has to be followed.
        while len(names) > 1 or follow:
            is_last = len(names) == 1
            entry = _open_name(directory, names[-1], is_directory=not is_last)
            if entry is None:
                break  # the last name does not exist, and the caller may create it
            try:
                status = os.fstat(entry)
                if not stat.S_ISLNK(status.st_mode):
                    if is_last:
                        break
                    directory, entry = entry, directory  # descend; `finally` closes the parent
                    names.pop()
                    continue
                # The text of a link in /proc need not be a path.
                if is_last and _is_in_proc(directory):
                    return directory, names[0], True
                link_count += 1
                if link_count > MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                if others_can_write(os.fstat(directory)) and status.st_uid not in _trusted_users():
                    raise ForeignFile(path, f"behind a symbolic link of another user ({names[-1]})")
                target = os.readlink("", dir_fd=entry)  # "" reads the very link that was just examined
                names[-1:] = _names(target)
                if target.startswith("/"):
                    root = os.open("/", PATH_FLAGS | os.O_DIRECTORY)
                    os.close(directory)
                    directory = root
            finally:
                os.close(entry)
    except BaseException:
        os.close(directory)
        raise
    return directory, names[0], False


def _is_in_proc(directory: int) -> bool:
    return os.fstat(directory).st_dev == os.stat("/proc/self").st_dev


def _names(path: str) -> list[str]:
    """Return the components of a path as a stack: "/var/run/a.pid" gives ["a.pid", "run", "var"]."""
    return [name for name in reversed(path.split("/")) if name not in ("", ".")] or ["."]


def _open_name(directory: int, name: str, is_directory: bool) -> int | None:
    """Open a name without following it, to inspect it. Return None if the last name of a path is missing.

    A directory is tried with O_DIRECTORY first, which makes the kernel mount it if it belongs to autofs(5).
    That fails for a symbolic link, which is then opened without the flag.
    """
    if is_directory:
        with contextlib.suppress(NotADirectoryError):
            return os.open(name, PATH_FLAGS | os.O_DIRECTORY, dir_fd=directory)
        return os.open(name, PATH_FLAGS, dir_fd=directory)
    try:
        return os.open(name, PATH_FLAGS, dir_fd=directory)
    except FileNotFoundError:
        return None
