"""Which files operators have changed between two snapshots of a configuration."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from keepalive_py.dataclasses import replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.registered import is_pool_file
from keepalive_py.sources.rendered import is_bundled

__all__ = ["Edit", "WrittenFiles", "without_other_edits"]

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


def without_other_edits(
    files: ConfigSnapshot, running: ConfigSnapshot, taken: Collection[str], state_directory: str
) -> ConfigSnapshot:
    """Return what runs, with the `taken` paths as `files` has them. Files that only those include come from
    `files` too."""
    is_rendered_anew = files.inputs is not None and any(path in taken for path in files.inputs.texts)
    new_paths = {*taken, files.main} if is_rendered_anew else set(taken)

    def stays(path: str) -> bool:
        return path not in new_paths and not is_pool_file(path, state_directory)

    problems = {path: problem for path, problem in running.problems.items() if stays(path)}
    texts = {path: text for path, text in files.texts.items() if path not in problems}
    texts |= {path: text for path, text in running.texts.items() if stays(path)}
    matches = dict(files.matches)
    for pattern, paths in running.matches.items():
        if stays(pattern):
            added = [path for path in matches.get(pattern, ()) if path in taken and path not in paths]
            matches[pattern] = tuple(sorted((*paths, *added))) if added else paths
    base = files if is_rendered_anew else running
    return replace(base, texts=texts, problems={**files.problems, **problems}, matches=matches)
