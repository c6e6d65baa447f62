"""Loads a version of the shared file: the one configuration file that the cluster distributes to all nodes.

The version has to be combined with the node's other files, which an operator may have edited:

| the version | trial | the other files are taken |
|---|---|---|
| is new | yes | from the disk |
| is a rollback, or this node returns to the cluster | no | from the running configuration |

Without a trial, an untried edit of another file must not be applied, and a mistake in it must not block the
version. The disk is then used only if the version is accepted with those edits, and refused without them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from typing import Final

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.language.characters import clean_text
from keepalive_py.config.reasons import Reason
from keepalive_py.control.reloads import SharedFile, VersionOrigin
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.candidate import Candidate
from keepalive_py.daemon.reload.history import ConfigHistory
from keepalive_py.daemon.reload.holds import BLOCKING
from keepalive_py.daemon.reload.loading import Load, LoadedConfig, node_of
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.daemon.reload.rendering import render_limited
from keepalive_py.dataclasses import replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import disk
from keepalive_py.text import encode_text

__all__ = ["SharedText", "has_text"]

OTHER_EDITS: Final = "the cluster has changed the shared file, and has left out the edits of other files"


class SharedText:
    """Combines one version of the shared file with the node's other files. All methods block.

    `running` is the configuration that runs now.
    """

    def __init__(
        self, shared: SharedFile, options: Options, running: LoadedConfig, history: ConfigHistory, load: Load
    ) -> None:
        self._path = shared.path
        self._content = shared.content
        self._gets_trial = shared.origin is VersionOrigin.NEW
        self._options = replace(options, max_removals=None)
        self._running = running
        self._generations = history.generations
        self._holds = history.holds
        self._load = load

    def names_in(self, *configs: LoadedConfig) -> set[str]:
        """Return the paths under which these configurations have read the shared file, also through links."""
        names = {name for config in configs for name in self._holds.written(config.capture).texts}
        with disk.using(self._path):
            target = os.path.realpath(self._path)
            return {name for name in names if os.path.realpath(name) == target}

    def _is_overwritten_in(self, files: LoadedConfig) -> bool:
        """Return whether an operator has overwritten the shared file after the cluster wrote it."""
        return bool(self.names_in(files)) and not has_text(files.capture, self._path, self._content)

    def load(self, files: LoadedConfig) -> LoadedConfig:
        """Return the configuration to run. `files` is the configuration on the disk.

        The alternative to `files` is `shared_only`: the running configuration with only the shared file
        replaced.
        """
        names = self.names_in(files, self._running)
        # A `capture` is the snapshot of what a load has read; `written` gives the source files behind it.
        on_disk = self._holds.written(files.capture)
        edited_paths = on_disk.edit_since(self._holds.written(self._running.capture))
        is_overwritten = self._is_overwritten_in(files)
        has_other_edits = not names.issuperset(edited_paths)
        if (self._gets_trial or not has_other_edits) and not is_overwritten:
            return files
        shared_only = self._load_shared_only(files.capture, names)
        if shared_only.config is not None and shared_only.capture.digest == files.capture.digest:
            return files
        # An edit that has failed a trial or was rolled back must not return with this version.
        is_on_hold = any(hold.state in BLOCKING for hold in self._holds.on(files.capture))
        may_use_disk = not is_on_hold and not is_overwritten
        if may_use_disk and not self._would_be_accepted(shared_only) and self._would_be_accepted(files):
            return files
        if shared_only.config is None:
            return shared_only
        watched = tuple(dict.fromkeys((*files.watched, *shared_only.watched)))
        return replace(shared_only, instead_of=files, why=OTHER_EDITS, watched=watched, begun=files.begun)

    def has_run(self, loaded: LoadedConfig) -> bool:
        """Return whether this node has run the same shared file before, with the same ignored settings.

        That is so if no reason against going from the running configuration to `loaded` also applies when
        going from that earlier generation.
        """
        former = self._last_generation_with(loaded) if loaded.config is not None else None
        if former is None:
            return False
        return self._reasons_against(self._running, loaded).isdisjoint(self._reasons_against(former, loaded))

    def _would_be_accepted(self, loaded: LoadedConfig) -> bool:
        """Return whether a reload to `loaded` would be accepted."""
        validation = validate_reload(self._options, self._running, loaded)
        # A refusal that a confirmation could overrule is waived for a text that has run here before.
        return not validation.refusal or (not validation.is_final and self.has_run(loaded))

    def _reasons_against(self, before: LoadedConfig, after: LoadedConfig) -> set[Reason]:
        """Return the reasons against a change from `before` to `after`."""
        return set(validate_reload(self._options, before, after, is_start=True).reasons)

    def _last_generation_with(self, loaded: LoadedConfig) -> LoadedConfig | None:
        """Return the newest generation that had the same shared file, and did not fail a trial."""
        names = self.names_in(loaded)
        texts = self._holds.written(loaded.capture).texts
        for generation in self._generations.all():
            if generation.has_failed_trial:
                continue
            snapshot = self._generations.texts(generation.number)
            if snapshot is None:
                continue
            saved = self._holds.written(snapshot).texts
            if any(saved.get(name) == texts[name] for name in names):
                return self._load(self._options, snapshot)
        return None

    def _load_shared_only(self, files: ConfigSnapshot, names: Collection[str]) -> LoadedConfig:
        """Load the running configuration with only the shared file replaced. `names` are its paths."""
        content = self._content
        options = self._options
        snapshot = self._running_plus_new_files(files, names)
        inputs = snapshot.inputs
        if inputs is None or options.template is None or inputs.texts.keys().isdisjoint(names):
            snapshot = replace(snapshot, texts={**snapshot.texts, **dict.fromkeys(names, content)})
        else:  # the shared file is the template or its values, so render again
            inputs = inputs._replace(texts={**inputs.texts, **dict.fromkeys(names, clean_text(content))})
            result = render_limited(options.template, options.values, node_of(options), inputs=inputs)
            if result.error is not None:
                return LoadedConfig(None, (result.error,), capture=files)
            text = encode_text(result.text)
            snapshot = replace(snapshot, texts={**snapshot.texts, snapshot.main: text}, inputs=result.inputs)
        return self._load(options, snapshot, self._running.known or KnownBlocks())

    def _running_plus_new_files(self, files: ConfigSnapshot, names: Collection[str]) -> ConfigSnapshot:
        """Return the running snapshot, plus the files on the disk that it does not have.

        The new text may include files that the running text did not. Where both have a file or a pattern, the
        running snapshot wins, except that a pattern also gains the shared file itself (`names`).
        """
        running = self._running.capture
        # A snapshot's `problems` are the paths that could not be read, and `matches` the results of globs.
        disk_texts = {path: text for path, text in files.texts.items() if path not in running.problems}
        matches = dict(files.matches)
        for pattern, paths in running.matches.items():
            added = [path for path in matches.get(pattern, ()) if path in names and path not in paths]
            matches[pattern] = tuple(sorted((*paths, *added))) if added else paths
        problems = {**files.problems, **running.problems}
        return replace(running, texts={**disk_texts, **running.texts}, problems=problems, matches=matches)


def has_text(capture: ConfigSnapshot, path: str, content: bytes) -> bool:
    """Return whether the snapshot has this content for the file. A template and its values are kept as text,
    without a byte order mark or CR, so they are compared in that form."""
    file = Candidate(path, content)
    if capture.inputs is not None:
        for name, text in capture.inputs.texts.items():
            if file.replaces(name):
                with contextlib.suppress(UnicodeDecodeError):
                    return text == clean_text(content)
    return any(text == content and file.replaces(name) for name, text in capture.texts.items())
