"""The daemon's runtime without a process of its own: no signals, no fork, and a simulated host."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.daemon.control_backend import ControlBackend
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.history import ConfigHistory
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.runtime import DaemonRuntime
from keepalive_py.health.events import Event
from keepalive_py.system.registry import ProblemRegistry
from keepalive_py.system.state_directory import state_directory
from keepalive_py.system.systemd import ServiceNotifier
from keepalive_py.testing.checkout import ConfigSource, Values
from keepalive_py.testing.host import InProcessEnvironment, SimulatedHost, loaded
from keepalive_py.testing.reading import load_for_start, load_runnable
from keepalive_py.testing.records import RecordingEventLog

__all__ = ["InProcessDaemon", "InProcessEnvironment", "load_runnable", "loaded"]


class InProcessDaemon(DaemonRuntime):
    """The real daemon's runtime, inside the test's event loop.

    `begin` starts it, and `end` stops it as SIGTERM would. An instance runs only once; `successor` creates
    the one for a restart. `environment` is the simulated node, with its directory, network and dataplane.
    """

    def __init__(self, options: Options, environment: InProcessEnvironment, ready: LoadedConfig) -> None:
        self.environment = environment
        self.simulated_host = host = SimulatedHost(environment)
        for path in filter(None, (options.state_directory, options.control)):
            environment.sandbox.add_path(path)
        if options.snmp and not environment.confinement.may_reach_snmp(options.snmp_socket):
            options = replace(options, snmp=False)
        ready = host.confine(ready)  # makes the configuration safe to run in a test
        files = paths(options, ready.settings)
        # The file whose existence signals a running reload moves into the test's directory.
        flag = str(environment.directory / Path(files.reload_flag).name)
        # The default socket belongs to the host's real daemon, so only a named one is opened.
        control = None if options.control is None else files.control
        files = replace(files, control=control, vrrp_pid="", reload_flag=flag)  # "": no pid file
        # Each daemon gets its own registry of problems, because several can run in one process.
        self.conditions = ProblemRegistry()
        with self.conditions.use():
            super().__init__(options, ready, files, ServiceNotifier({}), host)
            # The empty environment keeps the daemon from using a state directory that systemd has given to
            # the test's process.
            self.state = state_directory(options, {})
            # A function, because `Daemon.kill` replaces the records.
            self.event_log = RecordingEventLog(lambda: environment.records)
            self.history = ConfigHistory(self.state, options.config_history, options.config_id)
        # The simulated programs look up the tracked scripts and processes there.
        environment.programs.config = self.running.config

    def set_config(self, path: Path, text: str | None = None) -> None:
        """Use another file from the next reload on, after writing `text` to it."""
        if text is not None:
            path.write_text(text)
        self.set_source(path, None)

    def set_source(self, config: ConfigSource | None, values: Values | None) -> None:
        """Use another file, text or values from the next reload on."""
        options = self.environment.checkout.next_options(self.reloader.options, config, values)
        self.options = self.reloader.options = options

    def successor(self, environment: InProcessEnvironment) -> InProcessDaemon:
        """Return the daemon for the next start, which reads the file again. Raises ConfigError."""
        return InProcessDaemon(
            self.options, environment, load_for_start(self.options, environment.checkout, strict=False)
        )

    async def begin(self) -> None:
        self.environment.cancel_withdrawal()
        self.environment.network.machine.observers.append(self.simulated_host.on_machine_change)
        # Create the links, addresses and backends that the configuration expects.
        await self.simulated_host.provide(self.running.config)
        await self.build()
        assert self.assembly is not None
        self.assembly.components.add(HostComponent(self.simulated_host))
        await self.run_boundary_script("startup")
        await self.start()
        self.start_loop(self.life_cycle.run, "reload")

    async def end(self) -> None:
        await self.stop()
        observers = self.environment.network.machine.observers
        observers[:] = [
            observer for observer in observers if observer != self.simulated_host.on_machine_change
        ]

    @property
    def backend(self) -> ControlBackend:
        assert self.assembly is not None
        return self.assembly.backend

    def starts_vrrp_only(self) -> bool:
        """Make `build` create the `assembly` of all parts even for VRRP alone, because `begin` needs it."""
        return False


class HostComponent(Component):
    """A component that passes each configuration and each event of the daemon to the simulated host."""

    name = "event recorder"

    def __init__(self, host: SimulatedHost) -> None:
        self._host = host

    async def prepare(self, config: Config) -> None:
        await self._host.provide(config)

    async def prepare_pools(self, change: PoolChange) -> None:
        await self._host.provide(change.config)

    def on_events(self, events: Sequence[Event]) -> None:
        self._host.environment.records.add_events(events)
