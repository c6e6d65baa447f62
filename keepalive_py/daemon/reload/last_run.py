"""What a start has to know about the daemon that used the state directory before it."""

from __future__ import annotations

import contextlib
from dataclasses import asdict, dataclass
from functools import cache
from typing import Final

from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["LastRun", "this_machine"]

FILE: Final = Format("config/last_run.json", 1)
MACHINE_ID: Final = "/etc/machine-id"


@dataclass(frozen=True, slots=True)
class LastRun:
    machine: str = ""  # "" if it is unknown
    config_id: str = ""  # of `--config-id`
    has_stopped: bool = True  # false while it runs, and so after a crash
    confirmed: str = ""  # the digest of files that an operator has confirmed, and that need a restart
    overruled_hold: str = ""  # why files have run in spite of a hold, until a person has reloaded

    @classmethod
    def load(cls, directory: StateDirectory) -> LastRun | None:
        return directory.load(FILE, _parse)

    def save(self, directory: StateDirectory) -> None:
        directory.save(FILE, asdict(self))

    def is_of(self, machine: str, config_id: str) -> bool:
        """Tell whether the saved generations and holds belong to this node."""
        is_same_machine = self.machine == machine or not (self.machine and machine)
        return is_same_machine and self.config_id == config_id


@cache
def this_machine() -> str:
    """Only the first call reads a file, and a start makes it before the event loop runs."""
    with contextlib.suppress(OSError), open(MACHINE_ID, encoding="ascii", errors="replace") as file:
        return file.read(64).strip()
    return ""


def _parse(saved: Json) -> LastRun:
    saved = {"overruled_hold": "", **saved}  # earlier releases lack it
    return LastRun(**{name: typed(saved[name], type(value)) for name, value in asdict(LastRun()).items()})
