"""What the status says of the table while the writer reads it: only news changes it."""

import asyncio
import errno

import pytest
from daemon_rig import virtual_server

from keepalive_py.daemon.status.snapshot import table_status
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.errors import KernelError
from keepalive_py.plan.steps import DeleteDestination

A, B = "192.0.2.1", "192.0.2.2"
SERVICES = "".join(virtual_server(A, B, address=f"10.0.0.{number}") for number in (1, 2, 3))


class SlowDataplane(MemoryDataplane):
    """Lets other tasks run in each operation, as a kernel does."""

    is_readable = True

    async def read(self):
        await asyncio.sleep(0)
        if not self.is_readable:
            raise KernelError("read IPVS", errno.EPERM)
        return await super().read()

    async def apply(self, steps):
        await asyncio.sleep(0)
        return await super().apply(steps)


@pytest.fixture
def kernel():
    return SlowDataplane()


async def states_during(rig, cause):
    """Return each new `in_sync` and `refused_steps`, from before `cause` until the writer rests."""
    writer, states = rig.balancer.writer, []

    def look():
        status = table_status(writer)
        if (state := (status["in_sync"], status["refused_steps"])) not in states[-1:]:
            states.append(state)

    look()
    cause()
    rest = asyncio.ensure_future(writer.wait_synced())
    while not rest.done():
        look()
        await asyncio.sleep(0)
    look()
    return states


async def states_at_the_timer(rig):
    return await states_during(rig, rig.balancer.writer.read_timer.read)


async def test_a_reading_that_finds_nothing_leaves_the_table_in_sync(start, kernel):
    rig = await start(SERVICES, kernel)
    assert await states_at_the_timer(rig) == [(True, 0)]


async def test_a_difference_is_out_of_sync_until_it_is_repaired(start, kernel):
    rig = await start(SERVICES, kernel)
    before = kernel.table()
    key, entry = next(iter(before.items()))
    await kernel.apply([DeleteDestination(key, next(iter(entry.destinations)))])
    assert await states_at_the_timer(rig) == [(True, 0), (False, 0), (True, 0)]
    assert kernel.table() == before


@pytest.mark.parametrize("request_", ["schedule_read", "force_repair", "mark_all_dirty"])
async def test_work_with_a_cause_is_out_of_sync_from_its_request_on(start, kernel, request_):
    rig = await start(SERVICES, kernel)
    cause = getattr(rig.balancer.writer, request_)
    assert await states_during(rig, cause) == [(True, 0), (False, 0), (True, 0)]


async def test_refusals_count_until_their_repetition_succeeds(start, kernel):
    kernel.refuse_next(errno.ENOMEM, f"add {A}", times=6)
    rig = await start(SERVICES, kernel)
    assert await states_at_the_timer(rig) == [(True, 3)]
    assert await states_at_the_timer(rig) == [(True, 3), (True, 0)]


async def test_a_table_that_can_be_read_again_is_in_sync_only_when_it_has_caught_up(start, kernel):
    rig = await start(SERVICES, kernel)
    writer, kernel.is_readable = rig.balancer.writer, False
    writer.schedule_read()
    await rig.fails(A)  # is lost with the reading
    kernel.is_readable = True
    writer.read_timer.read()
    rest = asyncio.ensure_future(writer.wait_synced())
    while not rest.done():
        await asyncio.sleep(0)
        has_caught_up = all(len(entry.destinations) == 1 for entry in kernel.table().values())
        assert has_caught_up or not table_status(writer)["in_sync"]
    assert has_caught_up
    assert table_status(writer)["in_sync"]
