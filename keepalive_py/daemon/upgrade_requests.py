"""Requests for an upgrade in place: the daemon continues as the program that is installed now."""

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
    await life_cycle.wait_for_trial()
    # If the configuration needs code that can no longer be imported, only the new program can read it. The
    # check of the files is skipped then.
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
    """Return why a reload would refuse the configuration files, or "".

    The new program reads the files at its start. Unlike an ordinary start, an upgrade must not apply files
    that a reload would refuse. This check puts no files on hold, which would keep a start from running them
    (`reload.holds`).
    """
    if reloader.history.is_saved and await life_cycle.holds_on(files):
        # The files are on hold already, and the hold and the running configuration are saved. So the new
        # program will ignore the files, and continue with that configuration.
        return ""
    running = reloader.running.loaded
    validation = validate_reload(reloader.options, running, files, life_cycle.hold_reasons(files))
    # The checks so far need no component. For changed files, ask the components too.
    if not validation.refusal and files.capture.digest != running.capture.digest:
        if life_cycle.state is State.REFUSED_BY_HOST:
            return "the last reload was refused for a reason of this host; reload successfully first"
        async with reloader.lock:
            validation = await reloader.validate(files)
        if ReasonKind.NEEDS_RESTART in validation.kinds:
            return ""  # only the new program has the code for these files
    return f"{validation.refusal}; {validation.remedy}".removesuffix("; ")
