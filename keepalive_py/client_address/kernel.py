"""Reads /sys/module, the kernel log, and whether this kernel allows to load modules.

It serves the loading of the modules, such as TOA, that show a real server the addresses of its clients.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from keepalive_py.client_address.load_errors import HostFacts

__all__ = ["LoadedModule", "TAINTS", "host", "collect_kernel_log", "is_graphics_module", "loaded_module"]

MODULES: Final = Path("/sys/module")
CAP_SYS_MODULE: Final = 16  # linux/capability.h
# Documentation/admin-guide/tainted-kernels.rst
TAINTS: Final = {
    "P": "proprietary", "F": "loaded by force", "C": "staging", "O": "out of tree", "E": "unsigned",
    "K": "live patch", "N": "for tests",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class LoadedModule:
    """A loaded module, as its directory in /sys/module shows it.

    A value in `parameters` is None if it cannot be read. A `built_in` module is a part of the kernel, and
    cannot be unloaded.
    """

    name: str
    version: str = ""
    srcversion: str = ""
    taint: str = ""
    state: str = "live"
    users: int = 0
    holders: tuple[str, ...] = ()
    parameters: dict[str, str | None] = field(default_factory=dict)
    built_in: bool = False

    @property
    def signed(self) -> bool:
        """Whether the module has a valid signature. Also true for a built-in one."""
        return "E" not in self.taint

    def taints(self) -> list[str]:
        return [TAINTS.get(letter, letter) for letter in self.taint]


def is_graphics_module(name: str, root: Path = MODULES) -> bool:
    """Return whether the loaded module of this name is the memory manager of Linux's graphics drivers.

    That module is named `ttm`, like one of the modules for client addresses.
    """
    signs = ("ttm/parameters/pages_limit", "drm/holders/ttm", "../class/drm/ttm")
    return name == "ttm" and any(os.path.lexists(root / sign) for sign in signs)


def loaded_module(name: str, root: Path = MODULES) -> LoadedModule | None:
    """Return None if the module is not loaded."""
    directory = root / name.replace("-", "_")
    if not directory.is_dir() or is_graphics_module(name, root):
        return None
    state = _read(directory / "initstate")
    return LoadedModule(
        name=directory.name,
        version=_read(directory / "version"),
        srcversion=_read(directory / "srcversion"),
        taint=_read(directory / "taint"),
        state=state or "live",
        users=int(_read(directory / "refcnt") or 0),
        holders=tuple(sorted(entry.name for entry in _entries(directory / "holders"))),
        parameters={entry.name: _parameter(entry) for entry in _entries(directory / "parameters")},
        # Only a loadable module has the file `initstate`.
        built_in=not state,
    )


def host(proc: Path = Path("/proc"), sys: Path = Path("/sys")) -> HostFacts:
    return HostFacts(
        release=os.uname().release,
        privileged=_has_cap_sys_module(proc / "self/status"),
        lockdown=_lockdown(sys / "kernel/security/lockdown"),
        disabled=_read(proc / "sys/kernel/modules_disabled") == "1",
        signatures_enforced=_read(sys / "module/module/parameters/sig_enforce") in ("Y", "1"),
    )


@contextmanager
def collect_kernel_log(module: str, path: Path = Path("/dev/kmsg")) -> Iterator[list[str]]:
    """Collect what the kernel logs about `module` or about loading during the block.

    The yielded list is filled at the end of the `with` block. It stays empty if this user may not read the
    log (kernel.dmesg_restrict). See Documentation/ABI/testing/dev-kmsg.
    """
    lines: list[str] = []
    try:
        log = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        yield lines
        return
    try:
        with suppress(OSError):
            os.lseek(log, 0, os.SEEK_END)
        try:
            yield lines
        finally:
            lines += [text for text in _records(log) if _is_relevant(text, module)]
    finally:
        os.close(log)


def _records(log: int) -> Iterator[str]:
    while True:
        try:
            record = os.read(log, 8192)
        except BrokenPipeError:  # the ring buffer has overwritten the next record
            continue
        except OSError:
            return
        _head, _semicolon, text = record.decode("utf-8", "replace").partition(";")
        yield text.partition("\n")[0]


def _is_relevant(text: str, module: str) -> bool:
    lower = text.lower()
    return any(word in lower for word in (f"{module.lower()}:", "lockdown", "module verification"))


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def _parameter(path: Path) -> str | None:
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return None


def _entries(path: Path) -> list[Path]:
    try:
        return sorted(path.iterdir())
    except OSError:
        return []


def _has_cap_sys_module(status: Path) -> bool:
    for line in _read(status).splitlines():
        if line.startswith("CapEff:"):
            return bool(int(line.split()[1], 16) >> CAP_SYS_MODULE & 1)
    return False


def _lockdown(path: Path) -> str:
    """Return the mode in brackets, as in `none [integrity] confidentiality`, and "" for none."""
    _before, bracket, rest = _read(path).partition("[")
    mode = rest.partition("]")[0] if bracket else ""
    return "" if mode == "none" else mode
