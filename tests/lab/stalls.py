"""Measures whether the machine stood still during a test that failed. tests/system repeats only such tests.

A kernel in user mode stops while its host is busy, and the timers of the daemons in it then expire together.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator
from concurrent.futures import Executor, Future, wait
from typing import Any, TypeVar

import pytest

from keepalive_py.lab.live_time import LiveClock

T = TypeVar("T")
RECORD = "KEEPALIVE_STALLS"  # a file, which gets the longest stall in ms and the name of each failed test

_periods_of_runs: dict[Future[Any], list[float]] = {}
_periods_of_test: list[list[float]] = []


def submit(pool: Executor, work: Callable[..., T], *arguments: Any) -> Future[T]:
    """Start work for a later test, which takes it with `results`."""
    period: list[float] = []

    def timed() -> T:
        period.append(time.monotonic())
        try:
            return work(*arguments)
        finally:
            period.append(time.monotonic())

    future = pool.submit(timed)
    _periods_of_runs[future] = period
    return future


def results(*futures: Future[T]) -> list[T]:
    wait(futures)
    _periods_of_test.extend(_periods_of_runs[future] for future in futures)
    return [future.result() for future in futures]


class StallWatch:
    """A plugin of pytest."""

    def __init__(self) -> None:
        self._record = os.environ[RECORD]
        self._clock = LiveClock().__enter__()
        self._began = 0.0

    def pytest_runtest_logstart(self) -> None:
        self._began = time.monotonic()
        _periods_of_test.clear()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            stalls = (
                until - since
                for began, ended in _periods_of_test or [[self._began, time.monotonic()]]
                for since, until in self._clock.stalls
                if since < ended and until > began
            )
            with open(self._record, "a") as record:
                record.write(f"{max(stalls, default=0) * 1000:.0f} {report.nodeid}\n")
        return report

    def pytest_unconfigure(self) -> None:
        self._clock.__exit__()
