"""Warns when the host's saved firewall contains our flowtable.

A flowtable names its interfaces. Before Linux 6.16, a ruleset with a flowtable fails to load while one of
these interfaces is missing, as can happen during a boot.
"""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

from keepalive_py.kernel.links import kernel_version
from keepalive_py.kernel_resources import FLOW_TABLE
from keepalive_py.problem import Problem

LATE_DEVICES_SINCE: Final = (6, 16)
FILES: Final = ("/etc/nftables.conf", "/etc/sysconfig/nftables.conf", "/etc/nftables/*", "/etc/nftables.d/*")


def find_saved() -> Iterator[Problem]:
    """Yield a problem for each file of the host's firewall that has our flowtable. Blocks."""
    if kernel_version() >= LATE_DEVICES_SINCE:
        return
    for pattern in FILES:
        for path in filter(os.path.isfile, glob.glob(pattern)):
            with contextlib.suppress(OSError):
                if _has_table(path, os.stat(path).st_mtime_ns):
                    yield Problem(
                        "flowtable_saved",
                        "the firewall fails at a boot if an interface of the flowtable comes after it",
                        path,
                        f"it has the table {FLOW_TABLE}",
                        "delete that table from the file",
                    )


@lru_cache(maxsize=64)
def _has_table(path: str, changed_at: int) -> bool:
    """Return whether the file has the table. `changed_at` only makes the cache miss after an edit."""
    return f"table inet {FLOW_TABLE} {{".encode() in Path(path).read_bytes()
