"""A count of all tracked connections is used again for a time that grows with its cost."""

import itertools
from collections import Counter

import pytest

from keepalive_py.dataplane import flows
from keepalive_py.system.pacing import Budget


@pytest.mark.parametrize(("cost", "scans"), [(0.01, 2), (10, 1)])
def test_only_a_quick_count_is_repeated_at_once(monkeypatch, cost, scans):
    tables = []
    monkeypatch.setattr(flows, "FOLLOW_UP", Budget(0.15))
    monkeypatch.setattr(flows, "count", lambda table, size: tables.append(table) or Counter())
    monkeypatch.setattr(flows.time, "thread_time", itertools.count(step=cost).__next__)
    counts = flows.ConnectionCounts()
    counts.update({})
    counts.update({})
    assert len(tables) == scans
    counts.update({"another": "table"})
    assert len(tables) == scans + 1
