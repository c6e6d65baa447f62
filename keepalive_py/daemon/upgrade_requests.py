"""Requests for an upgrade in place: the daemon continues as the program that is installed now.

`daemon.runtime` runs the loop `UpgradeRequests.serve`. For each request, `upgrade_blocker` checks in turn:

1. that a reload would accept the configuration files, because the new program reads them at its start;
2. that the new program can start, by running its `--config-test`;
3. that each component of the daemon is ready for the upgrade.

The `Reloader` loads and validates files, and has the running configuration. The `LifeCycle` knows how earlier
reloads have ended, and which files are *on hold*: a start must not run them, for example after a rollback.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from keepalive_py.config.reasons import ReasonKind
from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.reload.holds import State
from keepalive_py.daemon.reload.life_cycle import LifeCycle
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.system import log, upgrade
from keepalive_py.system.conditions import evidence_of
from keepalive_py.system.disk import DiskStalled
from keepalive_py.system.late_imports import ProgramReplaced


class UpgradeRequests:
    """The loop that serves these requests.

    A signal sets `requested`. If nothing stands in the way, `serve` sets `is_accepted` and `stopping`. The
    daemon then stops, and the new program starts in the same process.
    """

    def __init__(self, stopping: asyncio.Event) -> None:
        self.requested = asyncio.Event()
        self.is_accepted = False
        self._stopping = stopping

    async def serve(self, blocker: Callable[[], Awaitable[str]]) -> None:
        """Serve requests until one is accepted. `blocker` returns the reason for a refusal, if any."""
        while not self.is_accepted:
            await self.requested.wait()
            self.requested.clear()
            log.info("Upgrading ...")
            try:
                why = await blocker()
            except Exception as error:  # a bug must not end the load balancer
                log.internal_error("upgrade", error)
                continue
            if why:
                log.event(
                    f"Upgrade refused, the running daemon stays: {why}", kind="upgrade_refused", is_error=True
                )
            else:
                self.is_accepted = True
                self._stopping.set()


async def upgrade_blocker(reloader: Reloader, life_cycle: LifeCycle) -> str:
    """Return why the upgrade must be refused, such as an error of the new program or of the files, or ""."""
    why = ""
    await life_cycle.wait_for_trial()  # a configuration on trial may still be undone
    # ProgramReplaced: the files need a module that this process can no longer import, because the installed
    # program has changed. Only the new program can read them, so step 1 is skipped.
    with contextlib.suppress(ProgramReplaced):
        try:
            loaded = await reloader.load(ReloadRequest())
        except DiskStalled as error:
            return evidence_of(error)
        why = await _refusal_of_files(reloader, life_cycle, loaded)
    why = why or await upgrade.find_blocker()
    for component in reloader.components:
        why = why or await component.prepare_upgrade()
    return why


async def _refusal_of_files(reloader: Reloader, life_cycle: LifeCycle, files: LoadedConfig) -> str:
    """Return why a reload would refuse the configuration files, or ""."""
    running = reloader.running.loaded
    holds = await life_cycle.reasons_of(await life_cycle.holds_on(files), files)
    validation = await asyncio.to_thread(validate_reload, reloader.options, running, files, holds)
    if reloader.history.is_saved and (holds or validation.damage):
        return ""  # the new program comes to the same verdict, and continues with the saved configuration
    if not validation.refusal and files.capture.digest != running.capture.digest:
        # Changed files also need the consent of the components and of the cluster, which only `judge` asks.
        # REFUSED_BY_HOST: the cause was not in the text, and only a running daemon or the kernel can tell it.
        if life_cycle.state is State.REFUSED_BY_HOST:
            return "the last reload was refused for a reason of this host; reload successfully first"
        async with reloader.lock:
            validation = await life_cycle.judge(ReloadRequest(is_typed=True), files)
        # `validate_reload` has refused changes of fixed settings, so here this kind means a replaced program.
        if validation.kinds == {ReasonKind.NEEDS_RESTART}:
            return ""  # only the new program has the code for these files
    return f"{validation.refusal}; {validation.remedy}".removesuffix("; ")  # "" if both are empty
