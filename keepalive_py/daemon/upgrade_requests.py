"""Requests to continue as the program that is installed now."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.reload.life_cycle import LifeCycle
from keepalive_py.daemon.reload.reload_checks import judge
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.system import log, upgrade
from keepalive_py.system.conditions import evidence_of
from keepalive_py.system.disk import DiskStalled
from keepalive_py.system.late_imports import ProgramReplaced


class UpgradeRequests:
    """Sets `stopping` when a request is accepted: the new program starts in the same process."""

    def __init__(self, stopping: asyncio.Event) -> None:
        self.requested = asyncio.Event()
        self.is_accepted = False
        self._stopping = stopping

    async def serve(self, obstacle: Callable[[], Awaitable[str]]) -> None:
        while not self.is_accepted:
            await self.requested.wait()
            self.requested.clear()
            log.info("Upgrading ...")
            try:
                why = await obstacle()
            except Exception as error:  # the boundary: a bug must not end the load balancer
                log.internal_error("upgrade", error)
                continue
            if why:
                log.event(
                    f"Upgrade refused, the running daemon stays: {why}", kind="upgrade_refused", is_error=True
                )
            else:
                self.is_accepted = True
                self._stopping.set()


async def upgrade_obstacle(reloader: Reloader, life_cycle: LifeCycle) -> str:
    """Return an error of the new program or of the present files, or ""."""
    why = ""
    await life_cycle.wait_for_trial()
    with contextlib.suppress(ProgramReplaced):  # only the new program can read these files
        try:
            loaded = await reloader.load(ReloadRequest())
        except DiskStalled as error:
            return evidence_of(error)
        verdict = judge(reloader.options, reloader.running.loaded, loaded)
        why = "" if verdict.pending else f"{verdict.refusal}; {verdict.remedy}".removesuffix("; ")
        if why:
            await life_cycle.remember_refusal(loaded, verdict)
    why = why or await upgrade.obstacle()
    for component in reloader.components:
        why = why or await component.prepare_upgrade()
    return why
