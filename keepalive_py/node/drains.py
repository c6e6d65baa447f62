"""The store of the drains of virtual addresses: who asked for them, why, and until when.

A *drain* is an operator's request to move the clients of an address, or of the whole node, to other nodes.
An address can have one drain for each reason. The drain that ends last *prevails*.

Drains are saved, so that a drained node is still drained after a reboot. In the file, the prevailing drain
lists the others as `covered`:

    {"192.0.2.10": {"reason": "new switch", "expires_at": 0, ..., "covered": [{"reason": "test", ...}]}}

The file is in the daemon's state directory. If the daemon has none (its `StateDirectory` is then false), the
file is in the state directory of the BGP announcer. `Node` calls `load` for each configuration, which gathers
the drains in that one file:

1. `_read_files` reads both directories and VRRP_FILE, and notes the files with drains in `_source_files`.
2. `_restore` merges their drains into those in memory.
3. `_write_file` saves the result, and only then removes the other source files.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any, Final

from keepalive_py.health.actors import end_of, last_expiry
from keepalive_py.net import Address
from keepalive_py.system import clocks, disk
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, renamed, typed
from keepalive_py.system.tasks import cancel_and_wait, start_loop, start_task

__all__ = ["ALL", "CLOCK_INTERVAL", "Drain", "Drains", "with_drain"]


def _rename_times(content: Json) -> Json:
    return {name: renamed(drain, since="created_at", until="expires_at") for name, drain in content.items()}


FILE: Final = Format("drains.json", version=2, migrations={1: _rename_times})
VRRP_FILE: Final = Format("vrrp-drain.json", 2)  # of earlier releases: one drain of the whole node, or {}
ALL: Final = "all"  # stands for every address of the node
# A field that keeps daemon B from taking daemon A's drains, if A's state directory is also the directory of
# B's announcer. It is true in a file that a daemon has written to its own state directory.
PRIVATE: Final = "private"
COVERED: Final = "covered"
# Seconds between two looks at the clock while a drain has a deadline. A deadline is a wall-clock time, and
# has come when the clock first shows it. That clock can jump, so a single long timer could fire at the wrong
# moment.
CLOCK_INTERVAL: Final = 0.25


@dataclass(frozen=True, slots=True)
class Drain:
    """One drain. Times are Unix time; `expires_at` 0 is never.

    `keep_others` is the field of the API's request, by which the library recognizes the drains of its blocks.
    `by_token` tells that a token has set the drain, and not a user of the control socket.
    """

    by: str = ""
    reason: str = ""
    created_at: float = 0.0
    expires_at: float = 0.0
    keep_others: bool = False
    by_token: bool = False

    def is_active(self, at: float) -> bool:
        return not self.expires_at or at < self.expires_at

    def __str__(self) -> str:
        return f"drained by {self.by or 'an operator'}" + (f": {self.reason}" if self.reason else "")


ByName = Mapping[str, Sequence[Drain]]


class Drains:
    """The drains of this node, by *name*: an address as text, or ALL.

    `current` has the prevailing drain of each name. `on_change` is called when a drain begins or ends. All
    changes go through `_replace_all`, which starts the task `_save_and_expire` that saves them and removes
    expired drains.
    """

    def __init__(self, state: StateDirectory, on_change: Callable[[], None] = lambda: None) -> None:
        self.current: dict[str, Drain] = {}
        self._by_name: ByName = {}
        self.directory = state  # where the file is written; `load` may change it to the announcer's
        # The last change could not be saved.
        self.has_failed = False
        self._daemon_directory = state
        self._on_change = on_change
        self._is_dirty = False
        self._loaded_directories: set[str] = set()
        self._source_files: list[tuple[StateDirectory, Format]] = []  # removed after the next save
        self._lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._late_restores: list[asyncio.Task[None]] = []

    def of(self, address: Address | None, at: float) -> Drain | None:
        """Return the active drain of an address, or else that of the whole node (also for None)."""
        drains = (self.current.get(name) for name in (str(address), ALL))
        return next((drain for drain in drains if drain is not None and drain.is_active(at)), None)

    def active(self, at: float) -> dict[str, Drain]:
        return {name: drain for name, drain in self.current.items() if drain.is_active(at)}

    def all_of(self, name: str, at: float) -> list[Drain]:
        """Return the drains of an address or of ALL, with the prevailing one first."""
        return [drain for drain in self._by_name.get(name, ()) if drain.is_active(at)]

    def change(self, name: str, drain: Drain | None) -> None:
        """Give an address or ALL this drain, in place of one with its reason. None ends all its drains."""
        self.set(name, [] if drain is None else with_drain(self._by_name.get(name, ()), drain))

    def set(self, name: str, drains: Sequence[Drain]) -> None:
        """Give an address or ALL these drains and no others. They are saved soon, or by `save`."""
        self._replace_all({**self._by_name, name: drains})

    async def load(self, announcer_directory: str = "") -> None:
        """Add the saved drains of the directories that were not read yet."""
        announcer = StateDirectory(announcer_directory)
        async with self._lock:
            if not self._daemon_directory and announcer and announcer.path != self.directory.path:
                self._move_file_to(announcer)
            for directory in (self._daemon_directory, announcer):
                if directory and directory.path not in self._loaded_directories:
                    await self._load_directory(directory)
        await self.save()

    def _move_file_to(self, directory: StateDirectory) -> None:
        if self.current:
            self._source_files.append((self.directory, FILE))
            self._replace_all(self._by_name)  # so that they are saved in the new directory
        self.directory = directory

    async def _load_directory(self, directory: StateDirectory) -> None:
        self._loaded_directories.add(directory.path)
        reading = disk.start(directory.path, partial(self._read_files, directory))
        if await reading.wait_async():
            self._restore(reading.result())
        else:
            # The disk is slow. Go on without the saved drains, and merge them when they arrive.
            self._late_restores.append(start_task(self._restore_late(reading), "saved drains"))

    async def _restore_late(self, reading: disk.Job[ByName]) -> None:
        self._restore(await reading.result_whenever())

    def _restore(self, saved: ByName) -> None:
        """Merge saved drains into the present ones, which replace those with the same reason."""
        merged = dict(saved)
        for name, drains in self._by_name.items():
            reasons = {drain.reason for drain in drains}
            not_replaced = [old for old in merged.get(name, ()) if old.reason not in reasons]
            merged[name] = [*drains, *not_replaced]
        if saved:
            self._replace_all(merged)

    def _read_files(self, directory: StateDirectory) -> ByName:
        def parse(content: Json) -> list[tuple[str, list[Drain]]]:
            is_foreign = content.pop(PRIVATE, False) and directory.path != self.directory.path
            return [] if is_foreign else parse_each(content.items(), _parse_entry)

        drains = dict(directory.load(FILE, parse) or ())
        if drains:
            self._source_files.append((directory, FILE))
        if directory is self._daemon_directory:
            vrrp_drain = directory.load(VRRP_FILE, _parse_drain)
            if vrrp_drain:
                self._source_files.append((directory, VRRP_FILE))
                drains = {ALL: [vrrp_drain], **drains}
        return drains

    async def save(self) -> bool:
        """Write what has changed, and return whether the drains survive a restart."""
        async with self._lock:
            if self.directory and (self._is_dirty or self.has_failed):
                self._is_dirty = False
                self.has_failed = not await asyncio.to_thread(self._write_file, self._by_name)
        return bool(self.directory) and not self.has_failed

    def _write_file(self, drains: ByName) -> bool:
        content = {name: _format_entry(entry) for name, entry in drains.items()}
        if not self.directory.save(FILE, {**content, PRIVATE: bool(self._daemon_directory)}):
            return False
        while self._source_files:
            # Remove the files that the drains came from, except for the one that was just written.
            directory, file = self._source_files.pop()
            if (directory.path, file) != (self.directory.path, FILE):
                directory.remove(file.name)
        return True

    async def close(self) -> None:
        await cancel_and_wait(self._late_restores)
        await self.save()
        if self._task is not None:
            await cancel_and_wait([self._task])

    def _replace_all(self, drains: ByName) -> None:
        # The prevailing drain comes first. `end_of` is infinite for a drain without a deadline.
        self._by_name = {
            name: sorted(entry, key=end_of, reverse=True) for name, entry in drains.items() if entry
        }
        self.current = {name: entry[0] for name, entry in self._by_name.items()}
        self._is_dirty = True
        if self._task is None or self._task.done():
            self._task = start_loop(self._save_and_expire, "drains")
        self._on_change()

    async def _save_and_expire(self) -> None:
        """Save changes and end drains in time, until neither is left to do."""
        while True:
            active = {name: self.all_of(name, clocks.now()) for name in self._by_name}
            if active != self._by_name:
                self._replace_all(active)
            await self.save()
            is_unsaved = self.has_failed or (self._is_dirty and self.directory)
            is_timed = any(drain.expires_at for entry in self._by_name.values() for drain in entry)
            if not is_unsaved and not is_timed:
                return
            await asyncio.sleep(CLOCK_INTERVAL)


def with_drain(present: Sequence[Drain], new: Drain) -> list[Drain]:
    """Return the drains that a name has after a new one, which comes last.

    A drain without a reason may be another person's too, so repeating it only lengthens it.
    """
    if not new.reason:
        new = replace(new, expires_at=last_expiry([new, *(drain for drain in present if not drain.reason)]))
    return [*(drain for drain in present if drain.reason != new.reason), new]


def _format_entry(drains: Sequence[Drain]) -> Json:
    prevailing, *covered = map(asdict, drains)
    return {**prevailing, COVERED: covered} if covered else prevailing


def _parse_entry(entry: tuple[str, Any]) -> tuple[str, list[Drain]]:
    name, value = entry
    values = [value, *typed(typed(value, dict).get(COVERED, []), list)]
    return name, [_parse_drain(typed(fields, dict)) or Drain() for fields in values]


def _parse_drain(value: Json) -> Drain | None:
    if not value:
        return None
    created_at = float(value.get("created_at", 0))
    expires_at = float(value.get("expires_at", 0))
    if not math.isfinite(created_at) or not math.isfinite(expires_at):
        raise ValueError("a time is no number")
    return Drain(
        by=str(value.get("by", "")),
        reason=str(value.get("reason", "")),
        created_at=created_at,
        expires_at=expires_at,
        keep_others=value.get("keep_others") is True,
        by_token=value.get("by_token") is True,
    )
