"""Measures whether the machine stood still during a test that failed. tests/system repeats only such tests.

A kernel in user mode stops while its host is busy, and the timers of the daemons in it then expire together.
A stall explains only a failed assertion or a timeout shortly after it: no traceback, and no `WrongState`.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable, Generator
from concurrent.futures import Executor, Future, wait
from typing import Any, TypeVar

import pytest

from keepalive_py.lab.live_time import LiveClock

T = TypeVar("T")
RECORD = "KEEPALIVE_STALLS"  # a file, which gets the longest stall in ms and the name of each failed test
MAX_DELAY = 90.0  # s from a stall to the failure that it causes: tests wait so long for a condition
TRACEBACK = re.compile(r"Traceback \(most recent call last\)|(?i:internal error)")

_periods_of_runs: dict[Future[Any], list[float]] = {}
_periods_of_test: list[list[float]] = []


class WrongState(AssertionError):
    """What has come to rest is wrong."""


def may_come_from_a_stall(error: BaseException) -> bool:
    kinds = (AssertionError, TimeoutError, subprocess.TimeoutExpired, pytest.fail.Exception)
    return isinstance(error, kinds) and not isinstance(error, WrongState) and not TRACEBACK.search(str(error))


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
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed:
            is_timed = call.excinfo is not None and may_come_from_a_stall(call.excinfo.value)
            stalls = (
                until - since
                for began, ended in _periods_of_test or [[self._began, time.monotonic()]]
                for since, until in self._clock.stalls
                if is_timed and since < ended and until > max(began, ended - MAX_DELAY)
            )
            with open(self._record, "a") as record:
                record.write(f"{max(stalls, default=0) * 1000:.0f} {report.nodeid}\n")
        return report

    def pytest_unconfigure(self) -> None:
        self._clock.__exit__()
