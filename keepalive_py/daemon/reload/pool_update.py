"""Load the running configuration again, with the servers that are now registered in the cluster's pools.

The files may have been edited since the last reload, so the configuration is read from its snapshot, and only
the pools are replaced. A pool is an included file, or a value of the template.

The snapshot is `LoadedConfig.capture`. Its `texts` are the files' contents by path; with a template, the text
at the path `main` is the rendered result. Its `inputs` are the template's own files and the pools from which
that result was rendered. They are None without a template, and can be so in a saved generation.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import Load, LoadedConfig, node_of
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.daemon.reload.rendering import render_limited
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.registered import PoolTexts, TemplateInputs, is_pool_file
from keepalive_py.system import log
from keepalive_py.system.state_directory import state_directory
from keepalive_py.text import encode_text

__all__ = ["PoolUpdate", "with_pools"]

SAVED_TEMPLATE: Final = "a saved generation runs, and its template is unknown: reload to return to the files"


def with_pools(
    options: Options, loaded: LoadedConfig, load_config: Load, pool_texts: PoolTexts
) -> LoadedConfig:
    """Return the configuration with those of the pools that it accepts. Blocks."""
    return PoolUpdate(options, loaded, load_config, pool_texts).load() or loaded


class _Attempt(NamedTuple):
    loaded: LoadedConfig | None = None  # None if nothing changes, or the pools are refused
    refusal: str = ""


class PoolUpdate:
    """One update of the pools. `refused` has the pools that stay as they are, each with the reason.

    `pool_texts` has the new servers by the name of their pool, in two forms: as a file to include (`files`),
    and as JSON for a template (`values`). `load_config` parses a snapshot. The method `load` is the entry
    point. All methods block.
    """

    def __init__(
        self, options: Options, running: LoadedConfig, load_config: Load, pool_texts: PoolTexts
    ) -> None:
        self.refused: dict[str, str] = {}
        self._options = options
        self._running = running
        self._load_config = load_config
        self._pool_texts = pool_texts
        self._state_path = state_directory(options).path

    def load(self) -> LoadedConfig | None:
        """Return the configuration with all pools that it accepts; None if nothing changes."""
        # Without the template's inputs nothing can be rendered again, so only pools in included files can
        # change.
        if self._options.template is not None and self._running.capture.inputs is None:
            self.refused = dict.fromkeys(self._pool_texts.values, SAVED_TEMPLATE)
        names = self._changed_names()
        if not names:
            return None
        loaded, why = self._try_pools(names)
        if not why:
            return loaded
        if len(names) == 1:
            self.refused[names.pop()] = why
            return None
        # A bad server must not keep the other pools from changing, so add the pools one by one.
        accepted: set[str] = set()
        for name in sorted(names):
            attempt, why = self._try_pools({*accepted, name})
            if why:
                self.refused[name] = why
            else:
                loaded = attempt
                accepted.add(name)
        return loaded

    def _changed_names(self) -> set[str]:
        """Return the names of the pools whose included file or template value has changed."""
        capture = self._running.capture
        values = self._pool_texts.values
        files = self._with_files(capture, self._pool_texts.files).texts  # by path, with all pools updated
        paths = (path for path in files if files[path] != capture.texts.get(path))
        names = {os.path.basename(path).removesuffix(".conf") for path in paths}
        if capture.inputs is not None:  # it was rendered from a template
            before = capture.inputs.pools
            names |= {name for name in {*before, *values} if before.get(name) != values.get(name)}
        return names

    def _try_pools(self, names: set[str]) -> _Attempt:
        """Build and validate a configuration in which only the named pools have their new servers."""
        running = self._running
        capture = self._with_files(running.capture, names)
        if capture.inputs is not None and self._options.template is not None:
            values = {name: text for name, text in capture.inputs.pools.items() if name not in names}
            values |= {name: text for name, text in self._pool_texts.values.items() if name in names}
            inputs = TemplateInputs(capture.inputs.texts, dict(sorted(values.items())))
            options = self._options
            result = render_limited(self._options.template, options.values, node_of(options), inputs=inputs)
            if result.error is not None:
                return _Attempt(refusal=log.diagnostic_line(result.error))
            text = encode_text(result.text)
            capture = replace(capture, texts={**capture.texts, capture.main: text}, inputs=result.inputs)
        if capture.texts == running.capture.texts:
            return _Attempt()
        # `known` caches the parsed virtual servers, so that the unchanged ones are not parsed again.
        loaded = self._load_config(self._options, capture, running.known or KnownBlocks())
        # `--max-removals` guards against mistakes in an edit, and does not apply to registered servers.
        if why := validate_reload(replace(self._options, max_removals=None), running, loaded).refusal:
            return _Attempt(refusal=why)
        return _Attempt(self._with_running_origin(loaded))

    def _with_running_origin(self, loaded: LoadedConfig) -> LoadedConfig:
        """Copy the fields that say when and from where the running configuration was read."""
        running = self._running
        included = (path for path in loaded.files if is_pool_file(path, self._state_path))
        return replace(
            loaded,
            files=tuple(dict.fromkeys((*running.files, *included))),
            watched=running.watched,
            begun=running.begun,
            # If a saved generation runs: its number, the files' configuration, and why that does not run.
            generation=running.generation,
            instead_of=running.instead_of,
            why=running.why,
        )

    def _with_files(self, capture: ConfigSnapshot, names: Collection[str]) -> ConfigSnapshot:
        """Return the snapshot with the new files of the named pools, as far as it includes them."""
        texts = dict(capture.texts)
        matches = dict(capture.matches)  # the paths that each include pattern has matched
        for pattern in capture.matches:
            if not is_pool_file(pattern, self._state_path):
                continue
            directory, file_pattern = os.path.split(pattern)
            files = {
                f"{directory}/{name}.conf": text
                for name, text in self._pool_texts.files.items()
                if name in names and fnmatchcase(f"{name}.conf", file_pattern)
            }
            texts |= files
            matches[pattern] = tuple(sorted({*matches[pattern], *files}))
        return replace(capture, texts=texts, matches=matches)
