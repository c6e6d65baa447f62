"""Finds the edit between two snapshots of a configuration: the files that operators have changed.

What the edit means is a matter of `outlines.meaning_of`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.registered import is_pool_file
from keepalive_py.sources.rendered import is_bundled

__all__ = ["EditedFiles", "WrittenFiles"]

EditedFiles = Mapping[str, str]  # the digest of each changed file, by its path
ABSENT: Final = ""  # the digest of a file that the configuration does not have


class WrittenFiles:
    """The files from which a snapshot was read or rendered."""

    def __init__(self, capture: ConfigSnapshot, state_directory: str) -> None:
        self.texts = capture.source_texts()
        self._capture = capture
        self._state_directory = state_directory
        self._digests: dict[str, str] = {}

    def edit_since(self, before: WrittenFiles) -> EditedFiles:
        """Return the files that differ from `before`. Blocks.

        Registered servers and our bundled templates are left out, because they change by themselves.
        """
        paths = sorted({*self.texts, *before.texts})
        changed = [path for path in paths if self.texts.get(path) != before.texts.get(path)]
        return {
            path: self._digest(path)
            for path in changed
            if not is_bundled(path) and not is_pool_file(path, self._state_directory)
        }

    def has(self, edit: EditedFiles) -> bool:
        """Tell whether each file of an edit has the text which the edit gave it."""
        return all(self._digest(path) == digest for path, digest in edit.items())

    def _digest(self, path: str) -> str:
        if path in self.texts and path not in self._digests:
            self._digests[path] = ConfigSnapshot(path, texts={path: self.texts[path]}).digest
        return self._digests.get(path, ABSENT)
