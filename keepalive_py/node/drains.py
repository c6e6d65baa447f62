"""The store of the drains of virtual addresses: who asked for them, why, and until when.

A *drain* is an operator's request to move the clients of an address, or of the whole node, to other nodes.
An address can have one drain for each reason. The drain that ends last *prevails*.

Drains are saved, so that a drained node is still drained after a reboot. In the file, the prevailing drain
lists the others as `covered`:

    {"192.0.2.10": {"reason": "new switch", "expires_at": 0, ..., "covered": [{"reason": "test", ...}]}}

The file is in the daemon's state directory. If the daemon has none (its `StateDirectory` is then false), the
file is in the state directory of the BGP announcer. `Node` calls `load` for each configuration, which gathers
the drains in that one file:

1. `_read_files` reads both directories and VRRP_FILE, and returns the *source files* that have drains.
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

from keepalive_py.health.actors import Order, end_of, last_expiry
from keepalive_py.net import Address
from keepalive_py.node.orders import OrderStore
from keepalive_py.system import disk
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, renamed, typed
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["ALL", "Drain", "Drains", "describe_target", "with_drain"]


def _rename_times(content: Json) -> Json:
    return {name: renamed(drain, since="created_at", until="expires_at") for name, drain in content.items()}


FILE: Final = Format("drains.json", version=2, migrations={1: _rename_times})
VRRP_FILE: Final = Format("vrrp-drain.json", 2)  # of earlier releases: one drain of the whole node, or {}
ALL: Final = "all"  # stands for every address of the node
# A field that keeps daemon B from taking daemon A's drains, if A's state directory is also the directory of
# B's announcer. It is true in a file that a daemon has written to its own state directory.
PRIVATE: Final = "private"
COVERED: Final = "covered"


@dataclass(frozen=True, slots=True)
class Drain(Order):
    """The order to drain an address or the node."""

    def __str__(self) -> str:
        return f"drained by {self.by or 'an operator'}" + (f": {self.reason}" if self.reason else "")


ByName = Mapping[str, Sequence[Drain]]
Sources = list[tuple[StateDirectory, Format]]


class Drains(OrderStore[Drain]):
    """The drains of this node, by *name*: an address as text, or ALL.

    `current` has the prevailing drain of each name. `on_change` is called when a drain begins or ends, and
    `on_expired` gets a line for each whose time is over.
    """

    def __init__(self, state: StateDirectory, on_change: Callable[[], None] = lambda: None) -> None:
        super().__init__("drains")
        self.on_expired: Callable[[str], object] = lambda text: None
        self.current: dict[str, Drain] = {}
        self._by_name: ByName = {}
        self.directory = state  # where the file is written; `load` may change it to the announcer's
        self._daemon_directory = state
        self._on_change = on_change
        self._loaded_directories: set[str] = set()
        self._source_files: Sources = []  # removed after the next save
        self._lock = asyncio.Lock()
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
            self._restore(*reading.result())
        else:
            # The disk is slow. Go on without the saved drains, and merge them when they arrive.
            self._late_restores.append(start_task(self._restore_late(reading), "saved drains"))

    async def _restore_late(self, reading: disk.Job[tuple[ByName, Sources]]) -> None:
        self._restore(*await reading.result_whenever())

    def _restore(self, saved: ByName, sources: Sources) -> None:
        """Merge saved drains into the present ones, which replace those with the same reason."""
        self._source_files += sources
        merged = dict(saved)
        for name, drains in self._by_name.items():
            reasons = {drain.reason for drain in drains}
            not_replaced = [old for old in merged.get(name, ()) if old.reason not in reasons]
            merged[name] = [*drains, *not_replaced]
        if saved:
            self._replace_all(merged)

    def _read_files(self, directory: StateDirectory) -> tuple[ByName, Sources]:
        def parse(content: Json) -> list[tuple[str, list[Drain]]]:
            is_foreign = content.pop(PRIVATE, False) and directory.path != self.directory.path
            return [] if is_foreign else parse_each(content.items(), _parse_entry)

        sources = []
        drains = dict(directory.load(FILE, parse) or ())
        if drains:
            sources.append((directory, FILE))
        if directory is self._daemon_directory:
            vrrp_drain = directory.load(VRRP_FILE, _parse_drain)
            if vrrp_drain:
                sources.append((directory, VRRP_FILE))
                drains = {ALL: [vrrp_drain], **drains}
        return drains, sources

    async def save(self) -> bool:
        """Write what has changed, and return whether the drains survive a restart."""
        return await self.saver.flush() and bool(self.directory)

    def _prepare_write(self) -> Callable[[], bool]:
        return partial(self._write_file, self.directory, self._by_name, list(self._source_files))

    def _write_file(self, target: StateDirectory, drains: ByName, sources: Sources) -> bool:
        if not target:
            return True
        content = {name: _format_entry(entry) for name, entry in drains.items()}
        if not target.save(FILE, {**content, PRIVATE: bool(self._daemon_directory)}):
            return False
        for directory, file in sources:
            # Remove the files that the drains came from, except for the one that was just written.
            self._source_files.remove((directory, file))
            if (directory.path, file) != (target.path, FILE):
                directory.remove(file.name)
        return True

    async def close(self) -> None:
        await cancel_and_wait(self._late_restores)
        await self._close()

    def _replace_all(self, drains: ByName) -> None:
        # The prevailing drain comes first. `end_of` is infinite for a drain without a deadline.
        self._by_name = {
            name: sorted(entry, key=end_of, reverse=True) for name, entry in drains.items() if entry
        }
        self.current = {name: entry[0] for name, entry in self._by_name.items()}
        self._changed(self._orders())
        self._on_change()

    def _orders(self) -> list[Drain]:
        return [drain for entry in self._by_name.values() for drain in entry]

    def _end_expired(self, now: float) -> None:
        before = self._by_name
        self._replace_all({name: self.all_of(name, now) for name in before})
        for name, entry in before.items():
            for drain in entry:
                if not drain.is_active(now):
                    self.on_expired(f"Drain of {describe_target(name)} expired: it was {drain}")


def describe_target(name: str) -> str:
    return "the node" if name == ALL else f"VIP {name}"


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
