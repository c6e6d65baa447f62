"""A candidate: a new text for a configuration file, which the daemon previews before it is installed.

The sandbox of the daemon's systemd unit may hide the user's file. So the command puts a copy beside the
control socket (`private_files`), and its request names only the copy's token. A client of the API therefore
cannot make the daemon read a text of the client's choice.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import AbstractContextManager
from functools import cache

from keepalive_py.config.language.source import MAX_FILE_BYTES, SourceProblem, matching_paths
from keepalive_py.daemon.reload.private_files import find_private_file, private_file
from keepalive_py.sources.files import FileSystem, content_of
from keepalive_py.sources.paths import absolute_path
from keepalive_py.system.shared_texts import SharedTexts, real_paths

__all__ = ["Candidate", "CandidateVersion"]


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
        # A pattern must also match the candidate if its file does not exist yet.
        own = matching_paths(pattern, self._with_own_name, self.replaces)
        return sorted({*super().glob(pattern), *own})

    def _with_own_name(self, directory: str) -> Iterable[str]:
        """List a directory as if it had a file with the candidate's name. `glob` then keeps only the real
        path.
        """
        return (*self._names_in(directory), os.path.basename(self.path))

    def offered(self, socket: str) -> AbstractContextManager[str]:
        """Return a context manager that writes the copy, and gives its token. Raises OSError.

        Only the owner of the socket can read the copy. It contains the path, a NUL and the text.
        """
        return private_file(socket, os.fsencode(self.path) + b"\0" + self.text)

    @classmethod
    def fetch(cls, socket: str, token: str) -> Candidate:
        """Read the copy that `offered` has written. Raises OSError, also if another user has written it."""
        path, _, text = content_of(find_private_file(socket, token), 2 * MAX_FILE_BYTES).partition(b"\0")
        return cls(os.fsdecode(path), text)


class CandidateVersion(FileSystem):
    """The file system as it would be with a version of the cluster's shared files."""

    def __init__(self, shared: SharedTexts) -> None:
        self._covers = shared.covers
        self._texts = {target: shared.texts[path] for path, target in real_paths(shared.texts).items()}
        self._real_directory = cache(os.path.realpath)
        self._added: dict[str, set[str]] = {}  # the names that a directory would have, by its real path
        for path in shared.texts:
            directory, name = os.path.split(path)
            while name:
                self._added.setdefault(self._real_directory(directory), set()).add(name)
                directory, name = os.path.split(directory)

    def _target(self, path: str) -> str:
        directory, name = os.path.split(path)
        if "\0" in path:
            return path
        return (
            os.path.realpath(path)
            if os.path.islink(path)
            else os.path.join(self._real_directory(directory), name)
        )

    def replaces(self, path: str) -> bool:
        target = self._target(path)
        return target in self._texts or self._covers(absolute_path(path)) or self._covers(target)

    def read(self, path: str) -> bytes | SourceProblem:
        if self.replaces(path):
            return self._texts.get(self._target(path), SourceProblem.MISSING)
        return super().read(path)

    def glob(self, pattern: str) -> list[str]:
        others = [path for path in super().glob(pattern) if not self.replaces(path)]
        return sorted({*others, *self.own_matches(pattern)})

    def own_matches(self, pattern: str) -> list[str]:
        """Return the files of the version that match, whether or not they exist yet."""
        return matching_paths(pattern, self._with_own_names, lambda path: self._target(path) in self._texts)

    def _with_own_names(self, directory: str) -> Iterable[str]:
        added = () if "\0" in directory else self._added.get(self._real_directory(directory), ())
        return {*self._names_in(directory), *added}
