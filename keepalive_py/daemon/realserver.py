"""`keepalive-py --role realserver`: the daemon of a real server.

It keeps the kernel modules of the `toa` block loaded, which read the client's address from a TCP option, and
answers the load balancer's checks of them. HUP reloads, TERM and INT stop.
"""

from __future__ import annotations

import asyncio
import signal
from typing import Final

from keepalive_py.client_address.agent import Agent
from keepalive_py.client_address.component import ModuleManager, block_of
from keepalive_py.client_address.load_errors import ModuleRefused
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.file_watch import FileWatch
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.system import log, log_setup
from keepalive_py.system.state_directory import state_directory
from keepalive_py.system.systemd import ServiceNotifier

__all__ = ["RealServer"]

EXIT_OK: Final = 0
EXIT_CONFIG: Final = 2  # after which the unit does not restart the agent


class RealServer:
    """One run of the daemon, from the first configuration to the exit status.

    `ready` is the loaded configuration that runs. Each successful reload replaces it.
    """

    def __init__(self, options: Options, ready: LoadedConfig, systemd: ServiceNotifier) -> None:
        self.options = options
        self.ready = ready
        self.systemd = systemd
        self.stopping = asyncio.Event()
        self.reload_requested = asyncio.Event()
        self.modules = ModuleManager(state_directory(options), self.report_status)
        self.agent = Agent(self.modules)
        self.watch: FileWatch | None = None

    async def run(self) -> int:
        if why := self.missing_trust(self.ready):
            log.event(f"Cannot run the configuration: {why}", is_error=True)
            return EXIT_CONFIG
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(log.on_loop_exception)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self.stopping.set)
        loop.add_signal_handler(signal.SIGHUP, self.reload_requested.set)
        if self.options.watch:
            self.watch = FileWatch(self.reload_requested.set, log.event)
        await self.configure(self.ready)
        await self.modules.wait_checked()
        self.systemd.ready()
        self.report_status()
        log.info("Startup complete")
        tasks = [loop.create_task(self.serve_reloads()), loop.create_task(self.notify_watchdog())]
        await self.stopping.wait()
        self.systemd.stopping()
        log.info("Stopping")
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self.watch is not None:
            self.watch.close()
        await self.agent.close()
        await self.modules.close()
        return EXIT_OK

    def missing_trust(self, loaded: LoadedConfig) -> str:
        """Return why the configuration cannot run for lack of `trust`, or ""."""
        assert loaded.config is not None
        try:
            self.modules.require_trust(loaded.config)
        except ModuleRefused as refused:
            return str(refused)
        return ""

    async def configure(self, ready: LoadedConfig) -> None:
        assert ready.config is not None
        self.ready = ready
        block = block_of(ready.config)
        if block is None:
            log.event("There is no toa block in the configuration: nothing to do")
        elif not block.listen:
            log.event("toa has no listen address: load balancers cannot check the modules")
        if self.watch is not None:
            # A file that has changed or vanished since the reading began causes another reload.
            self.watch.configure(ready.watched, read=ready.begun, files=ready.files)
            self.watch.on_applied(ready.files)  # if one of them vanishes, that reload waits for its return
        await self.modules.configure(ready.config)
        await self.agent.listen(() if block is None else block.listen)

    async def serve_reloads(self) -> None:
        while True:
            await self.reload_requested.wait()
            self.reload_requested.clear()
            self.systemd.reloading()
            log.info("Reloading ...")
            with log.attempt("reload"):
                await self.reload()
            self.systemd.ready()

    async def reload(self) -> None:
        try:
            log_setup.OUTPUTS.reopen()
        except OSError as error:
            log.event(f"Unable to reopen {self.options.log_file}: {error.strerror}")
        # Record the files' state before reading them, so that a change during the reload causes another
        # reload.
        if self.watch is not None:
            self.watch.mark()
        loaded = await asyncio.to_thread(load, self.options)
        log.log_diagnostics(loaded.diagnostics)
        if self.watch is not None:
            # If these files are refused, the operator corrects them next, also a newly included one.
            self.watch.configure((*loaded.watched, *self.ready.watched), loaded.begun)
        if why := validate_reload(self.options, self.ready, loaded).refusal or self.missing_trust(loaded):
            log.info(f"Cannot apply the configuration: {why}; correct that, or restart")
            log.event("Reload refused, the running configuration stays", kind="reload_refused", is_error=True)
            return
        await self.configure(loaded)
        await self.modules.wait_checked()
        log.info("Reload complete")

    async def notify_watchdog(self) -> None:
        interval = self.systemd.watchdog_interval
        while interval:
            self.systemd.alive()
            await asyncio.sleep(interval)

    def report_status(self) -> None:
        states = self.modules.states.values()
        parts = [f"{state.name}: {state.word()}" for state in states]
        parts += [f"critical: {state.trust_problem}" for state in states if state.trust_problem]
        self.systemd.status("; ".join(parts))
