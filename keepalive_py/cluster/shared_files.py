"""The files that this node shares: those that its `config_file` lines match.

The *content* of a version is what etcd and the state directory keep: the text of a single file, or a `Bundle`
of several. `pack` makes it from the files, and `unpack` tells what it means for the files of this node.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from keepalive_py.cluster.bundles import Bundle, is_bundle
from keepalive_py.cluster.local_version import LocalVersion
from keepalive_py.config.language.source import WILDCARD, join, path_matches
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.control.backend import Layout
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.paths import tidy_path
from keepalive_py.system import disk, file_changes
from keepalive_py.system.file_changes import FileChange
from keepalive_py.system.shared_texts import SharedTexts, real_paths
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Unreadable

__all__ = ["SharedFiles", "Texts", "Unfit", "listed"]

Texts = Mapping[str, bytes]  # by absolute path
MAX_LISTED: Final = 10  # files in a message


class Unfit(OSError):
    """This node cannot take a version."""

    def __init__(self, path: str, why: str) -> None:
        super().__init__(errno.EINVAL, why, path)


def listed(names: Iterable[str]) -> str:
    ordered = sorted(names)
    rest = f" and {len(ordered) - MAX_LISTED} more" if len(ordered) > MAX_LISTED else ""
    return ", ".join(ordered[:MAX_LISTED]) + rest


class SharedFiles:
    """Reads and replaces the shared files. It is false if the node shares none. Methods raise OSError."""

    def __init__(
        self, lines: Iterable[str], layout: Callable[[], Layout], state: StateDirectory, local: LocalVersion
    ) -> None:
        self.lines = tuple(dict.fromkeys(map(tidy_path, lines)))
        self.named = tuple(line for line in self.lines if not WILDCARD.search(line))
        self.is_single = len(self.lines) == len(self.named) == 1
        self._layout = layout
        self._state = state
        self._local = local
        self._access = asyncio.Lock()  # nobody reads while only some of the files are replaced

    def __bool__(self) -> bool:
        return bool(self.lines)

    def __str__(self) -> str:
        return ", ".join(self.lines)

    def name_of(self, path: str) -> str:
        """Return the name that a file or pattern has in a version."""
        return path.removeprefix(self._layout().directory.rstrip("/") + "/")

    def path_of(self, name: str) -> str:
        return join(self._layout().directory, name)

    @property
    def checkout_patterns(self) -> list[str]:
        """The lines that select files of a checkout, which stands for the directory of the main file."""
        return [name for name in map(self.name_of, self.lines) if _is_inside(name)]

    # ------------------------------------------------------------ the disk

    async def read(self) -> Texts:
        async with self._access:
            return await disk.run_reader(self._read)

    def _read(self) -> Texts:
        file_changes.require_whole(self._state)
        texts = {}
        for path in (*self.named, *self._wildcard_matches()):
            with disk.using(path):
                # A wildcard may also match a directory, or a link to /dev/null that switches a file off.
                text = file_changes.text_of(path) if path in self.named or os.path.isfile(path) else None
            if text is not None:
                texts[path] = text
        return texts

    def _wildcard_matches(self) -> list[str]:
        paths: list[str] = []
        for line in self.lines:
            if line not in self.named:
                with disk.using(line):
                    paths += FileSystem().glob(line)
        private = self._private_paths(paths) if paths else ()
        return [path for path in paths if path not in private]

    def _private_paths(self, paths: Iterable[str]) -> set[str]:
        """Return the paths of the file with the `cluster` block, which no wildcard matches."""
        own = self._layout().cluster_file
        targets = real_paths((own, *paths))
        return {path for path, target in targets.items() if target == targets[own]} - set(self.named)

    async def exchange(self, present: Texts, changes: Mapping[str, bytes | None]) -> bool:
        """Make all changes or none. Return False if one of these files no longer has its `present` text.

        This keeps an operator's concurrent edit from being overwritten.
        """
        pairs = {path: FileChange(present.get(path), text) for path, text in changes.items()}
        async with self._access:
            return await asyncio.to_thread(file_changes.exchange, self._state, pairs)

    # ------------------------------------------------------------ versions

    def pack(self, texts: Texts) -> bytes | None:
        """Return the content of a version with these files, or None if the single file is missing."""
        if self.is_single:
            return texts.get(self.lines[0])
        files = {self.name_of(path): text for path, text in texts.items()}
        return Bundle(tuple(map(self.name_of, self.lines)), files).encode()

    async def with_checkout(self, files: Mapping[str, bytes], wanted: SharedTexts | None) -> Texts:
        """Return the files of a checkout, and the shared files elsewhere as they are in the `wanted` version.

        Raises Unfit.
        """
        patterns = self.checkout_patterns
        for name in files:
            if not _is_inside(name) or not any(path_matches(pattern, name) for pattern in patterns):
                raise Unfit(name, "no `config_file` of this node matches this file of the checkout")
        texts = {self.path_of(name): text for name, text in files.items()}
        private = await disk.run_reader(lambda: self._private_paths(texts))
        present = await self.read() if len(patterns) < len(self.lines) else {}
        for path, text in (wanted.applied_to(present) if wanted else present).items():
            if not _is_inside(self.name_of(path)):
                texts[path] = text
        return {path: text for path, text in texts.items() if path not in private}

    async def unpack(self, content: bytes) -> SharedTexts:
        """Raises Unfit."""
        if not is_bundle(content):
            return SharedTexts({self._single_path(): content})
        return await disk.run_reader(lambda: self._unpack_bundle(content))

    def _single_path(self) -> str:
        """A version of a single file does not name it. It is the one that this node has shared alone."""
        former = self._local.single_path
        if self.is_single or (not former and self.lines[0] in self.named):
            return self.lines[0]
        if any(path_matches(line, former) for line in self.lines):
            return former
        raise Unfit(str(self), "the version has a single file, and it is unknown which of these that is")

    def _unpack_bundle(self, content: bytes) -> SharedTexts:
        try:
            bundle = Bundle.decode(content)
        except Unreadable as error:
            raise Unfit(str(self), f"the version is {error}") from None
        directory = self._layout().directory
        texts = {join(directory, name): text for name, text in bundle.files.items()}
        for path in texts:
            if not any(path_matches(line, path) for line in self.lines):
                raise Unfit(path, "the version has this file, but no `config_file` of this node matches it")
        private = self._private_paths(texts)
        for path in private & texts.keys():
            raise Unfit(path, "the version has this file, but on this node it has the `cluster` block")
        private |= set(real_paths(private).values()) - set(real_paths(self.named).values())
        own = _spellings(self.lines)
        its = _spellings(join(escaped(directory), pattern) for pattern in bundle.patterns)

        def covers(path: str) -> bool:
            is_matched = all(any(path_matches(pattern, path) for pattern in each) for each in (own, its))
            return is_matched and path not in private

        return SharedTexts(texts, covers)


def _is_inside(name: str) -> bool:
    return not name.startswith("/") and ".." not in name.split("/")


def _spellings(patterns: Iterable[str]) -> set[str]:
    """Add each pattern with the links to its directory resolved: an `include` may take either way."""
    found = set()
    for pattern in patterns:
        directory, name = os.path.split(pattern)
        with disk.using(pattern):
            found |= {pattern} if "\0" in pattern else {pattern, join(os.path.realpath(directory), name)}
    return found
