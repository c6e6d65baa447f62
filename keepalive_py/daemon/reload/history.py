"""The configurations that ran before, kept in the state directory; and the choice of the one to start
with."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.generations import Generation, Generations, Pin
from keepalive_py.daemon.reload.loading import Load, LoadedConfig, load
from keepalive_py.daemon.reload.pool_update import with_pools
from keepalive_py.daemon.reload.reload_checks import judge
from keepalive_py.dataclasses import replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.rendered import is_bundled
from keepalive_py.system import disk, log
from keepalive_py.system.saved_pools import read_pools
from keepalive_py.system.state_directory import StateDirectory, state_directory

__all__ = ["ConfigHistory", "load_at_start", "load_generation"]


def load_at_start(options: Options, *, read_only: bool = False) -> LoadedConfig:
    """Return the configuration to start with: that of the files, unless an older one must replace it.

    That is the case if an operator went back to it and the files did not change since, or if the files are
    broken and `--last-good` is set."""
    loaded = load(options, known=KnownBlocks())
    generations = Generations(state_directory(options, read_only=read_only), options.config_history)
    pin = generations.pin()
    if pin is not None and pin.digest in _possible_pin_digests(loaded.capture, generations):
        why = f"an operator went back to generation {pin.generation}, and the files did not change since"
        pinned = load_generation(options, generations, pin.generation, loaded, why)
        return loaded if pinned is None else replace(pinned, pinned=True)
    newest = generations.newest() if options.last_good else None
    if newest is None or newest.digest == loaded.capture.digest:
        return loaded
    good = load_generation(options, generations, newest.number, loaded, "")
    if good is None:
        return loaded
    # The interfaces of a namespace are unknown until the daemon has entered it.
    is_elsewhere = options.namespace or loaded.settings.net_namespace
    verdict = judge(options, good, replace(loaded, references=()) if is_elsewhere else loaded, is_start=True)
    why = str(verdict.pending or verdict.refusal)
    return replace(good, why=why) if why else loaded


def _pin_digest(files: ConfigSnapshot, state: str, bundled: dict[str, str]) -> str:
    """Hash the operator's files with `bundled` in place of our templates, which an upgrade changes."""
    if files.inputs is not None:
        own = {path: text for path, text in files.inputs.texts.items() if not is_bundled(path)}
        files = replace(files, inputs=files.inputs._replace(texts=own | bundled))
    return files.digest_without_pools(state)


def _possible_pin_digests(files: ConfigSnapshot, generations: Generations) -> Iterator[str]:
    """Yield the digests that this release and earlier ones give these files in a pin."""
    state = generations.directory.path
    yield _pin_digest(files, state, {})
    yield files.digest_without_pools(state)
    yield files.digest
    if files.inputs is None or not any(map(is_bundled, files.inputs.texts)):
        return
    # Up to 0.6.0 the bundled template of that time counted, and the side file beside the values did not.
    if files.extra is None:
        files = replace(files, texts={})
    for generation in generations.all():
        saved = generations.texts(generation.number)
        inputs = saved.inputs.texts if saved and saved.inputs else {}
        if bundled := {path: text for path, text in inputs.items() if is_bundled(path)}:
            yield _pin_digest(files, state, bundled)


def load_generation(
    options: Options, generations: Generations, number: int, files: LoadedConfig, why: str, load: Load = load
) -> LoadedConfig | None:
    """Return generation `number` to run instead of `files`, with today's registered servers; None if it
    cannot be used."""
    snapshot = generations.texts(number)
    if snapshot is None:
        return None
    loaded = load(options, snapshot)
    if loaded.config is None:
        return None
    if "cluster" in loaded.config.extensions:
        loaded = with_pools(options, loaded, load, read_pools(generations.directory))
    watched = tuple(dict.fromkeys((*files.watched, *loaded.watched)))
    return replace(loaded, generation=number, instead_of=files, why=why, watched=watched, begun=files.begun)


class ConfigHistory:
    """Saves each configuration that runs. Without a state directory it does nothing."""

    def __init__(self, directory: StateDirectory, max_generations: int) -> None:
        self.generations = Generations(directory, max_generations)
        self.current: Generation | None = None  # the running one
        self._directory = directory
        self._last: tuple[LoadedConfig, float] | None = None

    async def save(self, loaded: LoadedConfig, applied_at: float) -> None:
        """Save the configuration that runs now."""
        self._last = loaded, applied_at
        if self._directory and loaded.config is not None:
            add = partial(self._add_as_current, loaded, loaded.config, applied_at)
            await disk.start(self._directory.path, add, key=self).wait_async()

    def _add_as_current(self, loaded: LoadedConfig, config: Config, applied_at: float) -> None:
        """Run as one job, so that the number of the generation never comes from a listing that has failed."""
        with log.guard("the configuration history"):
            self.current = self._add(loaded, config, applied_at)

    async def mark_failed(self, generation: Generation) -> None:
        mark = partial(self.generations.mark_failed, generation.number)
        await disk.start(self._directory.path, mark).wait_async()

    async def retry(self) -> None:
        if self.current is None and self._last is not None:
            await self.save(*self._last)

    def _add(self, loaded: LoadedConfig, config: Config, applied_at: float) -> Generation | None:
        files = loaded.instead_of
        digest = _pin_digest(files.capture, self._directory.path, {}) if files and loaded.pinned else ""
        self.generations.set_pin(Pin(loaded.generation, digest) if digest else None)
        services = config.virtual_servers
        servers = sum(len(vs.real_servers) for vs in services)
        return self.generations.add(loaded.capture, applied_at, len(services), servers, loaded.origin)
