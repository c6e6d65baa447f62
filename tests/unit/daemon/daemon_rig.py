"""A daemon on the memory dataplane whose probes never run: tests hand in the verdicts, so nothing depends on
time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

from keepalive_py.announcer.component import Announcer
from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.model import Config
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.components import Components
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.dataplane import MemoryDataplane
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.messages.names import rs_name
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.net import parse_address
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.node.component import Node
from keepalive_py.testing.in_process import InProcessDaemon

REFUSED = Failed(Reason.REFUSED)


def config_of(text: str) -> Config:
    loaded = load("/lb.conf", Documents({"/lb.conf": text}), ReadOptions(), REGISTRY)
    assert loaded.config is not None, loaded.diagnostics
    return loaded.config


def virtual_server(*servers: str, address: str = "10.0.0.1", more: str = "") -> str:
    """A virtual server on port 80 whose real servers have a TCP_CHECK each."""
    blocks = "\n".join(
        f"real_server {server} 80 {{\n TCP_CHECK {{\n delay_loop 60\n retry 0\n }}\n }}" for server in servers
    )
    return f"""
virtual_server {address} 80 {{
 lb_algo rr
 lb_kind NAT
 protocol TCP
 {more}
 {blocks}
}}
"""


@dataclass
class Rig:
    runtime: InProcessDaemon
    logged: list[dict[str, Any]]

    @property
    def balancer(self) -> LoadBalancer:
        return self.runtime.balancer

    @property
    def components(self) -> Components:
        return self.runtime.components

    @property
    def announcer(self) -> Announcer:
        return self.components.get(Announcer)

    @property
    def dataplane(self) -> MemoryDataplane:
        return self.runtime.environment.dataplane

    @property
    def scripts(self) -> list[str]:
        return self.runtime.environment.scripts

    async def reload(self, config: Config) -> None:
        await self.runtime.reloader.activate(LoadedConfig(config, ()))

    async def stop(self, *, keep_table: bool) -> None:
        if not self.balancer.writer.closed:
            self.runtime.options = replace(self.runtime.options, keep_table=keep_table)
            await self.runtime.end()

    @property
    def lines(self) -> list[str]:
        return [str(entry["event"]) for entry in self.logged]

    async def table(self) -> dict[str, dict[str, int]]:
        """Weights by service and destination, as text."""
        found = await self.dataplane.read()
        return {
            str(key): {str(to): destination.weight for to, destination in entry.destinations.items()}
            for key, entry in found.items()
        }

    def checkers(self, server: str) -> list[CheckerState]:
        return [
            checker
            for service in self.balancer.services
            for state in service.servers
            if rs_name(service.vs, state.rs.endpoint) == server
            for checker in state.checkers
        ]

    async def verdict(self, verdict: Verdict, *servers: str) -> None:
        """All checks of these real servers end like this, in one turn of the loop."""
        now = self.balancer.engine.clock()
        for server in servers:
            found = self.checkers(f"[{server}]:tcp:80")
            assert found, server
            for checker in found:
                self.balancer.on_check_result(checker, verdict, now, now)
        await self.balancer.writer.wait_synced()

    async def fails(self, *servers: str) -> None:
        await self.verdict(REFUSED, *servers)

    async def passes(self, *servers: str) -> None:
        await self.verdict(PASSED, *servers)

    async def reads_again(self) -> None:
        self.balancer.writer.schedule_read()
        await self.balancer.writer.wait_synced()


Start = Callable[..., Awaitable[Rig]]


class Announced:
    """A holder that serves these addresses."""

    is_active = True

    def __init__(self, rig, *addresses):
        node = rig.components.get(Node)
        node.holders.append(self)
        self.drains = node.drains
        self.held = [HeldAddress(parse_address(address), AddressState.SERVING) for address in addresses]
        self.woken = 0

    def addresses(self):
        return self.held

    def wake(self):
        self.woken += 1
