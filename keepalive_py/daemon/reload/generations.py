"""The configurations that ran last, with all their files, in the state directory.

Generation N is described in `config/N.json`. `config/N.files.json` has the texts and is written first, so a
listed generation is complete. All methods block: call them in a thread.

A `ConfigSnapshot`, or *capture*, has the texts that were read. Among them may be *pools*: files that list the
servers which have registered themselves. These change at each registration, so they make no new generation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from keepalive_py.daemon.reload.earlier_lists import parse_kept_lists
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, renamed

__all__ = ["DEFAULT_KEPT", "Generation", "Generations"]

DEFAULT_KEPT: Final = 10
DIRECTORY: Final = "config"
# A `Format` has a file name, its present version, and the conversions from older ones. Version 1 of the
# description had `since` for `applied_at`.
DESCRIPTION: Final = Format(f"{DIRECTORY}/N.json", 2, {1: lambda saved: renamed(saved, since="applied_at")})
TEXTS: Final = Format(f"{DIRECTORY}/N.files.json", 2)
NAME: Final = re.compile(r"(\d{1,15})\.json")


@dataclass(frozen=True, slots=True)
class Generation:
    """The description of a configuration that ran.

    `applied_at` is Unix time. `origin` is "files", or "generation N" if it repeats an older one. `services`
    and `servers` are counts.
    """

    number: int
    applied_at: float
    digest: str
    services: int
    servers: int
    files: tuple[str, ...]
    origin: str = "files"
    has_failed_trial: bool = False

    def as_json(self) -> dict[str, Any]:
        return {**asdict(self), "files": list(self.files)}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Generation:
        """Raises ValueError, KeyError, TypeError, OverflowError."""
        return cls(
            number=int(value["number"]),
            applied_at=float(value["applied_at"]),
            digest=str(value["digest"]),
            services=int(value["services"]),
            servers=int(value["servers"]),
            files=tuple(map(str, value["files"])),
            origin=str(value["origin"]),
            has_failed_trial=bool(value.get("has_failed_trial")),
        )


class Generations:
    """The store of the generations. `kept` is their maximum number."""

    def __init__(self, directory: StateDirectory, kept: int = DEFAULT_KEPT) -> None:
        self.directory = directory
        self.kept = max(1, kept)

    def all(self) -> list[Generation]:
        """Return all generations, the newest first."""
        generations = (self.find(number) for number in sorted(self._numbers(), reverse=True))
        return [generation for generation in generations if generation is not None]

    def newest(self) -> Generation | None:
        return next(iter(self.all()), None)

    def find(self, number: int) -> Generation | None:
        return self.directory.load(_numbered(DESCRIPTION, number), Generation.from_json)

    def texts(self, number: int) -> ConfigSnapshot | None:
        """Return the files of a generation; None if it is gone or damaged."""
        generation = self.find(number)
        if generation is None:
            return None
        return self.directory.load(_numbered(TEXTS, number), lambda saved: _parse_texts(saved, generation))

    def snapshots(self) -> list[ConfigSnapshot]:
        """Return the texts of all generations, the newest first."""
        snapshots = (self.texts(generation.number) for generation in self.all())
        return [snapshot for snapshot in snapshots if snapshot is not None]

    def add(
        self,
        capture: ConfigSnapshot,
        applied_at: float,
        services: int,
        servers: int,
        origin: str = "files",
        keep: int = 0,
    ) -> Generation | None:
        """Save a new generation and return it, or return None if it cannot be written.

        If the configuration differs from the newest generation only in its registered servers, return that
        generation instead. The oldest generations are removed, except the one with the number `keep`.
        """
        newest = self.newest()
        if newest is not None and self.is_same(newest, capture):
            return newest
        number = max(self._numbers(), default=0) + 1
        made = Generation(number, applied_at, capture.digest, services, servers, tuple(capture.texts), origin)
        if not self.directory.save(_numbered(TEXTS, number), capture.as_json()):
            return None
        if not self.directory.save(_numbered(DESCRIPTION, number), made.as_json()):
            return None
        self._forget_old(keep)
        return made

    def mark_failed(self, number: int) -> None:
        """Note that a generation has failed its trial, so that no operator takes it for a good one."""
        generation = self.find(number)
        if generation is not None:
            marked = replace(generation, has_failed_trial=True)
            self.directory.save(_numbered(DESCRIPTION, number), marked.as_json())

    def is_same(self, generation: Generation, capture: ConfigSnapshot) -> bool:
        """Return whether the generation has these texts, apart from the registered servers."""
        state = self.directory.path
        digest = capture.digest_without_pools(state)
        # A shortcut: if the capture has no pools, its full digest must equal the generation's. Where it does
        # not, the saved texts need not be read.
        if digest == capture.digest != generation.digest:
            return False
        saved = self.texts(generation.number)
        # Only a configuration that was rendered from a template has `inputs`.
        if saved is None or (saved.inputs is None) != (capture.inputs is None):
            return False
        return saved.digest_without_pools(state) == digest and saved.kept_lists == capture.kept_lists

    def _numbers(self) -> list[int]:
        names = (NAME.fullmatch(name) for name in self.directory.names(DIRECTORY))
        return [int(name.group(1)) for name in names if name]

    def _forget_old(self, keep: int) -> None:
        """Remove the oldest generations. The description goes first, so that a listed generation is
        complete.
        """
        for number in sorted(self._numbers(), reverse=True)[self.kept :]:
            if number == keep:
                continue
            self.directory.remove(f"{DIRECTORY}/{number}.json")
            self.directory.remove(f"{DIRECTORY}/{number}.files.json")


def _numbered(file: Format, number: int) -> Format:
    return file.named(file.name.replace("N", str(number)))


def _parse_texts(saved: Json, generation: Generation) -> ConfigSnapshot:
    snapshot = ConfigSnapshot.from_json(saved)
    if snapshot.digest != generation.digest:
        raise ValueError("the texts do not have the digest of their generation")
    if snapshot.kept_lists:
        parse_kept_lists(snapshot.kept_lists)  # raises if they are damaged
    return snapshot
