"""Find the directory entries that a path depends on."""

from __future__ import annotations

import os
from typing import Final

from keepalive_py.sources.paths import absolute_path, path_names

__all__ = ["DirectoryEntry", "path_entries"]

DirectoryEntry = tuple[str, str]  # a directory without symbolic links in its path, and a name in it
MAX_LINKS: Final = 40  # as the kernel's own limit, path_resolution(7)


def path_entries(path: str) -> frozenset[DirectoryEntry]:
    """Return the directory entries to watch in order to notice that `path` leads to another file.

    They are each symbolic link on the way, and the entry at which the resolution ends. That is the file,
    whether it exists or not, or else the first directory that is missing.
    """
    entries: set[DirectoryEntry] = set()
    directory = "/"
    # A stack with the next name on top. The names of a link's target are pushed onto it.
    remaining = path_names(absolute_path(path))[::-1]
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
            remaining += path_names(target)[::-1]
        elif remaining and os.path.isdir(os.path.join(directory, name)):
            directory = os.path.join(directory, name)
        else:
            return frozenset(entries | {(directory, name)})
    return frozenset(entries)


def _link_target(path: str) -> str | None:
    try:
        return os.readlink(path)
    except OSError:
        return None
