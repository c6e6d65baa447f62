"""Starts and stops the task of the `TableWriter`: adopts the kernel's table first, and clears it last."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from keepalive_py.config.model import GlobalDefs, LvsFlushOnStop
from keepalive_py.dataplane.kernel_settings import log_refusals
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system import log, upgrade
from keepalive_py.system.tasks import cancel_and_wait, start_loop

__all__ = ["TableTask"]

LAST_SYNC_TIMEOUT: Final = 1.0  # seconds for pending changes at a stop
MAX_NAMED: Final = 5  # services in a log line


class TableTask:
    """The asyncio task that runs a `TableWriter`.

    Call `adopt`, `start` and `stop` in this order, and then `clear` unless the table is to stay.
    """

    def __init__(self, writer: TableWriter) -> None:
        self._writer = writer
        self._task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    async def adopt(self, settings: GlobalDefs) -> None:
        """Continue with the table that is in the kernel. Raises KeepaliveError, OSError."""
        # After an upgrade in place the table is that of our predecessor, and `lvs_flush` does not apply.
        if settings.lvs_flush and not upgrade.IS_SUCCESSOR:
            await self._writer.mirror.flush()
        self._writer.dataplane.watch(self._writer.schedule_read)
        await self._writer.mirror.adopt()

    def start(self) -> None:
        self._task = start_loop(self._writer.run, "table writer")

    async def stop(self) -> None:
        """Wait a moment for pending changes, then end the task."""
        self._writer.close()
        if self._task is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._writer.wait_synced(), LAST_SYNC_TIMEOUT)
            await cancel_and_wait((self._task,))

    async def clear(self, settings: GlobalDefs) -> None:
        """Remove our services, or with `lvs_flush_on_stop` all of them."""
        if settings.lvs_flush_on_stop is LvsFlushOnStop.ALL:
            with log_refusals():
                await self._writer.mirror.flush()
        else:
            await self._writer.mirror.remove_owned()
        if left := self.left_behind:
            more = f" and {len(left) - MAX_NAMED} more" if len(left) > MAX_NAMED else ""
            names = ", ".join(map(str, left[:MAX_NAMED])) + more
            remedy = "run `keepalive-ctl clean-up` when the dataplane answers"
            log.event(f"The stop could not remove {names} from the table: {remedy}", is_error=True)

    @property
    def left_behind(self) -> list[ServiceKey]:
        """Our services that are in the table, as far as it is known."""
        return list(self._writer.mirror.owned_part(self._writer.mirror.present))
