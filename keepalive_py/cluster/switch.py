"""Replace the shared configuration file of this node, and go back if services lose their quorum."""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from collections.abc import Awaitable, Callable, Iterable, Set
from typing import Final

from keepalive_py.control.backend import Configurations
from keepalive_py.health.checker_state import CheckerState
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.service_state import ServiceState
from keepalive_py.sources.files import content_of
from keepalive_py.system.atomic_write import write_atomic

__all__ = ["FileSwitch"]

POLL_INTERVAL: Final = 0.1  # seconds
MAX_CHECK_TIME: Final = 60.0  # seconds that new checks may take, beyond the time to settle
NEW_FILE_MODE: Final = 0o644
MAX_NAMED: Final = 5  # virtual servers in a message


class FileSwitch:
    """`services` and `configuration` are those of this node. `run_new_checks` starts the checks that have not
    run yet: with a long `delay_loop` their results would come too late.

    `is_in_use` outlasts a change of the `cluster` block: a trial without it began in another process.
    """

    def __init__(
        self,
        services: Callable[[], Iterable[ServiceState]],
        configuration: Configurations,
        run_new_checks: Callable[[], Awaitable[list[CheckerState]]],
    ) -> None:
        self.is_in_use = False
        self._services = services
        self._configuration = configuration
        self._run_new_checks = run_new_checks

    def generation(self) -> int:
        """Return the number of the running configuration; 0 if it is not saved."""
        return self._configuration.reload_state().generation

    def with_quorum(self) -> set[str]:
        return {vs_name(service.vs) for service in self._services() if service.quorum_up}

    def read(self, path: str) -> bytes | None:
        """Return None if there is no such file. Blocks, and raises OSError."""
        try:
            return content_of(path)
        except FileNotFoundError:
            return None

    async def apply(self, path: str, content: bytes, before: Set[str], settle_time: float) -> str:
        """Write the file and reload. Returns "" if the virtual servers `before` keep their quorum for
        `settle_time` seconds, else the reason."""
        try:
            await asyncio.to_thread(replace_content, path, content)
        except OSError as error:
            return f"{error.filename or path}: {error.strerror}"
        return await self._reload() or await self._find_lost_quorum(before, settle_time)

    async def undo(self, path: str, previous: bytes | None, generation: int) -> None:
        """Go back to the `previous` content. If it is unknown, or a reload refuses it because the trial has
        mended a loss, the `generation` runs again. Raises OSError."""
        if previous is not None:
            await asyncio.to_thread(replace_content, path, previous)
            if await self._reload() and self._configuration.reload_state().needs_confirmation:
                await self._reload(confirm=True)  # it removes only what the trial has added
            if not self._configuration.reload_state().refusal:
                return
        if generation and generation != self.generation():
            await self._configuration.rollback(generation)

    async def _reload(self, *, confirm: bool = False) -> str:
        """Reload, and return why it was refused, or ""."""
        await self._configuration.apply(confirm=confirm)
        state = self._configuration.reload_state()
        while state.is_reloading:
            await asyncio.sleep(POLL_INTERVAL)
            state = self._configuration.reload_state()
        return state.refusal and f"reload refused: {state.refusal}"

    async def _find_lost_quorum(self, before: Set[str], settle_time: float) -> str:
        loop = asyncio.get_running_loop()
        pending = await self._run_new_checks()
        end = loop.time() + settle_time
        limit = end + MAX_CHECK_TIME
        while True:
            without = {vs_name(service.vs) for service in self._services() if not service.quorum_up}
            lost = sorted(without & before)
            if lost:
                more = f" and {len(lost) - MAX_NAMED} more" if len(lost) > MAX_NAMED else ""
                return f"quorum lost by {', '.join(lost[:MAX_NAMED])}{more}"
            pending = [checker for checker in pending if not checker.has_run]
            if loop.time() >= (limit if pending else end):
                return ""
            await asyncio.sleep(POLL_INTERVAL)


def replace_content(path: str, content: bytes) -> None:
    """Write the file unless it is the same already. It keeps its mode and owner, and a link to it stays.
    Raises OSError."""
    mode, owner = NEW_FILE_MODE, None
    with contextlib.suppress(FileNotFoundError):
        status = os.stat(path)
        mode, owner = stat.S_IMODE(status.st_mode), (status.st_uid, status.st_gid)
        if content_of(path) == content:
            return
    write_atomic(os.path.realpath(path), content, mode=mode, owner=owner, durable=True)
