"""Import modules after the start, without ever mixing two versions of this program in one process.

A package upgrade may have replaced the files since the start.

`guard` makes every import of this package compare the installed files with those of the start. It installs a
finder in `sys.meta_path` that only checks and finds nothing, so no import can bypass the comparison.

The daemon imports most modules at its start. The main exceptions are:

- The server of the API, with aiohttp. A thread imports it after the start, which so does not wait for it, or
  for the random numbers that OpenSSL needs.
- pyroute2 and regex. A configuration that needs one uses it as soon as it is loaded or applied.
- `daemon.assembly` itself, on a node that only runs VRRP (see `daemon.needs`).
- dnspython, most of `python_checks`, and the checks in `checkers.ON_DEMAND`. They are imported with the first
  configuration that uses them.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from types import ModuleType
from typing import Final

from keepalive_py.errors import KeepaliveError
from keepalive_py.system import entropy
from keepalive_py.system.switch_interval import short_switch_interval

__all__ = ["ProgramReplaced", "find_blocker", "guard", "load", "make_cache_directories"]

PACKAGE: Final = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
PREFIX: Final = "keepalive_py."


class ProgramReplaced(KeepaliveError):
    def __init__(self) -> None:
        super().__init__(
            "this needs code that the daemon has not loaded, and the installed version is no longer the"
            f" running one: upgrade the daemon with `kill -s RTMIN+10 {os.getpid()}`; if the log says"
            " `Upgrade refused`, correct the cause before any restart"
        )


class VersionGuard:
    """An import finder that raises ProgramReplaced if the installed package has changed since the start.

    It compares the version, and the sizes of the files: those tell apart builds that have the same version,
    such as a patched one.
    """

    def __init__(self, package: str = PACKAGE) -> None:
        self._package = package
        self._version = self._read_version()
        self._sizes = {path: _size_of(path) for path in _source_files(package)}

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        """Raises ProgramReplaced."""
        if name.startswith(PREFIX):
            base = os.path.join(self._package, *name.removeprefix(PREFIX).split("."))
            if self.is_replaced((f"{base}.py", f"{base}/__init__.py")):
                raise ProgramReplaced

    def is_replaced(self, paths: Iterable[str] = ()) -> bool:
        """Compare the version and these files, by default all."""
        return self._read_version() != self._version or any(
            _size_of(path) != self._sizes.get(path) for path in paths or self._sizes
        )

    def _read_version(self) -> bytes:
        """Raises OSError if the answer is unknown, as without descriptors."""
        with contextlib.suppress(FileNotFoundError), open(f"{self._package}/_version.py", "rb") as file:
            return file.read()
        return b""


def _source_files(package: str) -> Iterator[str]:
    for directory, folders, names in os.walk(package):
        folders[:] = [folder for folder in folders if folder != "__pycache__"]
        yield from (f"{directory}/{name}" for name in names if name.endswith(".py"))


def _size_of(path: str) -> int | None:
    try:
        return os.stat(path).st_size
    except (FileNotFoundError, NotADirectoryError):
        return None


def make_cache_directories(package: str = PACKAGE) -> None:
    """Create the directories for compiled modules. Under keepalived's umask of 0177, an import would create
    them so that nobody but root can enter or empty them."""
    if sys.dont_write_bytecode or sys.pycache_prefix:
        return
    for directory in {os.path.dirname(path) for path in _source_files(package)}:
        with contextlib.suppress(OSError):
            os.mkdir(f"{directory}/__pycache__")


def guard() -> None:
    """Let this process import only the version that is installed now."""
    sys.meta_path.insert(0, VersionGuard())


def find_blocker() -> str:
    """Return an error text if the installed files are no longer those of this process, else "".

    A late import would then fail, and a new worker process would run another version.
    """
    is_replaced = any(finder.is_replaced() for finder in sys.meta_path if isinstance(finder, VersionGuard))
    return str(ProgramReplaced()) if is_replaced else ""


async def load(module: str) -> None:
    """Import a large module in a thread. First wait for random numbers, which aiohttp needs at its import.

    `gc.freeze` hides the module's objects, which are never freed, from the garbage collector. Otherwise each
    full collection would block the event loop for 50 ms.
    """
    present = sys.modules.get(module)
    # A module that another thread is still importing does not count as loaded: the caller's own `import`
    # would block the event loop until that import ends.
    if present is not None and not getattr(present.__spec__, "_initializing", False):
        return
    await entropy.wait_available()
    with short_switch_interval():
        await asyncio.to_thread(importlib.import_module, module)
    gc.freeze()
