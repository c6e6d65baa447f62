"""Changes of health do not wait for the writer's routine work."""

import asyncio

import pytest

from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.dataplane.writer import BUSY_DELAY, TableWriter
from keepalive_py.system.pacing import BusyPeriod
from keepalive_py.system.tasks import cancel_and_wait

PARTS = 100


@pytest.mark.parametrize("refused", [0, 1])
async def test_a_change_passes_the_routine_comparison(monkeypatch, refused):
    monkeypatch.setattr("keepalive_py.system.switch_interval.SLICE_TIME", 0)
    computed = []
    has_begun = asyncio.Event()

    def desired(indexes):
        for part in range(PARTS) if indexes is None else ["urgent"]:
            computed.append(part)
            has_begun.set()
            yield {}

    writer = TableWriter(MemoryDataplane(), desired, lambda events: None, print, interval=0)
    task = asyncio.create_task(writer.run())
    writer.refused = refused
    writer.schedule_read()
    await has_begun.wait()
    writer.mark_dirty(7)
    await writer.wait_written()
    assert "urgent" in computed
    assert len(computed) < PARTS / 2
    await writer.wait_synced()
    assert len(computed) == PARTS + 1
    await cancel_and_wait([task])


async def test_the_routine_comparison_waits_for_the_end_of_a_busy_period(virtual_clock, monkeypatch):
    computed = []

    def desired(indexes):
        computed.append(indexes)
        yield {}

    writer = TableWriter(MemoryDataplane(), desired, lambda events: None, print, interval=60)
    task = asyncio.create_task(writer.run())
    monkeypatch.setattr(BusyPeriod, "is_on", True)
    writer.mark_dirty(7)
    await virtual_clock.advance(71)
    assert computed == [{7}]
    monkeypatch.setattr(BusyPeriod, "is_on", False)
    await virtual_clock.advance(BUSY_DELAY)
    assert computed == [{7}, None]
    writer.close()
    await cancel_and_wait([task])
