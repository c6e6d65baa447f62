"""Which files operators have changed between two snapshots of a configuration."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.rendered import is_bundled

__all__ = ["Edit", "WrittenFiles"]

Edit = Mapping[str, str]  # the digest of each changed file, by its path
ABSENT: Final = ""  # the digest of a file that is not read


class WrittenFiles:
    """The files of a snapshot that operators write. Registered servers and our own templates change by
    themselves."""

    def __init__(self, capture: ConfigSnapshot, state_directory: str) -> None:
        texts = capture.texts_without_pools(state_directory)
        self.texts = {path: text for path, text in texts.items() if not is_bundled(path)}
        self._digests: dict[str, str] = {}

    def edit_since(self, before: WrittenFiles) -> Edit:
        paths = sorted({*self.texts, *before.texts})
        return {path: self._digest(path) for path in paths if self.texts.get(path) != before.texts.get(path)}

    def lacking(self, edit: Edit) -> Edit:
        """Return the part of an edit that these files do not have."""
        return {path: digest for path, digest in edit.items() if self._digest(path) != digest}

    def _digest(self, path: str) -> str:
        if path in self.texts and path not in self._digests:
            self._digests[path] = ConfigSnapshot(path, texts={path: self.texts[path]}).digest
        return self._digests.get(path, ABSENT)
