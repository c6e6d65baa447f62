"""The directories of stored data: which files in them cannot be read, and which daemon they belong to."""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Iterator
from typing import TYPE_CHECKING, ClassVar, Final, cast

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.daemon.reload import generations
from keepalive_py.dataclasses import asdict, dataclass
from keepalive_py.problem import Problem
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, typed
from keepalive_py.system.stored_files import unreadable_files

if TYPE_CHECKING:
    from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer

__all__ = ["Owner", "StoredData", "owner_of"]

OWNER: Final = Format("daemon.json", 1)  # in the directory of the announcer


@dataclass(frozen=True, slots=True)
class Owner:
    """The control socket and the state directory of a daemon; "" for none."""

    control: str
    state_directory: str


def owner_of(directory: StateDirectory) -> Owner | None:
    """Return the daemon that used the directory of an announcer last, for commands that name only that."""
    return directory.load(
        OWNER, lambda saved: Owner(typed(saved["control"], str), typed(saved["state_directory"], str))
    )


class StoredData(Component):
    name: ClassVar[str] = "stored data"

    def __init__(self, state: StateDirectory, control: str | None) -> None:
        self._owner = Owner(os.path.abspath(control) if control else "", state.path)
        self._directories = [state.path, f"{state.path}/{generations.DIRECTORY}"] if state else []
        self._announcer_directory = ""

    async def configure(self, config: Config) -> None:
        block = cast("BgpAnnouncer | None", next(iter(config.extensions.get("bgp_announcer", ())), None))
        if block is not None and block.state_directory != self._announcer_directory:
            self._announcer_directory = block.state_directory
            await asyncio.to_thread(self._save_owner, StateDirectory(block.state_directory))

    def _save_owner(self, directory: StateDirectory) -> None:
        if owner_of(directory) != self._owner:
            directory.save(OWNER, asdict(self._owner))

    def problems(self) -> Iterator[Problem]:
        for file in unreadable_files([*self._directories, self._announcer_directory]):
            yield Problem(
                "stored_data_unreadable",
                f"the file is {file.why}, and what could not be read is not in effect",
                where=file.path,
                evidence=f"kept as {file.kept}",
                remedy=f"set again what is still needed of it, then: rm {shlex.quote(file.kept)}",
            )
