"""The simulated host: what the daemon gets in place of `daemon.host.Host`.

The daemon does all that touches the machine through its `Host`. `SimulatedHost` overrides those methods with
the kit's fakes and recorders. Their state is in `InProcessEnvironment`, which outlives a restart of the
daemon.

No VRRP process is started: `SimulatedVrrpProcess` runs its core (`vrrp.core`) on a model of Linux.
"""

from __future__ import annotations

import asyncio
import math
import os
import shlex
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeVar

from aiohttp import ClientSession

from keepalive_py.announcer.grace import RESTART_TIME
from keepalive_py.announcer.left_addresses import LeftAddresses
from keepalive_py.announcer.routing.client import RoutingDaemonClient
from keepalive_py.bfd.speaker import Report
from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.operations import Checker
from keepalive_py.cluster.gateway import Gateway
from keepalive_py.config.blocks.bgp_announcer import RoutingDaemon
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.config.model import Mail as MailSettings
from keepalive_py.config.schema.value_types import Script
from keepalive_py.daemon.host import Host
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.candidate import Candidate, CandidateVersion
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.dataplane.capabilities import Capabilities
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.health.verdict import Reason
from keepalive_py.kernel.codecs.rtnetlink import AddressEntry
from keepalive_py.net import Address, Endpoint
from keepalive_py.notify.fifo import Fifo
from keepalive_py.notify.launcher import ScriptCredentials
from keepalive_py.notify.mail import MailMessage, SmtpFailed, server_address
from keepalive_py.notify.scripts import Launch, Running
from keepalive_py.observer.relay import Relay
from keepalive_py.pools.dns.answers import Resolver
from keepalive_py.probing import Engine
from keepalive_py.probing.jobs import Report as OnResult
from keepalive_py.probing.subscriptions import OnVerdict, Probes
from keepalive_py.problem import Problem
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import log
from keepalive_py.system.accounts import Account
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.worker import OnMessage
from keepalive_py.testing.backends import Backends
from keepalive_py.testing.checkout import CONFIG_DIRECTORY, Checkout
from keepalive_py.testing.clients import SimulatedClients
from keepalive_py.testing.clock import VirtualClock
from keepalive_py.testing.confinement import Confinement, may_reach_url
from keepalive_py.testing.dns import SimulatedDns, SimulatedResolver
from keepalive_py.testing.etcd import EtcdModel, Link
from keepalive_py.testing.functions import SimulatedPythonChecks
from keepalive_py.testing.interfaces import provide_interfaces
from keepalive_py.testing.mock_scripts import MockScripts, ProbesWithMockScripts
from keepalive_py.testing.names import Names
from keepalive_py.testing.network import MemoryNetwork
from keepalive_py.testing.programs import Programs, SimulatedCheck, SimulatedLauncher, SimulatedRun
from keepalive_py.testing.reading import check_test_files, loaded
from keepalive_py.testing.records import Mail, Records
from keepalive_py.testing.redirection import Redirection
from keepalive_py.testing.sandbox import Sandbox
from keepalive_py.testing.stubs import (
    ConfinedGateway,
    MemoryGateway,
    RecordedFifo,
    SimulatedBfd,
    SimulatedModules,
)
from keepalive_py.testing.switch import RawSocket, Switch
from keepalive_py.testing.verdicts import ScriptedProbes, Verdicts
from keepalive_py.testing.vrrp_process import SimulatedVrrpProcess
from keepalive_py.vrrp import messages

__all__ = ["InProcessEnvironment", "SimulatedHost", "loaded"]

T = TypeVar("T")


@dataclass
class InProcessEnvironment:
    """The state of a simulated node.

    Without `clock` it runs in real time. Without `verdicts` its checks use sockets, and go to `backends`.
    `number` counts the nodes of a pair from 1.
    """

    directory: Path
    dataplane: MemoryDataplane = field(default_factory=MemoryDataplane)
    network: MemoryNetwork = field(default_factory=MemoryNetwork)
    clock: VirtualClock | None = None
    verdicts: Verdicts | None = None
    backends: Backends | None = None
    programs: Programs = field(default_factory=Programs)
    sandbox: Sandbox = field(default_factory=Sandbox)
    records: Records = field(default_factory=Records)
    switch: Switch = field(default_factory=Switch)
    number: int = 1
    booted_at: float = -math.inf  # on the clock of the loop; long ago, unless the test has cut the power
    client_faults: dict[Endpoint, Reason] = field(default_factory=dict)  # by real server
    names: Names = field(default_factory=Names)
    dns: SimulatedDns = field(default_factory=SimulatedDns)
    etcd: EtcdModel = field(default_factory=EtcdModel)
    etcd_link: Link = field(default_factory=Link)
    withdrawal: asyncio.TimerHandle | None = None  # stands for the command that outlives a stopped daemon
    _checkout: Checkout | None = None

    def __post_init__(self) -> None:
        self.sandbox.add_path(self.directory)

    @property
    def scripts(self) -> list[str]:
        return self.records.scripts

    @property
    def checkout(self) -> Checkout:
        if self._checkout is None:
            # Paths in /etc/keepalived lead into `directory`, unless the test has declared them its own.
            self._checkout = Checkout(self.directory, reaches=self.sandbox.owns_path(CONFIG_DIRECTORY))
        return self._checkout

    @property
    def runs_checks(self) -> bool:
        """Whether the scripts and functions of checks really run."""
        return self.backends is not None and self.programs.runs_checks

    @property
    def confinement(self) -> Confinement:
        return Confinement(self.sandbox, self.directory, self.checkout, node=self.records.node)

    def has_own_etcd(self, block: Cluster) -> bool:
        return any(may_reach_url(self.sandbox, url) for url in block.endpoints)

    def cancel_withdrawal(self) -> None:
        if self.withdrawal is not None:
            self.withdrawal.cancel()


class SimulatedHost(Host):
    """The host for one run of a daemon.

    It falls back on the real `Host` only for files and peers that the sandbox counts as the test's own.
    """

    def __init__(self, environment: InProcessEnvironment) -> None:
        self.environment = environment
        # The mails and webhooks that are being sent. The virtual clock does not advance until they are done.
        self.deliveries: set[object] = set()
        self.clients = SimulatedClients(environment.client_faults)
        # These three are set when the daemon asks for them, so that the test can inject faults.
        self.bfd: SimulatedBfd | None = None
        self.modules: SimulatedModules | None = None
        self.vrrp_process: SimulatedVrrpProcess | None = None
        self._mock_scripts: MockScripts | None = None
        if (backends := environment.backends) is not None:
            self._mock_scripts = MockScripts(
                backends, environment.programs, environment.sandbox, environment.checkout
            )
            # A mocked script needs a backend, so `backends` must be able to ask which scripts are mocked.
            backends.wants_mock = self._mock_scripts.is_wanted

    async def provide(self, config: Config) -> None:
        """Create the links, addresses and backends that a configuration expects."""
        environment = self.environment
        environment.programs.config = config
        environment.names.learn(config)  # with the servers that its pools have now
        provide_interfaces(environment.network, config, environment.number)
        if environment.backends is not None:
            await environment.backends.configure(config, environment.sandbox)

    def on_machine_change(self, kind: str, entry: object) -> None:
        """Record the addresses that the daemon adds, and their removal."""
        # The daemon marks its addresses with `proto`; those that the kit or the test adds have none.
        if isinstance(entry, AddressEntry) and entry.proto:
            link = self.environment.network.machine.links[entry.ifindex].name
            # The kind of a removal is "no address".
            event = "address_added" if kind == "address" else "address_removed"
            self.environment.records.add(event, f"{entry.address} on {link}", address=str(entry.address))

    # Files.

    def load_config(
        self,
        options: Options,
        capture: ConfigSnapshot | None = None,
        known: KnownBlocks | None = None,
        candidate: Candidate | CandidateVersion | None = None,
    ) -> LoadedConfig:
        return self.confine(loaded(options, known, capture, self.environment.checkout, candidate))

    def confine(self, ready: LoadedConfig) -> LoadedConfig:
        """Make a loaded configuration safe to run in a test, and remember its names for the assertions."""
        if ready.config is None:
            return ready
        environment = self.environment
        config = ready.config
        environment.names.learn(config)
        environment.dns.learn(config)
        # This adds findings about key files and scripts, and leaves `ready.config` as it is.
        ready = check_test_files(ready, environment.checkout, self._owns, runs_checks=environment.runs_checks)
        return replace(ready, config=environment.confinement.apply(config))

    def find_account(self, user: str, group: str | None) -> Account:
        return Account(os.geteuid(), os.getegid())

    def open_fifo(self, path: str, owner: Account | None) -> Fifo:
        def record(line: str) -> None:
            self.environment.records.fifo_lines.setdefault(path, []).append(line)

        self.environment.records.fifo_lines.setdefault(path, [])
        # A FIFO outside the test's own paths is moved. No reader finds it then, so lines are only recorded.
        return RecordedFifo(
            str(self.environment.confinement.path(path)), record, is_moved=not self._owns(path)
        )

    def _owns(self, path: str) -> bool:
        return self.environment.sandbox.owns_path(path)

    # Checks and scripts.

    def create_engine(self, options: Options, credentials: ScriptCredentials) -> Engine:
        environment = self.environment
        programs = environment.programs
        registry: Mapping[str, Checker] = REGISTRY
        if environment.backends is not None:
            redirection = Redirection(
                environment.backends, programs, environment.sandbox, environment.checkout,
                is_inline=environment.clock is not None,  # on a virtual clock, calculations use no thread
            )  # fmt: skip
            registry = redirection.registry()
        return Engine(
            registry=registry,
            on_error=log.checker_error,
            clock=asyncio.get_running_loop().time,
            # Equal checks normally share one run. A test must be able to give each its own result.
            share=environment.verdicts is None,
            create_launcher=lambda reactor, resolve: SimulatedLauncher(
                reactor, programs, lambda command: environment.records.add_command(command)
            ),
        )

    async def start_withdrawal(self, state_directory: str, *, under_systemd: bool) -> None:
        """Do what `announcer withdraw --unless-restarted` does. The next start cancels that."""
        environment = self.environment

        def withdraw() -> None:
            with log.guard("the withdrawal"):
                LeftAddresses(state_directory, self.open_rtnetlink).give_way()

        if not environment.sandbox.is_powered_off:
            environment.withdrawal = asyncio.get_running_loop().call_later(RESTART_TIME, withdraw)

    def create_probes(self, engine: Engine, on_verdict: OnVerdict) -> Probes:
        if self._mock_scripts is not None:
            return ProbesWithMockScripts(engine, on_verdict, self._mock_scripts)
        if self.environment.verdicts is None:
            return super().create_probes(engine, on_verdict)
        return ScriptedProbes(engine, REGISTRY, on_verdict, self.environment.verdicts)

    def run_check(self, script: TrackScript, engine: Engine, report: OnResult) -> Callable[[], None]:
        """Start to simulate the built-in check of a vrrp_script, and return the function that ends it."""
        return SimulatedCheck(script, self.environment.programs, report).cancel

    def create_python_checks(self, engine: Engine) -> SimulatedPythonChecks:
        environment = self.environment
        return SimulatedPythonChecks(
            engine, environment.sandbox, environment.checkout, runs=environment.runs_checks
        )

    def create_launcher(self, engine: Engine, credentials: ScriptCredentials) -> Launch:
        return self._record_script

    def examine_scripts(self, config: Config) -> list[Problem]:
        """Report nothing: the real host needs the daemon's process name and unit for this."""
        return []

    def _record_script(self, script: Script, on_exit: Callable[[], None]) -> Running:
        records = self.environment.records
        settings = self.environment.programs.config.global_defs
        records.scripts.append(script.command)
        for command in (script, *script.then):  # each command of `a; b`
            records.add_command(shlex.join(command.argv))
        fifos = (settings.notify_fifo, settings.lvs_notify_fifo, settings.vrrp_notify_fifo)
        reads_fifo = any(
            fifo and fifo.script and script.argv == (*fifo.script.argv, fifo.path) for fifo in fifos
        )
        # The reader of a FIFO runs until it is killed. Every other script ends at once.
        return SimulatedRun(on_exit, None if reads_fifo else 0.0)

    def set_priority(self, priority: int) -> None:
        """Do nothing: the process is that of the test."""

    # The kernel.

    async def open_dataplane(self, config: Config, options: Options, state: StateDirectory) -> Dataplane:
        return self.environment.dataplane

    def is_takeover(self) -> bool:
        return False

    def create_client_source(
        self,
        capabilities: Capabilities,
        relay: Relay,
        tables: TableReconciler,
        reschedule: Callable[[float], bool],
    ) -> SimulatedClients:
        return self.clients

    def open_rtnetlink(self) -> MemoryNetwork:
        return self.environment.network

    def create_module_manager(self, state: StateDirectory, on_change: Callable[[], None]) -> SimulatedModules:
        self.modules = SimulatedModules(state, on_change, self.environment.programs.failed_modules)
        return self.modules

    # Peers.

    async def send_mail(
        self, settings: MailSettings, message: MailMessage, recipients: Sequence[str] | None
    ) -> dict[str, SmtpFailed]:
        self.environment.records.add_mail(
            Mail(message.subject, message.body, tuple(recipients or settings.to))
        )
        server = server_address(settings)
        if server is not None and self.environment.sandbox.may_reach(*server):
            return await self._deliver(super().send_mail(settings, message, recipients))
        return {}

    async def post_webhook(self, session: ClientSession, url: str, body: bytes) -> None:
        self.environment.records.add_webhook(url, body)
        if may_reach_url(self.environment.sandbox, url):
            await self._deliver(super().post_webhook(session, url, body))

    async def _deliver(self, delivery: Awaitable[T]) -> T:
        self.deliveries.add(delivery)
        try:
            return await delivery
        finally:
            self.deliveries.discard(delivery)

    async def ask_host(self, target: Endpoint, sources: Sequence[Address]) -> bool:
        """Pretend that the host at `target` answers a connection attempt."""
        return True

    def open_gateway(self, block: Cluster) -> Gateway:
        """Use the etcd in memory, unless the test provides a member."""
        environment = self.environment
        if environment.has_own_etcd(block):
            return ConfinedGateway(block, environment.sandbox)
        return MemoryGateway(block, environment.etcd, environment.etcd_link, environment.sandbox)

    def find_owners(self, addresses: Collection[Address]) -> dict[Address, set[str]]:
        """Ask nobody, so a trial reports the election of a changed instance as not verified."""
        return {}

    async def open_resolver(self) -> Resolver:
        return SimulatedResolver(self.environment.dns, self.environment.sandbox, super().open_resolver)

    def open_routing_daemon(self, daemon: RoutingDaemon) -> RoutingDaemonClient | None:
        """Open a routing daemon only if its socket is the test's own."""
        is_own = daemon.place.startswith("/") and self._owns(daemon.place)
        return super().open_routing_daemon(daemon) if is_own else None

    def open_bfd(self, report: Report) -> SimulatedBfd:
        self.bfd = SimulatedBfd(report, self.environment.programs.failed_sessions)
        return self.bfd

    # VRRP.

    def create_vrrp_process(
        self, title: str, module: str, on_message: OnMessage, on_start: Callable[[], None]
    ) -> SimulatedVrrpProcess:
        environment = self.environment
        machine = environment.network.machine
        node = environment.records.node

        def record(message: object) -> None:
            self._record_vrrp(message)
            on_message(message)

        self.vrrp_process = SimulatedVrrpProcess(
            title, record, on_start, machine,
            lambda family, kind, protocol: RawSocket(environment.switch, node, machine, protocol),
            environment.booted_at,
        )  # fmt: skip
        return self.vrrp_process

    def _record_vrrp(self, message: object) -> None:
        add = self.environment.records.add
        if isinstance(message, messages.StateChanged):
            name = message.instance
            state = message.state
            reason = message.reason
            detail = f" ({message.detail})" if message.detail else ""
            add(
                "vrrp_state",
                f"{name} is {state}: {reason}{detail}",
                reason=reason,
                instance=name,
                state=state,
            )
        elif isinstance(message, messages.PriorityChanged):
            add(
                "vrrp_priority",
                f"{message.instance} has priority {message.priority}",
                instance=message.instance,
            )
        elif isinstance(message, messages.AdvertRefused):
            add("vrrp_advert_refused", f"{message.instance}: {message.reason}", instance=message.instance)

    def find_offered_masters(self, instances: Iterable[str]) -> tuple[str, ...]:
        return ()

    def read_command_lines(self) -> list[tuple[str, list[str]]]:
        return self.environment.programs.command_lines()
