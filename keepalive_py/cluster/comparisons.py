"""Compare two states of the shared files by their meaning, as holds do (`config.differences`).

An outline has only what this node reads. The `@ID` lines of other nodes, and shared files that are no
configuration, such as a script, are compared line by line.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from typing import NamedTuple

from keepalive_py.cluster.shared_files import SharedFiles, Texts
from keepalive_py.config.differences import Difference, Edit
from keepalive_py.config.outline import Outline
from keepalive_py.control.backend import Configurations
from keepalive_py.system.shared_texts import SharedTexts

__all__ = ["Comparisons", "PlainChange"]


class PlainChange(NamedTuple):
    """A line outside of the outlines that an edit has added or removed, with its number of occurrences."""

    path: str
    words: tuple[bytes, ...]
    before: int
    after: int


class Comparisons:
    """Serves one request, and loads each state only once. Methods raise OSError."""

    def __init__(self, files: SharedFiles, configuration: Configurations) -> None:
        self._files = files
        self._configuration = configuration
        self._outlines: dict[frozenset[tuple[str, bytes]], tuple[Outline, Collection[str]]] = {}

    async def _load(self, shared: SharedTexts) -> tuple[Outline, Collection[str]]:
        key = frozenset(shared.texts.items())
        if key not in self._outlines:
            self._outlines[key] = await self._configuration.outline(shared)
        return self._outlines[key]

    async def edit(self, old: SharedTexts, new: SharedTexts) -> Edit:
        (before, _), (after, _) = await self._load(old), await self._load(new)
        return Edit(lambda: before, lambda: after)

    async def changes(
        self, old: SharedTexts, new: SharedTexts
    ) -> tuple[tuple[Difference, ...], list[PlainChange]]:
        if old.texts == new.texts:
            return (), []
        differences = await asyncio.to_thread((await self.edit(old, new)).differences)
        outlined = {*(await self._load(old))[1], *(await self._load(new))[1]}
        return differences, await asyncio.to_thread(list, _plain_changes(old.texts, new.texts, outlined))

    async def remaining(self, changes: Collection[PlainChange], shared: SharedTexts) -> set[PlainChange]:
        """Return the changes that these files still have."""

        def find() -> set[PlainChange]:
            lines = {path: _count(shared.texts.get(path)) for path in {each.path for each in changes}}
            return {each for each in changes if _is_kept(each, lines[each.path].get(each.words, 0))}

        return await asyncio.to_thread(find)

    def describe(self, changes: Collection[PlainChange]) -> list[str]:
        """The lines themselves may be secret."""
        return sorted({f"~ lines of {self._files.name_of(each.path)}" for each in changes})


def _is_kept(change: PlainChange, count: int) -> bool:
    return count >= change.after if change.after > change.before else count <= change.after


def _plain_changes(old: Texts, new: Texts, outlined: Collection[str]) -> Iterator[PlainChange]:
    for path in {*old, *new}:
        if old.get(path) != new.get(path):
            before, after = _count(old.get(path)), _count(new.get(path))
            for words in {*before, *after}:
                change = PlainChange(path, words, before.get(words, 0), after.get(words, 0))
                if change.before != change.after and (path not in outlined or words[0].startswith(b"@")):
                    yield change


def _count(text: bytes | None) -> dict[tuple[bytes, ...], int]:
    counts: dict[tuple[bytes, ...], int] = {}
    for line in (text or b"").splitlines():
        if (words := tuple(line.split())) and not words[0].startswith((b"#", b"!")):
            counts[words] = counts.get(words, 0) + 1
    return counts
