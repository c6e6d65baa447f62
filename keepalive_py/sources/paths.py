"""Spell a path without changing the file that it leads to.

`os.path.abspath` and `os.path.normpath` turn `link/..` into the directory that has the link, whereas the
kernel goes to the parent of the target (path_resolution(7)). So a path keeps its `..` here. Links are
not resolved either, because they may lead elsewhere at the next reload.
"""

from __future__ import annotations

import os
from collections.abc import Callable

__all__ = ["absolute_path", "path_names", "tidy_path"]


def path_names(path: str) -> list[str]:
    return [name for name in path.split("/") if name not in ("", ".")]


def tidy_path(path: str) -> str:
    """Return the path without `.` and needless slashes."""
    root = "/" if path.startswith("/") else ""
    return root + "/".join(path_names(path)) or "."


def absolute_path(path: str | os.PathLike[str], *, quote: Callable[[str], str] = str) -> str:
    """Return a tidy path from the root. For a pattern, `quote` escapes the working directory."""
    path = os.fspath(path)
    directory = "/" if path.startswith("/") else os.getcwd()
    names = path_names(path)
    while names[:1] == [".."]:  # the name of the working directory has no links
        directory = os.path.dirname(directory)
        del names[0]
    return os.path.join(quote(directory), *names)
