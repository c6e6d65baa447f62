"""Load kernel modules with modprobe(8). A kernel that has everything built in needs none."""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

from keepalive_py.errors import KeepaliveError, KernelError
from keepalive_py.system.subprocesses import run

# The path that the kernel itself uses: daemons often run without /sbin in PATH.
MODPROBE = Path("/proc/sys/kernel/modprobe")
MODPROBE_TIMEOUT = 10.0  # s
HINTS = {
    errno.EPERM: "load it as root, or with CAP_SYS_MODULE in the initial user namespace",
    errno.EINVAL: "see the kernel's log, and the module's options in /etc/modprobe.d",
}


async def load(module: str, **tuning: int) -> None:
    """Load a kernel module. Raises KeepaliveError with modprobe's message, KernelError if it has an errno.

    `tuning` has default values for parameters of the module. A value applies only if neither modprobe.d(5)
    nor the kernel's command line sets that parameter. If loading with them fails, it is retried without them,
    because before Linux 3.11 an unknown parameter is an error.
    """
    with contextlib.suppress(KeepaliveError):
        configured = await _modprobe("--show-depends", module) if tuning else ""
        parameters = [f"{name}={value}" for name, value in tuning.items() if f" {name}=" not in configured]
        if parameters:
            await _modprobe(module, *parameters)
            return
    await _modprobe(module)


def may_need_loading(module: str) -> bool:
    """Return False if the module is loaded, or if this kernel has no modules."""
    return MODPROBE.exists() and not Path("/sys/module", module).exists()


async def exists(module: str) -> bool:
    """Return whether modprobe knows the module. Needs no privilege."""
    try:
        await _modprobe("--dry-run", module)
    except KeepaliveError:
        return False
    return True


async def _modprobe(*arguments: str) -> str:
    command = f"modprobe {' '.join(arguments)}"
    try:
        result = await run([_program(), *arguments], MODPROBE_TIMEOUT)
    except TimeoutError:
        raise KeepaliveError(f"{command}: no end after {MODPROBE_TIMEOUT:g} s") from None
    except OSError as error:
        raise KeepaliveError(f"{command}: {error}") from error
    if result.status == 0:
        return result.out.decode(errors="replace")
    words = result.err.decode(errors="replace").strip().rpartition("\n")[2]
    for number in errno.errorcode:
        if words.endswith(f": {os.strerror(number)}"):
            raise KernelError(command, number, HINTS.get(number, "see the kernel's log"))
    raise KeepaliveError(f"{command}: {words or f'exit status {result.status}'}")


def _program() -> str:
    try:
        return MODPROBE.read_text().strip() or "modprobe"
    except OSError:
        return "modprobe"
