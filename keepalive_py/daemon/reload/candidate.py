"""A file that is not installed yet, and its way from a command to the daemon.

The daemon's unit may hide the original. So the command puts a copy beside the control socket, and names only
its token. A client of the API thus cannot make the daemon read a text of its own.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import AbstractContextManager

from keepalive_py.config.language.source import MAX_FILE_BYTES, SourceProblem, matching_paths
from keepalive_py.daemon.reload.private_files import find_private_file, private_file
from keepalive_py.sources.files import FileSystem, content_of

__all__ = ["Candidate"]


class Candidate(FileSystem):
    """The file system as it would be with `text` at `path`."""

    def __init__(self, path: str, text: bytes) -> None:
        self.path = path
        self.text = text

    def replaces(self, path: str) -> bool:
        return "\0" not in path and os.path.realpath(path) == os.path.realpath(self.path)

    def read(self, path: str) -> bytes | SourceProblem:
        return self.text if self.replaces(path) else super().read(path)

    def glob(self, pattern: str) -> list[str]:
        own = matching_paths(pattern, self._with_own_name, self.replaces)
        return sorted({*super().glob(pattern), *own})

    def _with_own_name(self, directory: str) -> Iterable[str]:
        return (*self._names_in(directory), os.path.basename(self.path))

    def offered(self, socket: str) -> AbstractContextManager[str]:
        """Yield the token of a copy that only the owner of the socket can read. Raises OSError."""
        return private_file(socket, os.fsencode(self.path) + b"\0" + self.text)

    @classmethod
    def fetch(cls, socket: str, token: str) -> Candidate:
        """Raises OSError, also for a copy that another user has written."""
        path, _, text = content_of(find_private_file(socket, token), 2 * MAX_FILE_BYTES).partition(b"\0")
        return cls(os.fsdecode(path), text)
