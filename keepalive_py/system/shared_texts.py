"""The files that a version of the cluster wants on this node."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cache

from keepalive_py.sources.paths import absolute_path
from keepalive_py.system import disk

__all__ = ["SharedTexts", "real_paths"]


@dataclass(frozen=True, slots=True)
class SharedTexts:
    """The `texts` of a version by their absolute paths. Any other file that it `covers` must be absent."""

    texts: Mapping[str, bytes]
    covers: Callable[[str], bool] = lambda _: False

    def changes(self, present: Mapping[str, bytes]) -> dict[str, bytes | None]:
        """Return the files to write, and with None those to remove, if the disk has these texts."""
        removed = dict.fromkeys(path for path in present if path not in self.texts and self.covers(path))
        return {path: text for path, text in self.texts.items() if present.get(path) != text} | removed

    def applied_to(self, present: Mapping[str, bytes]) -> dict[str, bytes]:
        return {path: text for path, text in {**present, **self.changes(present)}.items() if text is not None}

    def among(self, names: Iterable[str]) -> dict[str, bytes | None]:
        """Return those of the names that lead to a shared file, also through links. Blocks.

        Each has the text of the version, or None if the version lacks that file.
        """
        by_target = {target: self.texts[path] for path, target in real_paths(self.texts).items()}
        return {
            name: by_target.get(target)
            for name, target in real_paths(names).items()
            if target in by_target or self.covers(absolute_path(name)) or self.covers(target)
        }


def real_paths(paths: Iterable[str]) -> dict[str, str]:
    """Resolve the links in many paths, each directory only once. Blocks."""
    real_directory = cache(os.path.realpath)
    targets = {}
    for path in paths:
        directory, name = os.path.split(path)
        with disk.using(path):
            is_link = os.path.islink(path)
            targets[path] = (
                os.path.realpath(path) if is_link else os.path.join(real_directory(directory), name)
            )
    return targets
