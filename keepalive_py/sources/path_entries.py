"""Find the directory entries that a path depends on."""

from __future__ import annotations

import os
from typing import Final

__all__ = ["DirectoryEntry", "path_entries"]

DirectoryEntry = tuple[str, str]  # a directory without symbolic links in its path, and a name in it
MAX_LINKS: Final = 40  # as the kernel's own limit, path_resolution(7)


def path_entries(path: str) -> frozenset[DirectoryEntry]:
    """Return every symbolic link of the path and its last entry: the file, whether it exists or not, or the
    first directory that is missing. While none of them changes, `path` leads to the same file."""
    entries: set[DirectoryEntry] = set()
    directory = "/"
    remaining = _reversed_names(os.path.abspath(path))
    links = 0
    while remaining:
        name = remaining.pop()
        if name == "..":
            directory = os.path.dirname(directory)
            continue
        target = _link_target(os.path.join(directory, name))
        if target is not None and links < MAX_LINKS:
            links += 1
            entries.add((directory, name))
            directory = "/" if target.startswith("/") else directory
            remaining += _reversed_names(target)
        elif remaining and os.path.isdir(os.path.join(directory, name)):
            directory = os.path.join(directory, name)
        else:
            return frozenset(entries | {(directory, name)})
    return frozenset(entries)


def _reversed_names(path: str) -> list[str]:
    return [name for name in reversed(path.split("/")) if name not in ("", ".")]


def _link_target(path: str) -> str | None:
    try:
        return os.readlink(path)
    except OSError:
        return None
