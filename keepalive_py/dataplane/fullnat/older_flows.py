"""Deletes the UDP flows that began before their FULLNAT service was added to IPVS.

The conntrack entry of such a flow has no translation, and never gets one. As long as the client keeps
sending, the entry does not expire. Once it is deleted, the next datagram creates an entry that is translated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from keepalive_py.dataplane.flows import delete_stale
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.tasks import start_task


class OlderFlows:
    """The background task that deletes these flows. A million connections take seconds to read."""

    def __init__(self, namespace: str | None) -> None:
        self._namespace = namespace
        self._due: set[ServiceKey] = set()
        self._task: asyncio.Task[None] | None = None

    def delete(self, services: Iterable[ServiceKey] = ()) -> None:
        """Start to delete the older flows of these services, and retry the deletions that have failed."""
        self._due.update(services)
        if self._due and (self._task is None or self._task.done()):
            self._task = start_task(self._run(), "older flows")

    async def wait(self) -> None:
        if self._task is not None and not self._task.done():
            await self._task

    async def _run(self) -> None:
        while self._due:
            due = self._due
            self._due = set()
            try:
                await asyncio.to_thread(run_in, self._namespace, partial(delete_stale, {}, (), due))
            except (KeepaliveError, OSError):
                self._due |= due
                return
