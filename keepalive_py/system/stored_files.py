"""Load and save the files of stored data, and preserve those that cannot be read.

A `Format` has the name and version of a JSON file. The file is unreadable if it is DAMAGED, or if a NEWER
version has written it in an unknown format. `Unreadable.rest` is the part that could still be read, or None.

An unreadable file is logged, and gets a second name (a hard link) such as
`overrides.json.damaged-20260102-030405.678`. Its content thus survives the next write. The second name also
shows the damage to other processes and later starts, whose status lists it until an operator removes it.

All functions except `start_save` block, so a daemon calls them through `disk`.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, cast

from keepalive_py.sources.files import content_of
from keepalive_py.system import disk, log
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.system.stored import DAMAGED, NEWER, Format, Json, Unreadable

__all__ = ["UnreadableFile", "load", "make_directory", "save", "set_aside", "start_save", "unreadable_files"]

T = TypeVar("T")

DIRECTORY_MODE: Final = 0o700
MAX_BYTES: Final = 1 << 30  # a saved configuration has the texts of all its files
KEPT_NAME: Final = re.compile(rf"(.+)\.({DAMAGED}|{NEWER})-\d+-\d+\.\d+")


class UnreadableFile(NamedTuple):
    """A file that could not be read. `kept` is the path that has its content now."""

    path: str
    why: str
    kept: str


_unreadable: dict[str, UnreadableFile] = {}  # by path: found by this process, and not replaced since


def warn_unreadable(text: str) -> None:
    log.condition("stored_data_unreadable", text)


def load(
    directory: str,
    file: Format,
    parse: Callable[[Json], T],
    *,
    warn: Callable[[str], None] = warn_unreadable,
    read_only: bool = False,
) -> T | None:
    """Return what can be read of a file; None if that is nothing, or it is missing, or `directory` is "".

    With `read_only`, an unreadable file is reported, but gets no second name.
    Raises OSError if the directory cannot be searched, or the process has no descriptors."""
    if not directory:
        return None
    path = os.path.abspath(f"{directory}/{file.name}")
    already_reported = _unreadable.pop(path, None)
    try:
        return file.decode(content_of(path, MAX_BYTES), parse)
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno in log.NO_RESOURCES:
            raise
        failure = Unreadable(DAMAGED, error.strerror or str(error))
    except Unreadable as error:
        failure = error
    entry = UnreadableFile(path, str(failure), _kept_path(path, failure.kind))
    _unreadable[path] = entry
    if read_only:
        warn(f"{path} is {failure}")
    else:
        # If this fails, either the link exists already, or `set_aside` renames the file before the next
        # write.
        with contextlib.suppress(OSError):
            os.link(path, entry.kept, follow_symlinks=False)
        if entry != already_reported:
            used = "with the valid entries" if failure.rest else "without it"
            warn(f"{path} is {failure}: keeping it as {entry.kept}, continuing {used}")
    return cast("T | None", failure.rest)


def save(directory: str, file: Format, value: Mapping[str, Any]) -> None:
    """Replace a file atomically, but without fsync. Do nothing if `directory` is "". Raises OSError."""
    if directory:
        path = os.path.abspath(f"{directory}/{file.name}")
        make_directory(os.path.dirname(path))
        set_aside(path)
        write_atomic(path, file.encode(value, indent=1).encode() + b"\n", mode=0o644)


def start_save(directory: str, file: Format, value: Mapping[str, Any]) -> disk.Job[None]:
    """Have `save` run as soon as the disk allows. The caller must not change `value` afterwards."""
    # Because of the `key`, this job replaces an earlier save of the file that is still waiting.
    return disk.start(f"{directory}/{file.name}", partial(save, directory, file, value), key=save)


def set_aside(path: str) -> None:
    """Keep the content of an unreadable file that is about to be replaced or removed. Raises OSError."""
    entry = _unreadable.get(path)
    if entry is not None:
        if not os.path.lexists(entry.kept):
            with contextlib.suppress(FileNotFoundError):
                os.rename(path, entry.kept)
        _unreadable.pop(path, None)


def unreadable_files(directories: Iterable[str]) -> list[UnreadableFile]:
    """Return the files in these directories that any process could not read, and that are still kept."""
    files: dict[str, UnreadableFile] = {}
    for directory in {os.path.abspath(directory) for directory in directories if directory}:
        with contextlib.suppress(OSError):
            for name in os.listdir(directory):
                path = f"{directory}/{name}"
                if entry := _unreadable.get(path):
                    files[entry.kept] = entry if os.path.lexists(entry.kept) else entry._replace(kept=path)
                elif match := KEPT_NAME.fullmatch(name):
                    why = str(Unreadable(match[2], "see the log"))
                    files.setdefault(path, UnreadableFile(f"{directory}/{match[1]}", why, path))
    return sorted(files.values())


def _kept_path(path: str, kind: str) -> str:
    """Return the second name of an unreadable file. It has the file's mtime, so it is reproducible."""
    seconds, milliseconds = divmod(os.lstat(path).st_mtime_ns // 1_000_000, 1000)
    return f"{path}.{kind}-{time.strftime('%Y%m%d-%H%M%S', time.gmtime(seconds))}.{milliseconds:03}"


def make_directory(path: str, mode: int = DIRECTORY_MODE) -> None:
    """Create a directory and its parents.

    The mode is set explicitly, because the daemon's umask would remove the permission to enter them.
    """
    if os.path.isdir(path):
        return
    parent = os.path.dirname(path)
    if parent and not os.path.isdir(parent):
        make_directory(parent, mode)
    with contextlib.suppress(FileExistsError):
        os.mkdir(path)
        os.chmod(path, mode)
