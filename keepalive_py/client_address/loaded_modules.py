"""Remembers which modules keepalive_py has loaded since boot, so that it unloads no others.

The same file says whether the eBPF program last ran without `trust`. That outlasts a boot.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, typed

__all__ = ["LoadedByUs"]

FILE: Final = Format("toa.json", 2)


class LoadedByUs:
    """The names of the modules that keepalive_py has loaded, saved in the state directory.

    `boot` is the kernel's boot ID; a file from another boot is ignored. Without a state directory, the names
    last only as long as this object.
    """

    def __init__(self, store: StateDirectory, boot: str) -> None:
        self._store = store
        self._boot = boot
        self._names: set[str] = set()

    def read(self) -> frozenset[str]:
        """Return the names, including those that another process has added."""
        names = self._store.load(FILE, self._parse)
        if names is not None:
            self._names = set(names)
        return frozenset(self._names)

    def ran_without_trust(self) -> bool:
        return bool(self._store.load(FILE, _ran_without_trust))

    def add(self, name: str, *, has_trust: bool = False) -> None:
        self._write(self.read() | {name}, has_trust=has_trust)

    def remove(self, name: str) -> None:
        self._write(self.read() - {name})

    def _parse(self, saved: Json) -> list[str] | None:
        if typed(saved["boot"], str) != self._boot:
            return None
        return parse_each(typed(saved["loaded"], list), lambda name: typed(name, str))

    def _write(self, names: frozenset[str], *, has_trust: bool = False) -> None:
        self._names = set(names)
        without_trust = not has_trust and self.ran_without_trust()
        self._store.save(FILE, {"boot": self._boot, "loaded": sorted(names), "without_trust": without_trust})


def _ran_without_trust(saved: Json) -> bool:
    """0.10.0 did not record this, and ran the program with or without `trust`."""
    return typed(saved.get("without_trust", bool(saved["loaded"])), bool)
