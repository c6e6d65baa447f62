"""Start the daemon, handle its signals, and stop it.

| signal | effect |
|---|---|
| HUP | reload; another one during a reload causes one more |
| TERM, INT | stop |
| USR1 | dump configuration and state |
| USR2 | dump the statistics |
| RTMIN+2 | dump both as JSON |
| RTMAX-1 | dump the statistics, then clear those of VRRP |
| RTMIN+10 | continue as the program that is installed now |
"""

from __future__ import annotations

import asyncio
import errno
import importlib
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, cast

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.control.event_log import EventLog
from keepalive_py.control.service import ControlService
from keepalive_py.daemon.balancer.late_balancer import LateBalancer
from keepalive_py.daemon.components import Components, create_components
from keepalive_py.daemon.late_backend import LateBackend
from keepalive_py.daemon.needs import needs_balancer, needs_features
from keepalive_py.daemon.on_demand import Dbus, Snmp
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import Paths
from keepalive_py.daemon.reload.config_requests import ConfigRequests
from keepalive_py.daemon.reload.config_watch import ConfigWatch
from keepalive_py.daemon.reload.history import ConfigHistory
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.daemon.stored_data import StoredData
from keepalive_py.daemon.upgrade_requests import UpgradeRequests
from keepalive_py.errors import KeepaliveError
from keepalive_py.notify.boundary_scripts import run_boundary_script
from keepalive_py.notify.launcher import NotifyLauncher, ScriptCredentials
from keepalive_py.notify.notifier import Notifier
from keepalive_py.notify.scripts import Launch
from keepalive_py.notify.security import account
from keepalive_py.probing import Engine
from keepalive_py.probing.ring import open_ring
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import log, upgrade
from keepalive_py.system.gc_control import gc_frozen_after
from keepalive_py.system.orphans import reap_orphans
from keepalive_py.system.state_directory import state_directory
from keepalive_py.system.systemd import ServiceNotifier
from keepalive_py.system.tasks import cancel_and_wait
from keepalive_py.vrrp.component import VrrpOptions

if TYPE_CHECKING:
    from keepalive_py.control.backend import Backend
    from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
    from keepalive_py.daemon.control_backend import ControlBackend
    from keepalive_py.daemon.status.context import SnapshotContext
    from keepalive_py.daemon.status.dump_files import DumpFiles
    from keepalive_py.daemon.table_claim import TableClaim
    from keepalive_py.dataplane.interface import Dataplane
    from keepalive_py.probing.subscriptions import OnVerdict, Probes

__all__ = ["DaemonRuntime"]

EXIT_OK, EXIT_FATAL, EXIT_PERMISSION = 0, 1, 4
NOT_PERMITTED: Final = {errno.EPERM, errno.EACCES}
SIGNAL_JSON: Final = signal.SIGRTMIN + 2
SIGNAL_CLEAR: Final = signal.SIGRTMAX - 1
# Imported before the load balancer exists: an import can fail, and must not leave it half started.
BALANCER_MODULES: Final = (
    "daemon.balancer.assembly", "dataplane.service_ownership", "health.messages.event_fields",
    "health.messages.event_messages", "probing.probe",
)  # fmt: skip
DBUS_METHODS: Final = {
    "PrintData": signal.SIGUSR1, "PrintStats": signal.SIGUSR2, "PrintStatsClear": SIGNAL_CLEAR,
    "ReloadConfig": signal.SIGHUP,
}  # fmt: skip


class DaemonRuntime:
    """One run of the daemon, from the first configuration to the exit status."""

    engine: Engine  # these exist after `build`
    late_balancer: LateBalancer
    components: Components
    reloader: Reloader

    def __init__(
        self, options: Options, loaded: LoadedConfig, paths: Paths, systemd: ServiceNotifier
    ) -> None:
        self.options = options
        self.running = RunningConfig(loaded)
        self.paths = paths
        self.systemd = systemd
        self.started_at = time.time()
        self.credentials = ScriptCredentials(loaded.policy)
        self.state = state_directory(options)
        self.history = ConfigHistory(self.state, options.config_history)
        self.stopping = asyncio.Event()
        self.reload_requested = asyncio.Event()
        self.upgrades = UpgradeRequests(self.stopping)
        self.claim: TableClaim | None = None
        self.tasks: list[asyncio.Task[None]] = []
        self.event_log = EventLog()
        self.is_built = False
        self.dump_files: DumpFiles | None = None  # after the first dump

    async def run(self) -> int:
        """Run until a signal ends the daemon. Returns the exit status."""
        self.handle_signals()
        try:
            await self.build()
            await self.run_boundary_script("startup")
            with gc_frozen_after():
                await self.reloader.start()
        except (KeepaliveError, OSError) as error:
            log.logger.error(f"IPVS: Can't initialize ipvs: {error}")
            number = getattr(error, "errno", None)
            self.systemd.failed(number or 1)
            return EXIT_PERMISSION if number in NOT_PERMITTED else EXIT_FATAL
        self.start_task(self.reloader.run(), "reload")
        self.start_task(self.upgrades.serve(self.reloader, self.wait_turn, self.components), "upgrade")
        self.start_task(self.notify_watchdog(), "watchdog")
        self.start_task(reap_orphans(), "orphans")
        if self.options.dump_config:
            self.dump(lambda files: files.log_vrrp())
        log.info("Startup complete")
        await self.stopping.wait()
        await self.stop()
        if self.upgrades.is_accepted:
            self.systemd.give_back()
            return upgrade.EXIT_UPGRADE
        return EXIT_OK

    # ------------------------------------------------------------ parts

    async def build(self) -> None:
        """Create the parts of the daemon. Raises KeepaliveError, OSError if the dataplane does not open."""
        engine = self.engine = self.create_engine()
        engine.attach(asyncio.get_running_loop())
        components = self.components = Components()
        balancer = self.late_balancer = LateBalancer(
            self.running, components, self.history, self.needs_balancer, self.create_balancer,
            self.add_balancer,
        )  # fmt: skip
        watch = ConfigWatch(self.reload_requested.set, enabled=self.options.watch)
        self.reloader = Reloader(
            self.options, self.running, balancer, self.event_log, components, self.history, watch,
            self.load_config, self.credentials, self.systemd, self.reload_requested, self.paths.reload_flag,
        )  # fmt: skip
        notifier = Notifier(self.create_launcher(engine), account, log.warning, time.time)
        vrrp_options = VrrpOptions(
            self.state,
            self.paths.vrrp_pid,
            lambda: self.upgrades.is_accepted or self.options.keep_vips,
            lambda: self.upgrades.is_accepted,
            self.options.log_detail > 0,
        )
        self.requests = ConfigRequests(self.reloader)
        backend = cast("Backend", LateBackend(self.event_log, lambda: self.backend, balancer.require))
        control = ControlService(
            backend, self.paths.control, log.warning, log.internal_error, self.options.control_group
        )
        handlers = self.signal_handlers()
        components.add(
            *create_components(
                self.event_log, engine.launcher, notifier, self.state, self.reload_requested.set, vrrp_options
            ),
            Snmp(self.context, self.options),
            Dbus(components, {name: handlers[number] for name, number in DBUS_METHODS.items()}),
            watch,
            StoredData(self.state, self.paths.control),
            # Last: webhooks report what the others do, and at a stop the API is the first to go.
            control,
        )
        await balancer.build()
        self.is_built = True

    @property
    def balancer(self) -> LoadBalancer:
        """For the parts that exist only with it."""
        assert self.late_balancer.present is not None
        return self.late_balancer.present

    def needs_balancer(self, config: Config) -> bool:
        return needs_balancer(config, self.state, self.options)

    async def create_balancer(self) -> LoadBalancer:
        from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
        from keepalive_py.daemon.table_claim import TableClaim

        for module in BALANCER_MODULES:
            importlib.import_module(f"keepalive_py.{module}")
        log.logger.use_structlog()
        log.logger.debug("Initializing ipvs")
        dataplane = await self.open_dataplane()
        if dataplane.name in ("ipvs", "nftables") and self.options.serve_checkers:
            self.claim = TableClaim(self.running.config.global_defs.net_namespace_ipvs, dataplane.name)
            await self.claim.start(self.running.config)
        return LoadBalancer(
            self.running,
            dataplane,
            self.engine,
            self.components.on_events,
            reconcile_interval=self.options.reconcile_interval,
            state=self.state,
            create_probes=self.create_probes,
            log_each_check=self.options.log_detail > 0,
            event_log=self.event_log,
        )

    def add_balancer(self, balancer: LoadBalancer) -> None:
        from keepalive_py.daemon.balancer.assembly import add_components

        self.reloader.claim = self.claim
        add_components(self.components, balancer, self.reloader)
        self.components.add_late(self.add_features, lambda config: needs_features(config, self.state))

    def context(self) -> SnapshotContext:
        from keepalive_py.daemon.status.context import SnapshotContext

        return SnapshotContext(self.balancer, self.components, self.started_at)

    async def require_context(self) -> SnapshotContext:
        await self.late_balancer.require()
        return self.context()

    def add_features(self) -> None:
        from keepalive_py.daemon.features import add_features

        add_features(self.components, self.balancer, self.state, self.requests)

    @cached_property
    def backend(self) -> ControlBackend:
        from keepalive_py.daemon.control_backend import ControlBackend, config_source

        backend = ControlBackend(self.balancer, self.components, self.requests, self.started_at)
        backend.config_source = config_source(self.options)
        backend.webhooks = self.components.get(ControlService).status
        return backend

    async def wait_turn(self) -> None:
        """Return when no other node of the cluster is upgraded."""
        if "cluster" in self.running.config.extensions:
            from keepalive_py.cluster.component import ClusterComponent

            await self.components.get(ClusterComponent).wait_turn()

    async def open_dataplane(self) -> Dataplane:
        from keepalive_py.daemon.balancer.assembly import open_dataplane

        return await open_dataplane(self.running.config, self.options, self.state)

    def create_engine(self) -> Engine:
        return Engine(
            registry=REGISTRY,
            on_error=log.checker_error,
            resolve=self.credentials,
            ring=open_ring(self.options.probe_engine, log.warning),
        )

    def create_probes(self, engine: Engine, on_verdict: OnVerdict) -> Probes:
        from keepalive_py.probing.subscriptions import Probes

        return Probes(engine, REGISTRY, on_verdict)

    def create_launcher(self, engine: Engine) -> Launch:
        return NotifyLauncher(engine, self.credentials).launch

    def load_config(
        self, options: Options, capture: ConfigSnapshot | None = None, known: KnownBlocks | None = None
    ) -> LoadedConfig:
        return load(options, capture, known)

    # ------------------------------------------------------------ signals

    def handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(log.on_loop_exception)
        for number, handler in self.signal_handlers().items():
            loop.add_signal_handler(number, handler)

    def signal_handlers(self) -> dict[int, Callable[[], None]]:
        return {
            signal.SIGHUP: self.reload_requested.set,
            signal.SIGTERM: self.stopping.set,
            signal.SIGINT: self.on_interrupt,
            signal.SIGUSR1: lambda: self.dump(lambda files: files.data()),
            signal.SIGUSR2: lambda: self.dump(lambda files: files.statistics()),
            SIGNAL_JSON: lambda: self.dump(lambda files: files.as_json()),
            SIGNAL_CLEAR: lambda: self.dump(lambda files: files.statistics(clears_vrrp=True)),
            upgrade.SIGNAL: self.upgrades.requested.set,
        }

    def on_interrupt(self) -> None:
        if not self.options.ignore_sigint:
            self.stopping.set()

    def dump(self, write: Callable[[DumpFiles], Awaitable[None]]) -> None:
        if self.is_built:  # otherwise the daemon is still starting
            from keepalive_py.daemon.status.dump_files import DumpFiles

            self.dump_files = self.dump_files or DumpFiles(
                self.running, self.components, self.require_context, self.paths, self.started_at
            )
            self.dump_files.start(write)

    async def notify_watchdog(self) -> None:
        """Tell systemd that the event loop and the table writer work."""
        interval = self.systemd.watchdog_interval
        while interval:
            if self.late_balancer.is_working:
                self.systemd.alive()
            await asyncio.sleep(interval)

    # ------------------------------------------------------------ stop

    async def stop(self) -> None:
        """Stop as keepalived does: first the real servers leave the table, then the services."""
        keep_table = self.options.keep_table or self.upgrades.is_accepted
        if self.claim is not None and not keep_table:
            keep_table = await self.claim.is_shared()
        if self.upgrades.is_accepted:
            self.systemd.reloading()
        else:
            self.systemd.stopping()
        log.info("Stopping")
        await cancel_and_wait(self.tasks)
        balancer = await self.late_balancer.settle()
        await self.components.release(keep_table=keep_table)
        if balancer is not None:
            self.components.on_events(await balancer.stop(keep_table=keep_table))
        await self.components.close(keep_table=keep_table)
        if balancer is not None and not keep_table:
            with log.guard("the list of our services"):
                self.history.clear_owned()
        with log.guard("the shutdown script"):
            await self.run_boundary_script("shutdown")
        if self.dump_files is not None:
            await self.dump_files.wait_written()
        await self.engine.close()
        if balancer is not None:
            await balancer.writer.dataplane.close()
        if self.claim is not None:
            self.claim.close()

    async def run_boundary_script(self, title: str) -> None:
        settings = self.running.config.global_defs
        script, timeout = settings.shutdown_script, settings.shutdown_script_timeout
        if title == "startup":
            script, timeout = settings.startup_script, settings.startup_script_timeout
        await run_boundary_script(self.engine, title, script, timeout)

    def start_task(self, work: Coroutine[Any, Any, None], name: str) -> None:
        self.tasks.append(asyncio.get_running_loop().create_task(work, name=name))
