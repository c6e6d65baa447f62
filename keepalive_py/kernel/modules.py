"""Load kernel modules with modprobe(8). A kernel that has everything built in needs none."""

from __future__ import annotations

import asyncio
from pathlib import Path

from keepalive_py.system.subprocesses import run

# The path that the kernel itself uses: daemons often run without /sbin in PATH.
MODPROBE = Path("/proc/sys/kernel/modprobe")
MODPROBE_TIMEOUT = 10.0  # s


async def load(module: str, **defaults: int) -> bool:
    """Load a kernel module, and return whether that succeeded. `defaults` are for the parameters that neither
    modprobe.d(5) nor the kernel's command line sets."""
    configured = await _describe_loading(module) if defaults else ""
    parameters = (f"{name}={value}" for name, value in defaults.items() if f" {name}=" not in configured)
    return await _modprobe(module, *parameters)


async def _describe_loading(module: str) -> str:
    try:
        result = await run([_program(), "--show-depends", module], MODPROBE_TIMEOUT)
    except OSError:
        return ""
    return result.out.decode(errors="replace")


async def exists(module: str) -> bool:
    """Return whether modprobe knows the module. Needs no privilege."""
    return await _modprobe("--dry-run", module)


async def _modprobe(*arguments: str) -> bool:
    silent = asyncio.subprocess.DEVNULL
    try:
        result = await run([_program(), *arguments], MODPROBE_TIMEOUT, out=silent, err=silent)
    except OSError:  # includes TimeoutError
        return False
    return result.status == 0


def _program() -> str:
    try:
        return MODPROBE.read_text().strip() or "modprobe"
    except OSError:
        return "modprobe"
