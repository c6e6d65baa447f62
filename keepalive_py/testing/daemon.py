"""A daemon inside the test's process, on a table in memory."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Hashable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, TypeVar

from keepalive_py import dataclasses
from keepalive_py.aliases.names import VIP_STATES
from keepalive_py.aliases.python import word
from keepalive_py.announcer.component import Announcer
from keepalive_py.config.tools.render import SourceLines, render_text
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.options import Options
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.errors import ConfigError
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.events import Event
from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.verdict import Reason, Verdict
from keepalive_py.probing.reactor import TICK
from keepalive_py.sources.files import FileSystem
from keepalive_py.testing.clock import VirtualClock
from keepalive_py.testing.events import RecordedEvent, format_criteria, recorded_event
from keepalive_py.testing.expectations import Expectations
from keepalive_py.testing.in_process import InProcessDaemon, InProcessEnvironment, loaded
from keepalive_py.testing.network import MemoryNetwork
from keepalive_py.testing.servers import RUNNING_SERVERS
from keepalive_py.testing.verdicts import Verdicts

__all__ = ["Daemon", "run_daemon"]

T = TypeVar("T")

CONFIG_FILE: Final = "given.conf"  # for a configuration that is given as text


class Daemon(Expectations):
    """A running daemon. Created by `run_daemon`, or by the fixtures `mock_daemon` and `live_daemon`."""

    def __init__(self, runtime: InProcessDaemon, environment: InProcessEnvironment) -> None:
        self.runtime = runtime
        self.environment = environment
        self.events: list[RecordedEvent] = []
        self._start_time = asyncio.get_running_loop().time()
        environment.on_events = self._record_events

    @property
    def balancer(self) -> LoadBalancer:
        return self.runtime.balancer

    @property
    def announcer(self) -> Announcer:
        return self.runtime.components.get(Announcer)

    @property
    def dataplane(self) -> MemoryDataplane:
        return self.environment.dataplane

    @property
    def network(self) -> MemoryNetwork:
        """The links and addresses of the host, as the announcer sees them."""
        return self.environment.network

    @property
    def scripts(self) -> list[str]:
        """The commands of the notify scripts that were due. None of them was run."""
        return self.environment.scripts

    # Time.

    @property
    def is_real_time(self) -> bool:
        return self.environment.clock is None

    @property
    def clock(self) -> VirtualClock:
        """The virtual clock. Raises RuntimeError if the daemon has none."""
        if self.environment.clock is None:
            raise RuntimeError("this daemon runs in real time: give it a clock")
        return self.environment.clock

    async def advance(self, seconds: float) -> None:
        """Let virtual time pass; see VirtualClock.advance."""
        await self.clock.advance(seconds)

    async def wait_synced(self) -> None:
        """Wait until the table is as configured, or every change was tried."""
        if self.environment.clock is not None:
            await self.environment.clock.settle()
        await self.balancer.writer.wait_synced()

    async def _run(self, work: Awaitable[T]) -> T:
        clock = self.environment.clock
        return await (work if clock is None else clock.run(work))

    # Results of checks.

    def set_results(
        self,
        server: str,
        *results: Verdict | Reason | str,
        service: str | None = None,
        check: str | None = None,
    ) -> None:
        """Set how the next runs of the checks of a real server end. The last result lasts.

        A result is a Verdict, a Reason, its value ("refused", "timeout", …) or "passed". `server` and
        `service` are ADDRESS:PORT, `check` is a kind such as TCP_CHECK; the default is every check of the
        server. Raises LookupError if there is no such check, RuntimeError if the checks of this daemon use
        sockets.
        """
        if self.environment.verdicts is None:
            raise RuntimeError("the checks of a live daemon use real sockets: change the servers instead")
        self.environment.verdicts.set_results(self.checks(server, service, check), *results)

    def fail(self, server: str, reason: Reason | str = Reason.REFUSED, **which: str) -> None:
        """Let the checks of a real server fail from their next run on."""
        self.set_results(server, reason, **which)

    def recover(self, server: str, **which: str) -> None:
        """Let the checks of a real server pass from their next run on."""
        self.set_results(server, "passed", **which)

    async def check_now(self, server: str, service: str | None = None, check: str | None = None) -> None:
        """Run these checks at once. A virtual clock advances by one tick of the engine, 10 ms."""
        engine, probes = self.balancer.engine, self.balancer.probes
        for checker in self.checks(server, service, check):
            if checker in probes.subscriptions:
                engine.run_now(probes.subscriptions[checker])
        if self.environment.clock is not None:
            await self.advance(TICK)

    def checks(self, server: str, service: str | None = None, check: str | None = None) -> list[CheckerState]:
        """Return the states of checks. Raises LookupError if there are none."""
        servers = [(state.vs, real) for state in self.balancer.services for real in state.servers]
        checkers = [
            checker
            for vs, real in servers
            if service in (None, str(vs.endpoint), vs_name(vs))
            and server in (str(real.rs.endpoint), rs_name(vs, real.rs.endpoint))
            for checker in real.checkers
            if check in (None, checker.config.KIND)
        ]
        if not checkers:
            criteria = format_criteria({"real server": server, "of service": service, "with a": check})
            names = ", ".join(sorted({str(real.rs.endpoint) for _, real in servers}))
            raise LookupError(f"no check of {criteria}; real servers: {names or 'none'}")
        return checkers

    # State.

    async def table(self) -> dict[str, dict[str, int]]:
        """Return the weights by service and real server: {"TCP 192.0.2.10:80": {"10.0.0.1:80": 1}}."""
        await self.wait_synced()
        return {
            str(key): {str(name): destination.weight for name, destination in service.destinations.items()}
            for key, service in (await self.dataplane.read()).items()
        }

    async def announcements(self) -> dict[str, str]:
        """Return the state of each virtual address: `announced`, `draining` or `not_announced`, as a routing
        daemon sees it by the interface of the address."""
        await self.wait_synced()
        task = self.announcer.task
        if task is None:
            return {}
        states = {task.block.interface: "announced", task.block.drain_interface: "draining"}
        return {
            str(address): next(
                (states[link] for link in self.network.links_with(address) if link in states),
                word("not_announced", VIP_STATES),
            )
            for address in task.vips.policies
        }

    def _record_events(self, events: Iterable[Event]) -> None:
        self.events += [recorded_event(event, self._start_time) for event in events]

    # Start, reload, stop.

    async def start(self) -> None:
        await self._run(self.runtime.begin())
        if self.environment.clock is not None:
            self.environment.clock.busy.append(self._pending_probes)

    async def reload(self, config: str | os.PathLike[str] | None = None) -> bool:
        """Reload the file, another file (a path) or a text. Returns False if the configuration was rejected
        and the running one stays."""
        if isinstance(config, str):
            self.runtime.set_config(self.environment.directory / CONFIG_FILE, config)
        elif config is not None:
            self.runtime.set_config(Path(config))
        reloads = self.balancer.statistics.reloads
        await self._run(self.runtime.reloader.reload())
        await self.wait_synced()
        return self.balancer.statistics.reloads > reloads

    async def stop(self) -> None:
        """Stop as at SIGTERM. Has no effect on a stopped daemon."""
        if not self.balancer.writer.closed:
            await self._run(self.runtime.end())
        clock = self.environment.clock
        if clock is not None and self._pending_probes in clock.busy:
            clock.busy.remove(self._pending_probes)

    def _pending_probes(self) -> Iterable[Hashable]:
        """Yield the probes for which the kernel or another process has still to do something."""
        for target, source in self.balancer.engine.running_endpoints():
            address = ("", 0) if target is None else (str(target.address), target.port)
            if not any(server.withholds_reply(source, address) for server in RUNNING_SERVERS):
                yield address, source


@asynccontextmanager
async def run_daemon(
    config: str | os.PathLike[str],
    *,
    sockets: bool = True,
    clock: VirtualClock | None = None,
    directory: Path | None = None,
    dataplane: MemoryDataplane | None = None,
    network: MemoryNetwork | None = None,
    options: Options | None = None,
    strict: bool = True,
) -> AsyncIterator[Daemon]:
    """Run a daemon in this process until the end of the block. `config` is a text, or the path of a file.

    `sockets` False: checks use no sockets and return what `Daemon.set_results` set. `clock` None: real
    time. `dataplane`: for example the one that an earlier daemon left. Scripts of checks run as the user of
    the test, without script security; notify scripts do not run. Raises ConfigError for a configuration
    with errors, with `strict` False only if it cannot be run.
    """
    with tempfile.TemporaryDirectory(prefix="keepalive-") as temporary:
        environment = InProcessEnvironment(
            directory or Path(temporary),
            dataplane or MemoryDataplane(),
            network or MemoryNetwork(),
            clock,
            None if sockets else Verdicts(),
        )
        path = environment.directory / CONFIG_FILE if isinstance(config, str) else Path(config)
        if isinstance(config, str):
            path.write_text(config)
        daemon = Daemon(load_daemon(path, environment, options or Options(), strict=strict), environment)
        await daemon.start()
        try:
            yield daemon
        finally:
            await daemon.stop()


def load_daemon(
    path: Path, environment: InProcessEnvironment, options: Options, *, strict: bool
) -> InProcessDaemon:
    """Read the configuration. Raises ConfigError with all errors."""
    options = dataclasses.replace(options, config_file=str(path), dump_dir=str(environment.directory))
    config = loaded(options)
    if config.config is None or (strict and config.errors):
        lines = SourceLines(FileSystem())
        text = "\n".join(render_text(error, lines) for error in config.errors)
        raise ConfigError(text or f"there is no configuration in {path}")
    return InProcessDaemon(options, environment, config)
