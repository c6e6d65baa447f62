"""The configurations that ran before, kept in the state directory; and the choice of the one to start
with."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.generations import Generation, Generations, Pin
from keepalive_py.daemon.reload.held_edits import HeldEdits
from keepalive_py.daemon.reload.loading import Load, LoadedConfig, load
from keepalive_py.daemon.reload.pool_update import with_pools
from keepalive_py.daemon.reload.reload_checks import judge
from keepalive_py.daemon.reload.states import RULES, State, Treatment
from keepalive_py.dataclasses import replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.rendered import is_bundled
from keepalive_py.system import disk, log
from keepalive_py.system.saved_pools import read_pools
from keepalive_py.system.state_directory import StateDirectory, state_directory

__all__ = ["ConfigHistory", "choose_at_start", "load_at_start", "load_generation", "refusal_at_start"]


def load_at_start(options: Options, *, read_only: bool = False) -> LoadedConfig:
    """Return the configuration to start with: that of the files, unless their state holds them back."""
    return choose_at_start(options, state_directory(options, read_only=read_only), load)


def choose_at_start(options: Options, directory: StateDirectory, load: Load) -> LoadedConfig:
    """Follow `states.RULES`. With `--last-good`, files that would run are judged first."""
    files = load(options, known=KnownBlocks())
    generations = Generations(directory, options.config_history)
    state, why = _saved_state(files.capture, generations)
    treatment = RULES[state].at_start
    if treatment is Treatment.RUN and not options.last_good:
        return files
    accepted = _last_accepted(generations, state)
    if accepted is None or (treatment is not Treatment.HOLD and accepted.digest == files.capture.digest):
        return files
    good = load_generation(options, generations, accepted.number, files, why, load)
    if good is None:
        return files
    if treatment is Treatment.HOLD:
        return replace(good, pinned=True)
    why = refusal_at_start(options, good, files)
    return replace(good, why=why) if why else files


def _last_accepted(generations: Generations, state: State) -> Generation | None:
    """That is the newest one, unless it was on trial, or an operator has chosen a number."""
    newest, pin = generations.newest(), generations.pin()
    pinned = None if pin is None else generations.find(pin.generation)
    if newest is None or pinned is None:
        return newest
    return pinned if state is State.ROLLED_BACK or pinned.digest != newest.digest else newest


def _saved_state(files: ConfigSnapshot, generations: Generations) -> tuple[State, str]:
    """Return the state in which the last daemon has left these files, and the reason."""
    edits = HeldEdits(generations.directory)
    edits.load()
    held, pin = edits.find(files), generations.pin()
    if held is not None and RULES[held.state].at_start is Treatment.HOLD:
        return held.state, held.summary
    if pin is not None and pin.digest in _possible_pin_digests(files, generations):
        why = f"an operator went back to generation {pin.generation}, and the files did not change since"
        return State.ROLLED_BACK, why
    return (State.EDITED, "") if held is None else (held.state, held.summary)


def refusal_at_start(options: Options, good: LoadedConfig, files: LoadedConfig) -> str:
    """Return why a start that judges the files runs `good` instead, or ""."""
    # The interfaces of a namespace are unknown until the daemon has entered it.
    is_elsewhere = options.namespace or files.settings.net_namespace
    verdict = judge(options, good, replace(files, references=()) if is_elsewhere else files, is_start=True)
    return str(verdict.pending or verdict.refusal)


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
        self.held = HeldEdits(directory)
        self.current: Generation | None = None  # the running one
        self._directory = directory
        self._last: tuple[LoadedConfig, float, int] | None = None

    async def save(self, loaded: LoadedConfig, applied_at: float, fallback: int = 0) -> None:
        """Save the configuration that runs now. While it is on trial, a start runs generation `fallback`."""
        self._last = loaded, applied_at, fallback
        if self._directory and loaded.config is not None:
            add = partial(self._add_as_current, loaded, loaded.config, applied_at, fallback)
            await disk.start(self._directory.path, add, key=self).wait_async()

    def _add_as_current(self, loaded: LoadedConfig, config: Config, applied_at: float, fallback: int) -> None:
        """Run as one job, so that the number of the generation never comes from a listing that has failed."""
        with log.guard("the configuration history"):
            self.generations.set_pin(self._pin_for(loaded, fallback))
            self.current = self._add(loaded, config, applied_at)

    async def mark_failed(self, generation: Generation) -> None:
        mark = partial(self.generations.mark_failed, generation.number)
        await disk.start(self._directory.path, mark).wait_async()

    async def retry(self) -> None:
        if self.current is None and self._last is not None:
            await self.save(*self._last)

    def _pin_for(self, loaded: LoadedConfig, fallback: int) -> Pin | None:
        if fallback:
            return Pin(fallback, _pin_digest(loaded.capture, self._directory.path, {}))
        if loaded.instead_of is not None and loaded.pinned:
            return Pin(loaded.generation, _pin_digest(loaded.instead_of.capture, self._directory.path, {}))
        return None

    def _add(self, loaded: LoadedConfig, config: Config, applied_at: float) -> Generation | None:
        services = config.virtual_servers
        servers = sum(len(vs.real_servers) for vs in services)
        return self.generations.add(loaded.capture, applied_at, len(services), servers, loaded.origin)
