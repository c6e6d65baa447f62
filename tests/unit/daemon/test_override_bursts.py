"""Overrides that come at once share their writes, and none is answered before it is in the file."""

from __future__ import annotations

import asyncio
import json

import pytest

from keepalive_py.control.event_log import EventLog
from keepalive_py.daemon.overrides.store import OverrideStore
from keepalive_py.health.override import Action, Override
from keepalive_py.system.state_directory import StateDirectory


@pytest.mark.parametrize("disk_works", [True, False])
async def test_a_burst_shares_its_writes(tmp_path, monkeypatch, disk_works):
    writes = []
    write = StateDirectory.write

    def counted(directory, name, content):
        writes.append(name)
        return disk_works and write(directory, name, content)

    monkeypatch.setattr(StateDirectory, "write", counted)
    store = OverrideStore(StateDirectory(str(tmp_path)), EventLog(), lambda changed: None)

    async def drain(number):
        server = f"10.0.0.{number}"
        store.put(Override(action=Action.DRAIN, server=server))
        assert await store.is_saved() == disk_works
        if disk_works:
            saved = json.loads((tmp_path / "overrides.json").read_text())
            assert server in [each["server"] for each in saved["overrides"]]

    await asyncio.gather(*map(drain, range(100)))
    assert len(writes) == 1
    await store.close(keep_table=False)
    assert store.saver.has_failed != disk_works
