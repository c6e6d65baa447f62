"""A note for commands that read the kernel on a host where DPVS forwards."""

from __future__ import annotations

import os
import sys

from keepalive_py.config.blocks.dpvs import CONTROL_SOCKET

__all__ = ["note_dpvs"]


def note_dpvs(alternative: str) -> None:
    """If DPVS runs on this host, print that `alternative` shows the same information for DPVS."""
    if os.path.exists(CONTROL_SOCKET):
        print(f"keepalive-ctl: this reads the kernel, not DPVS; for DPVS use {alternative}", file=sys.stderr)
