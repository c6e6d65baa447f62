"""The pause between two sweeps of stale connections grows with the table, and must not delay a stop."""

import asyncio
import threading

from keepalive_py.dataplane.nftables import dataplane


async def test_close_sweeps_what_is_left_without_the_pause(monkeypatch):
    monkeypatch.setattr(dataplane, "SWEEP_SHARE", 1e-15)
    nat, swept, is_done = dataplane.DestinationNat(None), [], threading.Event()

    def sweep_once():
        swept.extend(nat._removed_servers)
        nat._removed_servers = {"second"} - set(swept)
        is_done.set()

    nat._sweep_once, nat._removed_servers = sweep_once, {"first"}
    nat._start_sweep()
    await asyncio.to_thread(is_done.wait, 30)
    await asyncio.wait_for(nat.close(), 30)
    assert swept == ["first", "second"]
