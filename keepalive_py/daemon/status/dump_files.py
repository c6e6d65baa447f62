"""The files that signals ask for: data (USR1), statistics (USR2), JSON (RTMIN+2).

They are written in a thread, because ten thousand servers take a while: each virtual server is as it is at
that moment.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable

from keepalive_py.aliases import fields as aliases
from keepalive_py.daemon.paths import Paths
from keepalive_py.daemon.status import dump
from keepalive_py.daemon.status.context import SnapshotContext
from keepalive_py.system import log
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.vrrp.component import VrrpComponent
from keepalive_py.vrrp.dumps import State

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
        """VRRP comes first in each method: its readers wait only briefly."""
        from keepalive_py.vrrp.dumps.data import data_lines

        pid = os.getpid()
        log.info(f"Printing parent data for process({pid}) on signal")
        if state := await self._read_vrrp():
            head = dump.global_definitions(state.config.global_defs)
            await self._write(self.paths.vrrp_data, lambda: dump.join_lines(head, data_lines(state)))
        await self._write(self.paths.parent_data, self._parent_data)
        log.info(f"Printing checker data for process({pid}) on signal")
        await self._write(self.paths.check_data, self._check_data)

    async def statistics(self, *, clears_vrrp: bool = False) -> None:
        from keepalive_py.vrrp.dumps.statistics import statistics_text as vrrp_text

        log.info(f"Printing statistics for process({os.getpid()}) on signal")
        if state := await self._read_vrrp(clears_statistics=clears_vrrp):
            await self._write(
                self.paths.vrrp_statistics, lambda: vrrp_text(state.dump.status.instances.values())
            )
        await self.context.components.refresh()
        from keepalive_py.daemon.status.snapshot import numbers, statistics_text

        await self._write(
            self.paths.statistics,
            lambda: statistics_text(aliases.SNAPSHOT.with_former(numbers(self.context))),
        )

    async def as_json(self) -> None:
        from keepalive_py.vrrp.dumps.as_json import json_document

        log.info(f"Printing JSON for process({os.getpid()}) on signal")
        if state := await self._read_vrrp():
            await self._write(self.paths.vrrp_json, lambda: json.dumps(json_document(state), indent=2) + "\n")
        await self.context.components.refresh()
        from keepalive_py.daemon.status.snapshot import snapshot

        await self._write(
            self.paths.check_json,
            lambda: json.dumps(aliases.SNAPSHOT.with_former(snapshot(self.context)), indent=2) + "\n",
        )

    async def log_vrrp(self) -> None:
        """Log the VRRP part of the data, for `--dump-conf`."""
        from keepalive_py.vrrp.dumps.data import data_lines

        if state := await self._read_vrrp():
            for line in data_lines(state):
                log.info(line)

    async def _read_vrrp(self, *, clears_statistics: bool = False) -> State | None:
        vrrp = self.context.components.get(VrrpComponent)
        return await vrrp.read_dump(self.context.config, clears_statistics=clears_statistics)

    async def _write(self, path: str, render: Callable[[], str]) -> None:
        try:
            await asyncio.to_thread(lambda: write_atomic(path, render().encode("utf-8", "backslashreplace")))
        except OSError as error:
            log.warning(f"Can't open dump file {path} ({error.errno}: {error.strerror})")

    def _parent_data(self) -> str:
        return dump.parent_data(self.context.config, dump.process_status(self.context.started_at))

    def _check_data(self) -> str:
        from keepalive_py.daemon.status.snapshot import virtual_server

        services = self.context.balancer.services
        rows = ((service, virtual_server(service, self.context)) for service in services)
        return dump.check_data(self.context.config, rows)
