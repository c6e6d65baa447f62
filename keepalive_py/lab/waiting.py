"""Wait for a condition."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from keepalive_py.errors import KeepaliveError
from keepalive_py.lab.live_time import LiveClock

T = TypeVar("T")


class LabError(KeepaliveError, AssertionError):
    """The lab is not in the expected state.

    It is an AssertionError too, so a test reports it as a failure.
    """


def eventually(
    probe: Callable[[], T], *, within: float, what: str | Callable[[], str], every: float = 0.05
) -> T:
    """Call `probe` every `every` seconds, and return its first true value.

    Raises LabError after `within` seconds, including the time of the probes. Periods in which the machine
    stood still do not count (see `live_time`). `what` describes the condition for the error; a callable is
    called only then.
    """
    with LiveClock() as clock:
        while True:
            # Read the clock before the probe, so that one probe always begins after the time limit.
            is_last_try = clock.seconds >= within
            value = probe()
            if value:
                return value
            if is_last_try:
                raise LabError(f"not within {within:g} s: {what if isinstance(what, str) else what()}")
            time.sleep(every)


def equal(probe: Callable[[], T], expected: T, *, within: float, what: str | Callable[[], str]) -> None:
    """Wait until `probe` returns `expected`. Raises LabError with the last value."""
    # Holds the last result of the probe, for the error message.
    value: list[T] = []

    def is_equal() -> bool:
        value[:] = [probe()]
        return value[0] == expected

    try:
        eventually(is_equal, within=within, what=what)
    except LabError as error:
        if not value:  # the first probe has raised it
            raise
        raise LabError(f"{error}\nexpected: {expected}\nactual:   {value[0]}") from None
