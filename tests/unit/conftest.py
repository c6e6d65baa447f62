"""Our own fixtures, also where the package is not installed."""

import pytest

from keepalive_py.system import conditions, log

pytest_plugins = ["keepalive_py.pytest_plugin"]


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
