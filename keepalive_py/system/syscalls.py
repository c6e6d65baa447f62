"""System calls that Python or the C library may lack, by their numbers.

The numbers are those of this program, which can differ from the kernel's: a 32-bit Python also runs on a
64-bit kernel. They are from the kernel's tables (syscall.tbl, asm-generic/unistd.h).
"""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from typing import Final

__all__ = ["NUMBERS", "UnknownProcessor", "processor", "syscall"]

NAMES: Final = ("bpf", "finit_module", "delete_module")
# The numbers of the calls in NAMES, in that order: those of asm-generic, and then by processor.
GENERIC: Final = (280, 273, 106)
NUMBERS: Final = {
    "x86_64": (321, 313, 176),
    "i386": (357, 350, 129),
    "arm": (386, 379, 129),
    "aarch64": GENERIC,
    "riscv64": GENERIC,
    "loongarch64": GENERIC,
    "powerpc64le": (361, 353, 129),
    "s390x": (351, 344, 129),
}
# Since Linux 5.1 a new call has one number on all of these processors.
COMMON: Final = {"pidfd_open": 434, "pidfd_getfd": 438}

_libc = ctypes.CDLL(None, use_errno=True)


class UnknownProcessor(OSError):
    """The numbers of system calls are not known for this processor. That says nothing about the kernel."""

    def __init__(self, name: str) -> None:
        super().__init__(errno.ENOTSUP, f"keepalive-py does not support {name} on {processor()} processors")


def processor() -> str:
    """Return the processor that this Python was built for."""
    target: str = getattr(sys.implementation, "_multiarch", "unknown")  # such as arm-linux-gnueabihf
    return "x32" if target.endswith("x32") else target.partition("-")[0]


def syscall(name: str, *arguments: object) -> int:
    """Return the result of a call. Raises OSError."""
    if processor() not in NUMBERS:
        raise UnknownProcessor(name)
    result: int = _libc.syscall(COMMON.get(name) or NUMBERS[processor()][NAMES.index(name)], *arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
