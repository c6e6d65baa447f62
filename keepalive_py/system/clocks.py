"""The clocks by which overrides, drains, locks and saved health age. The test kit makes them virtual.

Timers use the time of the event loop, and measurements of cost use the module `time`.
"""

from __future__ import annotations

import time
from typing import Protocol

__all__ = ["Clocks", "monotonic", "now", "use"]


class Clocks(Protocol):
    def time(self) -> float: ...

    def monotonic(self) -> float: ...


_clocks: Clocks = time


def now() -> float:
    """Return the time of day, as Unix time."""
    return _clocks.time()


def monotonic() -> float:
    return _clocks.monotonic()


def use(clocks: Clocks) -> None:
    """Read these clocks in the whole process. The module `time` has those of the system."""
    global _clocks
    _clocks = clocks
