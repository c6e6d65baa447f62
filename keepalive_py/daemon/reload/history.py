"""The configurations that ran before, kept in the state directory; and the choice of the one to start
with."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.generations import Generation, Generations, Pin
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.daemon.reload.reload_checks import new_problems, removal_limit_exceeded
from keepalive_py.dataclasses import replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory, state_directory

if TYPE_CHECKING:
    from keepalive_py.plan.fwmarks import FwmarkAllocation
    from keepalive_py.plan.table import ServiceKey

__all__ = ["ConfigHistory", "Load", "load_at_start", "load_generation"]


class Load(Protocol):
    """Loads the files or a saved configuration, as `loading.load` does."""

    def __call__(
        self, options: Options, capture: ConfigSnapshot | None = None, known: KnownBlocks | None = None
    ) -> LoadedConfig: ...


def load_at_start(options: Options, *, read_only: bool = False) -> LoadedConfig:
    """Return the configuration to start with: that of the files, unless an older one must replace it.

    That is the case if an operator went back to it and the files did not change since, or if the files are
    broken and `--last-good` is set."""
    loaded = load(options, known=KnownBlocks())
    generations = Generations(state_directory(options, read_only=read_only), options.config_history)
    pin = generations.pin()
    if pin is not None and pin.digest == loaded.capture.digest:
        why = f"an operator went back to generation {pin.generation}, and the files did not change since"
        pinned = load_generation(options, generations, pin.generation, loaded, why)
        return loaded if pinned is None else replace(pinned, pinned=True)
    newest = generations.newest() if options.last_good else None
    if newest is None or newest.digest == loaded.capture.digest:
        return loaded
    good = load_generation(options, generations, newest.number, loaded, "")
    if good is None:
        return loaded
    why = new_problems(options, good, loaded) or str(removal_limit_exceeded(options, good, loaded) or "")
    return replace(good, why=why) if why else loaded


def load_generation(
    options: Options, generations: Generations, number: int, files: LoadedConfig, why: str, load: Load = load
) -> LoadedConfig | None:
    """Return generation `number` to run instead of `files`; None if it cannot be used."""
    snapshot = generations.texts(number)
    if snapshot is None:
        return None
    loaded = load(options, snapshot)
    if loaded.config is None:
        return None
    watched = tuple(dict.fromkeys((*files.watched, *loaded.watched)))
    return replace(loaded, generation=number, instead_of=files, why=why, watched=watched, begun=files.begun)


class ConfigHistory:
    """Saves each configuration that runs, and which IPVS services are ours. Without a state directory it does
    nothing."""

    def __init__(self, directory: StateDirectory, max_generations: int) -> None:
        self.generations = Generations(directory, max_generations)
        self.current: Generation | None = None  # the running one
        self._directory = directory

    def read_owned(self) -> list[ServiceKey]:
        """Return the IPVS services of the last process: those that are not configured any more are
        removed."""
        from keepalive_py.dataplane.service_ownership import owned_before

        return owned_before(self._directory) if self._directory else []

    async def save_owned(self, *configs: Config, fwmarks: FwmarkAllocation) -> None:
        """Remember the services of these configurations as ours."""
        from keepalive_py.dataplane.service_ownership import keys_of, remember_owned

        if self._directory:
            await asyncio.to_thread(lambda: remember_owned(self._directory, keys_of(*configs, marks=fwmarks)))

    def clear_owned(self) -> None:
        from keepalive_py.dataplane.service_ownership import remember_owned

        if self._directory:
            remember_owned(self._directory, ())

    async def save(self, loaded: LoadedConfig, applied_at: float, fwmarks: FwmarkAllocation | None) -> None:
        """Save the configuration that runs now. `fwmarks` is None without a load balancer."""
        if self._directory and loaded.config is not None:
            with log.guard("the configuration history"):
                if fwmarks is not None:
                    await self.save_owned(loaded.config, fwmarks=fwmarks)
                self.current = await asyncio.to_thread(self._add, loaded, loaded.config, applied_at)

    def _add(self, loaded: LoadedConfig, config: Config, applied_at: float) -> Generation | None:
        files = loaded.instead_of
        pinned = loaded.pinned and files is not None
        self.generations.set_pin(Pin(loaded.generation, files.capture.digest) if pinned and files else None)
        services = config.virtual_servers
        servers = sum(len(vs.real_servers) for vs in services)
        return self.generations.add(loaded.capture, applied_at, len(services), servers, loaded.origin)
