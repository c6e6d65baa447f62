"""The daemon's access to the operating system, which the test kit replaces with `testing.host.SimulatedHost`.

A component opens sockets, netlink, processes and connections to peers only through a method of `Host`. There
are two exceptions: components that work only with a dataplane of the kernel, and files, whose paths come from
`load_config`. In the test kit any other access is refused (`testing.sandbox`), and
tests/unit/testing/test_closed.py fails.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from keepalive_py.announcer.left_addresses import start_withdrawal
from keepalive_py.announcer.network_probe import host_answers
from keepalive_py.announcer.routing import open_client
from keepalive_py.announcer.routing.client import RoutingDaemonClient
from keepalive_py.bfd.speaker import Report
from keepalive_py.bfd.supervisor import Supervisor
from keepalive_py.checkers import REGISTRY
from keepalive_py.client_address.component import ModuleManager
from keepalive_py.cluster.gateway import Gateway
from keepalive_py.component import Component
from keepalive_py.config.blocks.bgp_announcer import RoutingDaemon
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.config.model import Config
from keepalive_py.control import webhooks
from keepalive_py.daemon.balancer.takeover import is_takeover
from keepalive_py.daemon.basic_host import BasicHost
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.trial import elections
from keepalive_py.dataplane import agent_of, choose
from keepalive_py.dataplane.capabilities import HANDSHAKE_RULES, Capabilities
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.ipvs import IpvsDataplane
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.errors import FeatureMissing
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.net import AUTO, IPVS, MEMORY, Address, Endpoint
from keepalive_py.observer.counter_source import CounterSource
from keepalive_py.observer.kernel_source import KernelSource
from keepalive_py.observer.relay import Relay
from keepalive_py.observer.source import Source
from keepalive_py.plan.fwmarks import FwmarkSettings
from keepalive_py.pools.dns.answers import Resolver
from keepalive_py.probing import Engine
from keepalive_py.probing.subscriptions import OnVerdict, Probes
from keepalive_py.python_checks.component import PythonChecks
from keepalive_py.system import late_imports, log
from keepalive_py.system.state_directory import StateDirectory

if TYPE_CHECKING:
    from aiohttp import ClientSession

__all__ = ["Host"]


class Host(BasicHost):
    """A real Linux host. The test kit overrides every method, those of the base classes too."""

    async def open_dataplane(self, config: Config, options: Options, state: StateDirectory) -> Dataplane:
        """Open the dataplane that the options ask for. Raises KeepaliveError, OSError."""
        name = options.dataplane
        log.logger.debug("Initializing ipvs")
        # A daemon without checks needs a dataplane only for the sync daemon, which only IPVS has. If the
        # kernel lacks IPVS, a table in memory is enough.
        if name == AUTO and not options.serve_checkers:
            with contextlib.suppress(FeatureMissing):
                ipvs = IpvsDataplane(namespace=config.global_defs.net_namespace_ipvs)
                await ipvs.open()
                return ipvs
            name = MEMORY
        return await choose(
            name,
            namespace=config.global_defs.net_namespace_ipvs,
            warn=log.event if config.virtual_servers else log.logger.debug,
            agent=agent_of(config),
            marks=FwmarkSettings.of(config.global_defs),
            state=state,
        )

    async def start_withdrawal(self, state_directory: str, *, under_systemd: bool) -> None:
        await asyncio.to_thread(start_withdrawal, state_directory, under_systemd=under_systemd)

    def create_probes(self, engine: Engine, on_verdict: OnVerdict) -> Probes:
        return Probes(engine, REGISTRY, on_verdict)

    def create_python_checks(self, engine: Engine) -> Component:
        return PythonChecks(engine)

    def create_client_source(
        self,
        capabilities: Capabilities,
        relay: Relay,
        tables: TableReconciler,
        reschedule: Callable[[float], bool],
    ) -> Source:
        """Return the source from which `observe_clients` learns how the clients' handshakes end.

        The source uses rules in the kernel where that is possible, and otherwise the counters of IPVS.
        `reschedule` lets IPVS choose another server for a repeated SYN. `relay` takes the source's own test
        connections to the virtual address of a DR or TUN server.
        """
        if lack := capabilities.lack(HANDSHAKE_RULES):
            # Only rules can hold back (drop) a server's refusal, as `redispatch` does.
            log.info(f"observe_clients uses the counters of IPVS, and no refusal is held back: {lack}")
            # Only plain IPVS gets `reschedule`. The FULLNAT kernel sends a repeated SYN to the same server
            # for as long as that server is in the table.
            return CounterSource(reschedule if capabilities.forwarder == IPVS else None)
        return KernelSource(capabilities.forwarder, relay, tables, reschedule)

    def is_takeover(self) -> bool:
        """Return whether `keepalive-ctl takeover` is replacing keepalived by this daemon."""
        return is_takeover()

    def open_rtnetlink(self) -> Rtnetlink:
        return Rtnetlink()

    def create_module_manager(self, state: StateDirectory, on_change: Callable[[], None]) -> ModuleManager:
        """Return the component that loads the kernel modules of the `toa` block."""
        return ModuleManager(state, on_change)

    def open_bfd(self, report: Report) -> Supervisor:
        return Supervisor(report)

    def open_routing_daemon(self, daemon: RoutingDaemon) -> RoutingDaemonClient | None:
        return open_client(daemon)

    async def ask_host(self, target: Endpoint, sources: Sequence[Address]) -> bool:
        """Return whether another host accepts or refuses a TCP connection, which shows that it is there."""
        return await host_answers(target, sources)

    def open_gateway(self, block: Cluster) -> Gateway:
        """Return the client for etcd's JSON gateway."""
        return Gateway(block)

    def find_owners(self, addresses: Collection[Address]) -> dict[Address, set[str]]:
        """Ask the network which hosts have these addresses. Blocks."""
        return elections.find_owners(addresses)

    async def open_resolver(self) -> Resolver:
        """Import dnspython, which only `dns_pool` needs. Raises ImportError, KeepaliveError."""
        await late_imports.load("keepalive_py.pools.dns.resolver")
        from keepalive_py.pools.dns.resolver import DnsResolver

        return DnsResolver()

    async def post_webhook(self, session: ClientSession, url: str, body: bytes) -> None:
        await webhooks.post(session, url, body)
