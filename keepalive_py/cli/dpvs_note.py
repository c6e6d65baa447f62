"""A note for commands that read the kernel on a host where DPVS forwards."""

from __future__ import annotations

import os
import sys
from typing import Final

__all__ = ["note_dpvs"]

CONTROL_SOCKET: Final = "/var/run/dpvs.ipc"  # of DPVS, by default


def note_dpvs(alternative: str) -> None:
    """Name the command that shows the same for DPVS, if this host has one."""
    if os.path.exists(CONTROL_SOCKET):
        print(f"keepalive-ctl: this reads the kernel, not DPVS; for DPVS use {alternative}", file=sys.stderr)
