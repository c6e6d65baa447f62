"""The contract of every dataplane on nftables; and memory beside it on random steps."""

import asyncio

import pytest
from contract.dataplane_contract import Backend, DataplaneContract
from contract.values import endpoint, marked, service, virtual
from hypothesis import given, settings
from hypothesis import strategies as st

from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.dataplane.nftables.dataplane import NftablesDataplane
from keepalive_py.dataplane.nftables.support import SCHEDULERS
from keepalive_py.dataplane.nftables.table import NOTHING, ServiceTable
from keepalive_py.lab.namespace import Namespace
from keepalive_py.plan.steps import AddDestination, AddService, DeleteDestination, DeleteService
from keepalive_py.plan.table import Destination


class ReadsTheKernel(NftablesDataplane):
    """Compares each reading with that of a new socket, which remembers nothing."""

    async def read(self):
        table, fresh = await super().read(), ServiceTable(self._namespace)
        contents = fresh.read()
        fresh.close()
        assert contents.orphans == NOTHING
        assert (found := {key: placed.entry for key, placed in contents.services.items()}) == table
        return found


@pytest.fixture(scope="module")
def namespace():
    made = Namespace("node")
    yield str(made.path)
    made.close()


class TestNftables(DataplaneContract):
    @pytest.fixture
    async def backend(self, namespace):
        plane = ReadsTheKernel(namespace=namespace)
        await plane.open()
        yield Backend(plane, SCHEDULERS, (), only_nat=True)
        await plane.flush()
        await plane.close()


keys = st.sampled_from([virtual(), virtual(port=0), virtual("2001:db8::1"), marked(1)])
servers = st.sampled_from([endpoint("10.0.0.1"), endpoint("10.0.0.2", 0), endpoint("2001:db8:1::1")])
services = st.builds(
    service,
    keys,
    scheduler=st.sampled_from(["rr", "wrr", "mh", "fo", "nosuch"]),
    persistence_timeout=st.sampled_from([0, 60]),
)
destinations = st.builds(Destination, servers, weight=st.sampled_from([0, 1, 50, 99_999, -1]))
steps = (
    st.builds(AddService, services)
    | st.builds(AddDestination, keys, destinations)
    | st.builds(AddDestination, keys, destinations)
    | st.builds(DeleteDestination, keys, servers)
    | st.builds(DeleteService, keys)
)


@settings(max_examples=30)
@given(st.lists(st.lists(steps, min_size=8, max_size=20), min_size=4, max_size=6))
def test_any_steps_leave_the_table_of_memory_and_nothing_else(namespace, batches):
    async def compare():
        kernel, memory = ReadsTheKernel(namespace=namespace), MemoryDataplane()
        await kernel.open()
        try:
            for batch in batches:
                ours, theirs = await kernel.apply(batch), await memory.apply(batch)
                assert [(r.step, r.errno) for r in ours] == [(r.step, r.errno) for r in theirs]
                assert await kernel.read() == await memory.read()
        finally:
            await kernel.flush()
            await kernel.close()

    asyncio.run(compare())
