"""The files that signals ask for: data (USR1), statistics (USR2), JSON (RTMIN+2).

They are written in a thread, because ten thousand servers take a while: each virtual server is as it is at
that moment.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from keepalive_py.aliases import fields as aliases
from keepalive_py.daemon.paths import Paths
from keepalive_py.daemon.status import dump
from keepalive_py.daemon.status.snapshot import (
    SnapshotContext,
    numbers,
    snapshot,
    statistics_text,
    virtual_server,
)
from keepalive_py.system import log
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.vrrp import dump as vrrp_dump
from keepalive_py.vrrp.component import VrrpComponent

__all__ = ["DumpFiles"]


class DumpFiles:
    def __init__(self, context: SnapshotContext, paths: Paths) -> None:
        self.context = context
        self.paths = paths
        self._tasks: set[asyncio.Future[None]] = set()

    def start(self, write: Callable[[DumpFiles], Awaitable[None]]) -> None:
        """Start one of the following methods."""
        task = asyncio.ensure_future(write(self))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def wait_written(self) -> None:
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def data(self) -> None:
        pid, config = os.getpid(), self.context.config
        log.info(f"Printing parent data for process({pid}) on signal")
        await self._write(self.paths.parent_data, self._parent_data)
        log.info(f"Printing checker data for process({pid}) on signal")
        await self._write(self.paths.check_data, self._check_data)
        if self._vrrp:
            await self._write(self.paths.vrrp_data, lambda: vrrp_dump.data_text(config, self._vrrp))

    async def statistics(self) -> None:
        log.info(f"Printing statistics for process({os.getpid()}) on signal")
        await self._write(
            self.paths.statistics,
            lambda: statistics_text(aliases.SNAPSHOT.with_former(numbers(self.context))),
        )
        if self._vrrp:
            text = vrrp_dump.statistics_text(self._vrrp["instances"])
            await self._write(self.paths.vrrp_statistics, lambda: text)

    async def as_json(self) -> None:
        log.info(f"Printing JSON for process({os.getpid()}) on signal")
        await self._write(
            self.paths.check_json,
            lambda: json.dumps(aliases.SNAPSHOT.with_former(snapshot(self.context)), indent=2) + "\n",
        )
        if self._vrrp:
            instances = vrrp_dump.as_json(self.context.config, self._vrrp["instances"])
            await self._write(self.paths.vrrp_json, lambda: json.dumps(instances, indent=2) + "\n")

    @property
    def _vrrp(self) -> Mapping[str, Any]:
        return self.context.components.get(VrrpComponent).status()

    async def _write(self, path: str, render: Callable[[], str]) -> None:
        try:
            await asyncio.to_thread(lambda: write_atomic(path, render().encode("utf-8", "backslashreplace")))
        except OSError as error:
            log.warning(f"Can't open dump file {path} ({error.errno}: {error.strerror})")

    def _parent_data(self) -> str:
        return dump.parent_data(self.context.config, dump.process_status(self.context.started_at))

    def _check_data(self) -> str:
        services = self.context.balancer.services
        rows = ((service, virtual_server(service, self.context)) for service in services)
        return dump.check_data(self.context.config, rows)
