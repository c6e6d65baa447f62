"""Load the running configuration with the registered servers of now.

Its files may have been edited since, so it is read from its snapshot; only the pools come from the disk.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterable
from typing import ClassVar, Final

from keepalive_py.cluster.saved_pools import read_registered
from keepalive_py.component import Component
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import Load
from keepalive_py.daemon.reload.loading import LoadedConfig, node_of
from keepalive_py.daemon.reload.reload_checks import rejection_reason
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.daemon.reload.rendering import render_limited
from keepalive_py.dataclasses import replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.registered import INCLUDED, TemplateInputs
from keepalive_py.system import log
from keepalive_py.system.gc_control import loading_config
from keepalive_py.system.state_directory import state_directory
from keepalive_py.system.tasks import cancel_and_wait

__all__ = ["PoolUpdate", "PoolUpdates"]

SAVED_TEMPLATE: Final = "a saved generation runs, and its template is unknown: reload to return to the files"


class PoolUpdates(Component):
    """Changes the pools of the running configuration. The files, and a refusal of them, do not count."""

    name: ClassVar[str] = "registered servers"

    def __init__(self, reloader: Reloader) -> None:
        self.refused: dict[str, str] = {}  # with the reason
        self._reloader = reloader
        self._is_due = False
        self._is_stopping = False
        self._task: asyncio.Task[None] | None = None

    async def prepare(self, config: Config) -> None:
        self._reloader.on_reloaded = self._review

    def request(self) -> None:
        self._is_due = True
        if not self._is_stopping and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._serve(), name=self.name)

    def _review(self) -> None:
        """A saved generation has the pools of its time, and a refused pool may fit now."""
        running = self._reloader.running
        if (running.loaded.generation or self.refused) and "cluster" in running.config.extensions:
            self.request()

    async def _serve(self) -> None:
        while self._is_due:
            async with self._reloader.lock:
                self._is_due, self._reloader.is_reloading = False, True
                with log.guard("the registered servers"):
                    await self._update()
                self._reloader.is_reloading = False

    async def _update(self) -> None:
        reloader = self._reloader
        with loading_config():
            update = await asyncio.to_thread(
                PoolUpdate, reloader.options, reloader.running.loaded, reloader.load_config
            )
            loaded = await asyncio.to_thread(update.load)
        for pool, why in update.refused.items() - self.refused.items():
            log.logger.error(f"Cluster: pool {pool} stays as it is: {why}", kind="pool_refused")
        self.refused = update.refused
        if loaded is not None:
            await reloader.apply_pools(loaded)

    async def release(self, *, keep_table: bool) -> None:
        self._is_stopping = True
        await cancel_and_wait([self._task] if self._task else [])


class PoolUpdate:
    """`refused` has the pools that stay as they are, with the reason. All methods block."""

    def __init__(self, options: Options, running: LoadedConfig, load: Load) -> None:
        self.refused: dict[str, str] = {}
        self._options = options
        self._running = running
        self._load = load
        state = state_directory(options, read_only=True)
        self._directory = os.path.realpath(f"{state.path}/{INCLUDED}")
        self._values: dict[str, str] = {}  # for a template
        if options.template is not None:
            self._values = {pool: json.dumps(servers) for pool, servers in read_registered(state).items()}

    def load(self) -> LoadedConfig | None:
        """Return the configuration with all pools that it accepts; None if nothing changes."""
        running = self._running
        if self._values and running.capture.inputs is None:
            self.refused = dict.fromkeys(self._values, SAVED_TEMPLATE)
        pools = self._changed_pools()
        loaded, why = self._try(pools) if pools else (None, "")
        if why:  # a bad server must not keep the other pools from changing
            accepted: set[str] = set()
            for pool in sorted(pools):
                attempt, why = self._try({*accepted, pool}) if len(pools) > 1 else (None, why)
                if why:
                    self.refused[pool] = why
                else:
                    loaded = attempt
                    accepted.add(pool)
        return loaded

    def _changed_pools(self) -> set[str]:
        capture = self._running.capture
        files = self._with_files(capture, None).texts
        paths = (path for path in files if files[path] != capture.texts.get(path))
        pools = set(map(_pool_of, paths))
        if capture.inputs is not None:
            before = capture.inputs.pools
            pools |= {pool for pool in {*before, *self._values} if before.get(pool) != self._values.get(pool)}
        return pools

    def _try(self, pools: set[str]) -> tuple[LoadedConfig | None, str]:
        running = self._running
        capture = self._with_files(running.capture, pools)
        if capture.inputs is not None:
            values = {pool: text for pool, text in capture.inputs.pools.items() if pool not in pools}
            values |= {pool: text for pool, text in self._values.items() if pool in pools}
            inputs = TemplateInputs(capture.inputs.texts, dict(sorted(values.items())))
            template = self._options.template or ""
            result = render_limited(template, self._options.values, node_of(self._options), inputs=inputs)
            if result.error is not None:
                return None, log.diagnostic_line(result.error)
            text = result.text.encode("utf-8", "surrogateescape")
            capture = replace(capture, texts={**capture.texts, capture.main: text}, inputs=result.inputs)
        if capture.texts == running.capture.texts:
            return None, ""
        loaded = self._load(self._options, capture, running.known or KnownBlocks())
        if why := rejection_reason(self._options, running, loaded):
            return None, why
        files = running.instead_of
        if files is not None:  # a pin holds as long as the digest of the files is the same
            files = replace(files, capture=self._with_files(files.capture, None))
        return replace(
            loaded,
            files=tuple(dict.fromkeys((*running.files, *self._pool_files(loaded.files)))),
            watched=running.watched,
            begun=running.begun,
            generation=running.generation,
            instead_of=files,
            why=running.why,
            pinned=running.pinned,
        ), ""

    def _with_files(self, capture: ConfigSnapshot, pools: set[str] | None) -> ConfigSnapshot:
        """Return the snapshot with the present files of these pools; None: of all."""
        disk = FileSystem()
        texts, matches = dict(capture.texts), dict(capture.matches)
        for pattern in self._pool_files(matches):
            paths = disk.glob(pattern)
            for path in paths:
                if (pools is None or _pool_of(path) in pools) and isinstance(text := disk.read(path), bytes):
                    texts[path] = text
            matches[pattern] = tuple(sorted({*matches[pattern], *(path for path in paths if path in texts)}))
        return replace(capture, texts=texts, matches=matches)

    def _pool_files(self, paths: Iterable[str]) -> list[str]:
        return [path for path in paths if os.path.realpath(os.path.dirname(path)) == self._directory]


def _pool_of(path: str) -> str:
    return os.path.basename(path).removesuffix(".conf")
