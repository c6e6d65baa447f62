"""Our own fixtures, also where the package is not installed."""

import time

import pytest

from keepalive_py.daemon import default_state
from keepalive_py.system import conditions, disk, log

pytest_plugins = ["keepalive_py.pytest_plugin"]


@pytest.fixture(autouse=True)
def no_default_state(monkeypatch):
    """A start in this process would name the host's directory in the environment, for all later tests."""
    monkeypatch.setattr(default_state, "STATE_DIRECTORY", "/nonexistent/keepalive_py")


@pytest.fixture(autouse=True)
def no_disk_jobs_left():
    """The disk's threads outlive a test. Wait for them, or their log lines would appear in the next test."""
    yield
    for _ in range(3000):
        if not disk._running_jobs() and not disk._watchdog._conditions:
            return
        time.sleep(0.01)
    pytest.fail(f"The test leaves jobs on {[job.path for job in disk._running_jobs()]}.")


@pytest.fixture
def said(monkeypatch):
    """The warnings of the log."""
    lines = []
    monkeypatch.setattr(log, "warning", lambda text, **_: lines.append(text))
    return lines


@pytest.fixture
def short_back_off(monkeypatch):
    monkeypatch.setattr(conditions, "MIN_PAUSE", 0.02)
    monkeypatch.setattr(conditions, "MAX_PAUSE", 0.1)
