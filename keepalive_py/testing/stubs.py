"""The simulated host's stubs for FIFOs, BFD peers, kernel modules and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping

from keepalive_py.bfd.speaker import Report
from keepalive_py.bfd.supervisor import Supervisor
from keepalive_py.checkers.bfd import bfd_verdict
from keepalive_py.client_address.component import ModuleManager
from keepalive_py.cluster.gateway import EtcdError, Gateway, Json
from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.config.model import Config
from keepalive_py.health.eligibility import Tristate
from keepalive_py.health.verdict import Verdict
from keepalive_py.notify.fifo import Fifo
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.testing.confinement import may_reach_url
from keepalive_py.testing.etcd import EtcdModel, Link, ModelGateway
from keepalive_py.testing.sandbox import Sandbox

__all__ = ["ConfinedGateway", "MemoryGateway", "RecordedFifo", "SimulatedBfd", "SimulatedModules"]


class RecordedFifo(Fifo):
    """A notify FIFO that records its lines.

    `is_moved` says that the kit has moved the FIFO away from its configured path. No reader would find it
    there, so the lines are only recorded, and not written.
    """

    def __init__(self, path: str, record: Callable[[str], None], *, is_moved: bool) -> None:
        super().__init__(path, None)
        self._record = record
        self._is_moved = is_moved

    def write(self, line: str) -> None:
        self._record(line.removesuffix("\n"))
        if not self._is_moved:
            super().write(line)


class SimulatedBfd(Supervisor):
    """BFD sessions without a process or packets. Each is up at once, unless its name is in `failed`.

    `failed` is shared with the test, which changes it and then calls `update`.
    """

    def __init__(self, report: Report, failed: Collection[str]) -> None:
        super().__init__(report)
        self._failed = failed
        self._states: dict[str, Verdict | None] = {}

    async def apply(self, instances: Mapping[str, BfdInstance]) -> None:
        self._states = {name: self._states.get(name) for name in instances}
        asyncio.get_running_loop().call_soon(self.update)

    def update(self) -> None:
        """Report the sessions that have changed."""
        for name, known in self._states.items():
            is_up = name not in self._failed
            verdict = bfd_verdict(is_up, "" if is_up else "set to fail")
            if verdict != known:
                self._states[name] = verdict
                self._report(name, verdict)

    def verdict(self, name: str) -> Verdict | None:
        return self._states.get(name)

    async def stop(self) -> None:
        self._states = {}


class SimulatedModules(ModuleManager):
    """A stub that loads no kernel module. Every module works, unless it is in `failed`."""

    def __init__(self, state: StateDirectory, on_change: Callable[[], None], failed: Collection[str]) -> None:
        super().__init__(state, on_change)
        self._failed = failed

    async def configure(self, config: Config) -> None:
        """Load nothing."""

    def status_of(self, name: str) -> Tristate:
        return Tristate.NO if name in self._failed else Tristate.YES

    def update(self) -> None:
        """Tell the daemon that the test has changed `failed`."""
        self._on_change()


class MemoryGateway(ModelGateway):
    """A node's client of the etcd in memory, which answers at the endpoints of the block."""

    def __init__(self, block: Cluster, model: EtcdModel, link: Link, sandbox: Sandbox) -> None:
        super().__init__(block, model, link)
        self._sandbox = sandbox

    def add_endpoints(self, urls: Iterable[str]) -> None:
        """Ignore the model's own names of its members."""

    async def _call(self, endpoint: str, method: str, body: Json) -> Json:
        if self._sandbox.is_powered_off:
            raise EtcdError(f"{endpoint}: this node has no power")
        return await super()._call(endpoint, method, body)


class ConfinedGateway(Gateway):
    """An etcd client that reaches only the members that the sandbox allows."""

    def __init__(self, block: Cluster, sandbox: Sandbox) -> None:
        super().__init__(block)
        self._sandbox = sandbox

    async def _call(self, endpoint: str, method: str, body: Json) -> Json:
        self._require(endpoint)
        return await super()._call(endpoint, method, body)

    def stream(self, method: str, body: Json) -> AsyncIterator[Json]:
        self._require(self.endpoint)
        return super().stream(method, body)

    def _require(self, endpoint: str) -> None:
        if not may_reach_url(self._sandbox, endpoint):
            raise EtcdError(f"{endpoint}: outside of the test; name it in `reach`")
