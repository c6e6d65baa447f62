"""The daemon's runtime without a process of its own: no signals, no fork, no kernel."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from keepalive_py import dataclasses
from keepalive_py.announcer.component import Announcer
from keepalive_py.checkers import REGISTRY
from keepalive_py.component import Component
from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY, BgpAnnouncer
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.config.schema.value_types import Script
from keepalive_py.daemon.assembly import Assembly
from keepalive_py.daemon.control_backend import ControlBackend
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.loading import LoadedConfig, read_recorded
from keepalive_py.daemon.runtime import DaemonRuntime
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.health.events import Event
from keepalive_py.notify.scripts import Launch, Running
from keepalive_py.probing import Engine
from keepalive_py.probing.subscriptions import OnVerdict, Probes
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory, state_directory
from keepalive_py.system.systemd import ServiceNotifier
from keepalive_py.testing.clock import VirtualClock
from keepalive_py.testing.network import MemoryNetwork
from keepalive_py.testing.verdicts import ScriptedProbes, Verdicts

__all__ = ["InProcessDaemon", "InProcessEnvironment", "loaded"]


@dataclasses.dataclass
class InProcessEnvironment:
    """What replaces the host. `clock` None: real time; `verdicts` None: checks use sockets."""

    directory: Path
    dataplane: MemoryDataplane = dataclasses.field(default_factory=MemoryDataplane)
    network: MemoryNetwork = dataclasses.field(default_factory=MemoryNetwork)
    clock: VirtualClock | None = None
    verdicts: Verdicts | None = None
    scripts: list[str] = dataclasses.field(default_factory=list)
    on_events: Callable[[Sequence[Event]], None] = lambda events: None


def loaded(
    options: Options, known: KnownBlocks | None = None, capture: ConfigSnapshot | None = None
) -> LoadedConfig:
    """Load the configuration without script security: check scripts run as the user of the test."""
    config, capture = read_recorded(options, capture, known or KnownBlocks())
    return LoadedConfig(
        config.config,
        config.diagnostics,
        files=config.files,
        watched=config.watched,
        known=config.known,
        capture=capture,
    )


class InProcessDaemon(DaemonRuntime):
    """The daemon between `begin` and `end`; calls take the place of signals."""

    def __init__(self, options: Options, environment: InProcessEnvironment, ready: LoadedConfig) -> None:
        self.environment = environment
        files = paths(options, ready.settings)
        if options.control is None:  # the default path is that of the host's daemon
            files = dataclasses.replace(files, control=None)
        super().__init__(options, self._adapt_loaded(ready), files, ServiceNotifier({}))
        self.state = state_directory(options, {})

    def _adapt_loaded(self, loaded_config: LoadedConfig) -> LoadedConfig:
        if loaded_config.config is None:
            return loaded_config
        return dataclasses.replace(loaded_config, config=self._adapt(loaded_config.config))

    def _adapt(self, config: Config) -> Config:
        """Create the announcer's uplinks, and have it write to the directory of the test."""
        blocks: list[Any] = []
        for block in config.extensions.get("bgp_announcer", ()):
            if isinstance(block, BgpAnnouncer):
                for uplink in block.uplinks:
                    if uplink.interface not in self.environment.network.links():
                        self.environment.network.set_link(uplink.interface, kind="")
                if block.state_directory == STATE_DIRECTORY:
                    directory = str(self.environment.directory / "announcer")
                    block = dataclasses.replace(block, state_directory=directory)
            blocks.append(block)
        if not blocks:
            return config
        return dataclasses.replace(config, extensions={**config.extensions, "bgp_announcer": tuple(blocks)})

    def set_config(self, path: Path, text: str | None = None) -> None:
        """Use another file from the next reload on, after writing `text` to it."""
        if text is not None:
            path.write_text(text)
        self.reloader.options = dataclasses.replace(self.reloader.options, config_file=str(path))

    async def begin(self) -> None:
        await self.build()
        await self.start()

    async def end(self) -> None:
        await self.stop()

    async def build(self) -> None:
        await super().build()
        assert self.assembly is not None
        announcer = self.assembly.components.get(Announcer)
        announcer.open_kernel = lambda: self.environment.network
        self.assembly.components.add(EventRecorder(self.environment))

    @property
    def backend(self) -> ControlBackend:
        assert self.assembly is not None
        return self.assembly.backend

    def starts_vrrp_only(self) -> bool:
        return False

    def assembly_class(self) -> type[Assembly]:
        environment = self.environment

        class InProcessAssembly(Assembly):
            @staticmethod
            async def open_dataplane(config: Config, options: Options, state: StateDirectory) -> Dataplane:
                return environment.dataplane

            def create_probes(self, engine: Engine, on_verdict: OnVerdict) -> Probes:
                if environment.verdicts is None:
                    return super().create_probes(engine, on_verdict)
                return ScriptedProbes(engine, REGISTRY, on_verdict, environment.verdicts)

        return InProcessAssembly

    def create_engine(self) -> Engine:
        clock = asyncio.get_running_loop().time
        return Engine(
            registry=REGISTRY,
            on_error=log.checker_error,
            clock=clock,
            share=self.environment.verdicts is None,
        )

    def create_launcher(self, engine: Engine) -> Launch:
        return self.launch

    def launch(self, script: Script, ended: Callable[[], None]) -> Running:
        """Record a notify script without running it."""
        self.environment.scripts.append(script.command)
        asyncio.get_running_loop().call_soon(ended)
        return FakeProcess()

    def load_config(
        self, options: Options, capture: ConfigSnapshot | None = None, known: KnownBlocks | None = None
    ) -> LoadedConfig:
        return self._adapt_loaded(loaded(options, known, capture))


class EventRecorder(Component):
    """Passes all events to the test."""

    name = "event recorder"

    def __init__(self, environment: InProcessEnvironment) -> None:
        self.environment = environment

    def on_events(self, events: Sequence[Event]) -> None:
        self.environment.on_events(events)


class FakeProcess:
    """A script that was not run."""

    def kill(self, number: signal.Signals) -> None:
        """Do nothing."""
