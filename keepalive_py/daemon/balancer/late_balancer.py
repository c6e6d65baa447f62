"""The load balancer of a daemon, from the moment when a configuration or a reader of the status needs it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from keepalive_py.config.model import Config
from keepalive_py.daemon.components import Components
from keepalive_py.daemon.reload.history import ConfigHistory
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.errors import KeepaliveError

if TYPE_CHECKING:
    from keepalive_py.daemon.balancer.load_balancer import LoadBalancer

__all__ = ["LateBalancer"]


class LateBalancer:
    """`create` opens the dataplane and changes nothing else; `add` inserts the components of its result.

    Whoever changes the running configuration holds `lock`. A late balancer starts with the configuration that
    runs, which has no work for it, and gets its work by a reload like any other."""

    def __init__(
        self,
        running: RunningConfig,
        components: Components,
        history: ConfigHistory,
        is_needed: Callable[[Config], bool],
        create: Callable[[], Awaitable[LoadBalancer]],
        add: Callable[[LoadBalancer], None],
    ) -> None:
        self.present: LoadBalancer | None = None
        self.lock = asyncio.Lock()
        self._running = running
        self._components = components
        self._history = history
        self._is_needed = is_needed
        self._create = create
        self._add = add
        self._has_begun = asyncio.Event()  # set under the lock
        self._is_starting = False  # a late start
        self._is_settled = False
        self._reloads = 0  # without a balancer, which counts them otherwise

    @property
    def is_working(self) -> bool:
        """False if the writer of the table has ended."""
        return self.present is None or self._is_starting or self.present.table_task.is_running

    async def build(self) -> None:
        """Create it if the first configuration needs it. Raises KeepaliveError, OSError."""
        if self._is_needed(self._running.config):
            self.present = await self._create()
            self._add(self.present)

    async def start(self) -> None:
        """Start it, if it exists, and all components. Raises KeepaliveError, OSError."""
        async with self.lock:
            self._has_begun.set()
            if self.present is not None:
                await self._adopt(self.present)
            await self._start(self._components)

    async def prepare(self, config: Config) -> str:
        """Start it if a reload to `config` needs it. Return why that failed, or ""."""
        try:
            if self.present is None and self._is_needed(config):
                await self._start_late()
        except (KeepaliveError, OSError) as error:
            return f"cannot open the dataplane: {error}"
        return ""

    async def reload(self, loaded: LoadedConfig) -> None:
        if self.present is not None:
            await self.present.reload(loaded)
        else:
            self._running.replace(loaded)
            self._reloads += 1

    async def require(self) -> None:
        """Start it for a reader, who may give up meanwhile. Raises KeepaliveError, OSError."""
        if self.present is None or self._is_starting:
            await asyncio.shield(self._start_for_reader())

    async def settle(self) -> LoadBalancer | None:
        """Return it for the stop. None starts after this."""
        async with self.lock:
            self._is_settled = True
            return self.present

    async def _start_for_reader(self) -> None:
        await self._has_begun.wait()
        async with self.lock:
            if self.present is None:
                if self._is_settled:
                    raise KeepaliveError("the daemon is stopping")
                await self._start_late()

    async def _start_late(self) -> None:
        balancer = await self._create()
        try:
            await self._adopt(balancer)
        except BaseException:
            await balancer.writer.dataplane.close()
            raise
        balancer.statistics.reloads += self._reloads
        known, self.present = list(self._components), balancer
        self._is_starting = True
        try:
            self._add(balancer)
            await self._start(self._components.without(known))
        finally:
            self._is_starting = False

    async def _adopt(self, balancer: LoadBalancer) -> None:
        balancer.writer.mirror.owned.update(dict.fromkeys(self._history.read_owned()))
        await balancer.table_task.adopt(self._running.config.global_defs)

    async def _start(self, components: Components) -> None:
        await components.prepare(self._running.config)
        if self.present is not None:
            await self.present.start()
        await components.configure(self._running.config)
