"""Wait for a condition."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from keepalive_py.errors import KeepaliveError
from keepalive_py.lab.live_time import LiveClock

T = TypeVar("T")


class LabError(KeepaliveError, AssertionError):
    """The lab is not in the expected state."""


def eventually(
    probe: Callable[[], T], *, within: float, what: str | Callable[[], str], every: float = 0.05
) -> T:
    """Return the first true value of `probe`. Raises LabError after `within` seconds in which this machine
    ran, the time of the probes included.

    `what` describes the condition; a callable is evaluated after the time limit.
    """
    with LiveClock() as clock:
        while True:
            is_last_try = clock.seconds >= within
            value = probe()
            if value:
                return value
            if is_last_try:
                raise LabError(f"not within {within:g} s: {what if isinstance(what, str) else what()}")
            time.sleep(every)


def equal(probe: Callable[[], T], expected: T, *, within: float, what: str | Callable[[], str]) -> None:
    """Wait until `probe` returns `expected`. Raises LabError with the last value."""
    value: list[T] = []

    def is_equal() -> bool:
        value[:] = [probe()]
        return value[0] == expected

    try:
        eventually(is_equal, within=within, what=what)
    except LabError as error:
        raise LabError(f"{error}\nexpected: {expected}\nactual:   {value[0]}") from None
