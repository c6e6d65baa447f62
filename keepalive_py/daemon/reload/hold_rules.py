"""Decide which holds count against a request for a reload. `life_cycle` asks before it validates the files.

A `Hold` keeps an edit from running, for example because the edit has failed its trial (a watched reload) or
was rolled back. Its `state` is that cause, and its `edit` has the digest of each changed file, by its path.
After a failed trial, a plain reload of the same files is refused, but another trial is allowed.

`files` is the configuration that the request has loaded, and its `capture` has the texts that were read. The
*shared file* is the one that the cluster distributes to all nodes, and a *version* is one text of it.
"""

from __future__ import annotations

import asyncio
from functools import partial

from keepalive_py.config.reasons import Reason, ReasonKind
from keepalive_py.control.reloads import (
    ReloadRequest,
    VersionOrigin,
)
from keepalive_py.daemon.reload.edits import Edit
from keepalive_py.daemon.reload.holds import BLOCKING, Hold, State
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.system import disk


class HoldRules:
    """Compares requests and their files with this node's holds. It neither adds nor ends a hold."""

    def __init__(self, reloader: Reloader) -> None:
        self._reloader = reloader
        self._running = reloader.running
        self._hold_store = reloader.history.holds

    async def allowed_holds(self, request: ReloadRequest, files: LoadedConfig) -> list[Hold]:
        """Return the holds that do not block this request, because it asks for their edit on purpose.

        - No hold blocks a return to a saved generation, or a version that the other nodes already run or that
          the cluster returns to.
        - A new version of the cluster may retry a failed edit that includes the shared file, and may override
          any hold that covers only the shared file.
        - A trial may retry a failed edit.
        - A request with `ends_rollback` may return to rolled-back files, if no file has changed since the
          rollback.
        """
        holds = self._hold_store.on(files.capture)  # those whose edit is still in these files
        # `shared` is the version that a request brings. A request without one has the origin NEW too.
        if request.generation or request.origin is not VersionOrigin.NEW:
            return holds  # such a request takes from the disk only the texts that it names
        failed = [hold for hold in holds if hold.state is State.FAILED]
        if request.shared is not None:
            shared = self._reloader.shared_text(request.shared)
            shared_paths = await disk.run_reader(partial(shared.names_in, files))
            tried_again = [hold for hold in failed if not shared_paths.isdisjoint(hold.edit)]
            only_on_shared = [hold for hold in holds if shared_paths.issuperset(hold.edit)]
            return tried_again + only_on_shared
        allowed = [] if request.trial_seconds is None else failed
        if holds and request.ends_rollback and await self._is_unchanged_since_rollback(files):
            allowed += [hold for hold in holds if hold.state is State.ROLLED_BACK]
        return allowed

    async def _is_unchanged_since_rollback(self, files: LoadedConfig) -> bool:
        edit = await self.changed_files(files)
        return any(hold.state is State.ROLLED_BACK and hold.edit == edit for hold in self._hold_store.all)

    async def reasons_of_changed_holds(self, files: LoadedConfig) -> list[Reason]:
        """Return the reasons of all undone edits, even if their files have changed since.

        This is for requests with `keeps_holds`, which come from a program that edits the files. Its edit
        would end the hold on a file without correcting the fault. So the reload is refused unless the files
        equal the running configuration again.
        """
        # A REFUSED edit was found damaged, and never ran.
        undone = [hold for hold in self._hold_store.all if hold.state is not State.REFUSED]
        if not undone or not await self.changed_files(files):
            return []
        # BLOCKING has no kind of reason for an edit that was undone because the kernel refused it.
        return [Reason(BLOCKING.get(hold.state, ReasonKind.FAILED_TRIAL), hold.summary) for hold in undone]

    async def new_hold(self, state: State, files: LoadedConfig, why: str) -> Hold:
        """Return a hold on the files that differ from the running configuration, without adding it."""
        running = self._running.loaded.capture
        return await asyncio.to_thread(self._hold_store.create, state, files.capture, running, why)

    async def changed_files(self, files: LoadedConfig) -> Edit:
        """Return the files that differ from the running configuration."""
        # The hold is never added. It is created only for its `edit`, so its state does not matter.
        hold = await self.new_hold(State.REFUSED, files, "")
        return hold.edit
