"""A daemon without replication leaves the rules of another one alone."""

from __future__ import annotations

import pytest

from keepalive_py.sessions.replication import component
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.system.state_directory import StateDirectory


@pytest.mark.parametrize("dataplane", ["memory", "ipvs"])
async def test_a_stop_does_not_touch_the_rules_of_another_daemon(
    dataplane: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[str] = []
    monkeypatch.setattr(component, "has_table", lambda name: True)
    monkeypatch.setattr(component, "NamedTable", opened.append)

    await SessionReplicator(dataplane, StateDirectory("")).close(keep_table=False)

    assert opened == []
