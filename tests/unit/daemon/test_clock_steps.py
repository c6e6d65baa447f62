"""A step of the time of day changes no duration, and a stored deadline comes when the clock shows it."""

import asyncio
import time

import pytest

from keepalive_py.control.event_log import EventLog
from keepalive_py.daemon.balancer import health_store
from keepalive_py.daemon.overrides.store import OverrideStore
from keepalive_py.health.override import Action, Override
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.node.drains import ALL, Drain, Drains
from keepalive_py.system import clocks
from keepalive_py.system.state_directory import StateDirectory


@pytest.mark.parametrize("steps", [[3600], [-3600, 3600 + 60]], ids=["forwards", "back and corrected"])
async def test_overrides_and_drains_end_by_the_same_rule(virtual_clock, monkeypatch, steps):
    offset = time.time() - virtual_clock.now
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(clocks, "now", lambda: loop.time() + offset)
    store = OverrideStore(StateDirectory(""), EventLog(), lambda _: None)
    drains = Drains(StateDirectory(""))
    store.put(Override(action=Action.DRAIN, server="192.0.2.1", expires_at=clocks.now() + 60))
    drains.change(ALL, Drain(expires_at=clocks.now() + 60))
    for step in steps:
        await virtual_clock.advance(59 if step == steps[0] else 2)
        assert len(store.overrides.by_key) == len(drains.current) == 1
        offset += step
    await virtual_clock.advance(0.5)
    assert len(store.overrides.by_key) == len(drains.current) == 0


@pytest.mark.parametrize("step", [-3600, 3600])
def test_the_age_of_saved_health_does_not_follow_a_step(step):
    saved = {"written": 1e9, "written_monotonic": time.monotonic() - 5, "boot_id": boot_id(), "services": []}
    age, _, _ = health_store._parse(saved, 0.0, 1e9 + step)
    assert 5 <= age < 600
    age, _, _ = health_store._parse({**saved, "boot_id": "an earlier boot"}, 0.0, 1e9 + step)
    assert age == step
