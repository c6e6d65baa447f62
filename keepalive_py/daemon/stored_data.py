"""Looks after the directories in which the daemon stores data.

It retries failed writes, reports files that cannot be written or read, and records in the announcer's
directory which daemon uses it.

A `StateDirectory` keeps the content of each failed write in `unsaved`, until `retry` succeeds. `disk.start`
and `disk.call` run file operations in a thread, in one queue for each path, because a disk may stall.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from functools import partial
from typing import ClassVar, Final, cast

from keepalive_py.component import Component
from keepalive_py.config.blocks.bgp_announcer import STATE_DIRECTORY, BgpAnnouncer
from keepalive_py.config.model import Config
from keepalive_py.daemon.paths import Paths
from keepalive_py.daemon.reload import generations
from keepalive_py.daemon.reload.history import ConfigHistory
from keepalive_py.problem import Problem
from keepalive_py.sources.paths import absolute_path
from keepalive_py.system import disk, log, upgrade
from keepalive_py.system.atomic_write import remove_drafts
from keepalive_py.system.conditions import next_pause
from keepalive_py.system.listeners import find_listener
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed
from keepalive_py.system.stored_files import UnreadableFile, unreadable_files
from keepalive_py.system.tasks import cancel_and_wait, start_loop

__all__ = [
    "BY_DEFAULT_VARIABLE",
    "TAKEN_VARIABLE",
    "Owner",
    "StateOwner",
    "StoredData",
    "owner_of",
    "state_owner_of",
    "taken_directory",
]

MAX_NAMED: Final = 5  # files in a problem
OWNER: Final = Format("daemon.json", 1)  # in the directory of the announcer
# In the state directory, if the announcer has another one.
ANNOUNCER_DIRECTORY: Final = Format("announcer_directory.json", 1)
# In the default state directory. It is a file of its own, because another daemon's announcer can be there.
STATE_OWNER: Final = Format("state_owner.json", 1)
TAKEN_VARIABLE: Final = "KEEPALIVE_PY_STATE_TAKEN"  # why `default_state` has not given that directory to us
BY_DEFAULT_VARIABLE: Final = "KEEPALIVE_PY_STATE_BY_DEFAULT"  # set if `default_state` has given it to us


@dataclass(frozen=True, slots=True)
class Owner:
    """The control socket and the state directory of a daemon; "" for none."""

    control: str
    state_directory: str


def owner_of(directory: StateDirectory) -> Owner | None:
    """Return the daemon that last used an announcer's directory, for commands that know only that path."""
    return directory.load(
        OWNER, lambda saved: Owner(typed(saved["control"], str), typed(saved["state_directory"], str))
    )


@dataclass(frozen=True, slots=True)
class StateOwner:
    """The daemon that last kept its state in the default directory."""

    pid_file: str
    working_directory: str  # at its start; "" if it is unknown
    is_by_default: bool  # neither `--state-directory` nor systemd has named the directory


def state_owner_of(directory: StateDirectory) -> StateOwner | None:
    def parse(saved: Json) -> StateOwner:
        return StateOwner(
            typed(saved["pid_file"], str),
            typed(saved.get("working_directory", ""), str),
            typed(saved.get("is_by_default", False), bool),
        )

    return directory.load(STATE_OWNER, parse)


def taken_directory() -> StateDirectory:
    """Return the default directory for reading, if it was denied to this daemon. Else return an empty one."""
    return StateDirectory(STATE_DIRECTORY if TAKEN_VARIABLE in os.environ else "", read_only=True)


class StoredData(Component):
    """The component that retries writes, reports bad files, and records the `Owner`.

    `state` is false if the daemon has no state directory.
    """

    name: ClassVar[str] = "stored data"

    def __init__(self, state: StateDirectory, paths: Paths, history: ConfigHistory) -> None:
        self._state = state
        self._history = history
        self._retries: asyncio.Task[None] | None = None
        control = absolute_path(paths.control) if paths.control else ""
        self._owner = Owner(control, state.path)
        self._state_owner = StateOwner(paths.pid, upgrade.DIRECTORY, BY_DEFAULT_VARIABLE in os.environ)
        self._directories = [state.path, f"{state.path}/{generations.DIRECTORY}"] if state else []
        self._announcer_directory = ""
        self._unreadable: dict[str, list[UnreadableFile]] = {}  # by directory, at its last listing
        # The first `prepare` removes the temporary files (drafts) of a killed process, and sets this.
        self._is_tidy = not state or state.read_only

    async def prepare(self, config: Config) -> None:
        loop = asyncio.get_running_loop()
        # A write can fail in any thread, but the retry must be started on the event loop.
        self._state.on_failure = lambda: loop.call_soon_threadsafe(self._retry_later)
        self._retry_later()
        if not self._is_tidy:
            self._is_tidy = True
            await disk.start(self._state.path, partial(remove_drafts, self._state.path)).wait_async()
            if self._state.path == STATE_DIRECTORY:  # so that no other daemon takes it by default
                await disk.start(self._state.path, self._save_state_owner).wait_async()

    def _save_state_owner(self) -> None:
        directory = StateDirectory(self._state.path)
        if state_owner_of(directory) != self._state_owner:
            directory.save(STATE_OWNER, asdict(self._state_owner))

    def _retry_later(self) -> None:
        if self._state.unsaved and (self._retries is None or self._retries.done()):
            self._retries = start_loop(self._retry, self.name)

    async def _retry(self) -> None:
        pause = 0.0
        while self._state.unsaved:
            pause = next_pause(pause)
            await asyncio.sleep(pause)
            await asyncio.to_thread(self._state.retry)
            await self._history.retry()  # saves the running configuration, if that has failed too
        log.info("The state directory is up to date again")

    async def close(self, *, keep_table: bool) -> None:
        self._state.on_failure = lambda: None
        await cancel_and_wait([self._retries] if self._retries else [])
        if self._state.unsaved:
            await asyncio.to_thread(self._state.retry)

    async def configure(self, config: Config) -> None:
        blocks = config.extensions.get("bgp_announcer", ())
        block = cast("BgpAnnouncer", blocks[0]) if blocks else None
        if block is not None and block.state_directory != self._announcer_directory:
            self._announcer_directory = block.state_directory
            directory = StateDirectory(block.state_directory)
            # With `key`, this job replaces an earlier one that still waits.
            await disk.start(
                directory.path, partial(self._save_owner, directory), key=OWNER.name
            ).wait_async()
            if self._state:
                await disk.start(self._state.path, partial(self._point_to, directory.path)).wait_async()

    def _point_to(self, directory: str) -> None:
        if self._saved_announcer_directory() != directory:
            self._state.save(ANNOUNCER_DIRECTORY, {"path": directory})

    def _saved_announcer_directory(self) -> str:
        return (
            self._state.load(ANNOUNCER_DIRECTORY, lambda saved: typed(saved["path"], str)) or self._state.path
        )

    async def announcer_directory(self) -> str:
        """Return the directory of the announcer that this daemon had in an earlier run, or ""."""

        def find() -> str:
            directory = self._saved_announcer_directory()
            owner = owner_of(StateDirectory(directory, read_only=True))
            if owner is None or owner.state_directory != self._state.path:
                return ""
            is_another_daemon = owner != self._owner and find_listener(owner.control) is not None
            return "" if is_another_daemon else directory

        return await asyncio.to_thread(find) if self._state else ""

    def _save_owner(self, directory: StateDirectory) -> None:
        remove_drafts(directory.path)
        if owner_of(directory) != self._owner:
            directory.save(OWNER, asdict(self._owner))

    def _list_unreadable(self) -> list[UnreadableFile]:
        """Return the files that could not be read. For a directory whose disk stalls, use the cached
        listing.
        """
        files: set[UnreadableFile] = set()
        for directory in filter(None, {*self._directories, self._announcer_directory}):
            with contextlib.suppress(disk.DiskStalled):
                listing = partial(unreadable_files, [directory])
                # In a queue of its own, the listing does not wait for the writes.
                self._unreadable[directory] = disk.call(directory, listing, queue="listing")
            files.update(self._unreadable.get(directory, ()))
        return sorted(files)

    def problems(self) -> Iterator[Problem]:
        if not self._state and TAKEN_VARIABLE in os.environ:
            yield Problem(
                "state_directory_taken",
                "the daemon saves nothing, because the default state directory is not its own",
                where=STATE_DIRECTORY,
                evidence=os.environ[TAKEN_VARIABLE],
                remedy="restart it with --state-directory DIR; name the default one if these files replace "
                "the former ones",
            )
        if names := sorted(self._state.unsaved.copy()):
            yield Problem(
                "state_not_saved",
                "a restart would find an older state",
                where=self._state.path,
                evidence=f"{', '.join(names[:MAX_NAMED])}: {self._state.error}",
                remedy="make room, and let only the daemon's user write to the directory",
            )
        for file in self._list_unreadable():
            yield Problem(
                "stored_data_unreadable",
                f"the file is {file.why}, and what could not be read is not in effect",
                where=file.path,
                evidence=f"kept as {file.kept}",
                remedy=f"set again what is still needed of it, then: rm {shlex.quote(file.kept)}",
            )
