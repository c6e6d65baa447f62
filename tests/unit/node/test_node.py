"""The states of the node's addresses, and its drains."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from keepalive_py.net import parse_address
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.node.component import Node
from keepalive_py.node.drains import ALL, Drain, Drains
from keepalive_py.system.state_directory import StateDirectory

VIP, OTHER = parse_address("192.0.2.1"), parse_address("192.0.2.2")


@pytest.fixture
def state(tmp_path):
    return StateDirectory(str(tmp_path / "state"))


@pytest.fixture
async def node(state):
    node = Node(state)
    yield node
    await node.close(keep_table=False)


def holder(state, woken=None):
    return SimpleNamespace(addresses=lambda: [HeldAddress(VIP, state)], wake=woken and woken.set)


@pytest.mark.parametrize("step", [1, -1])
async def test_of_two_holders_the_one_with_traffic_counts(node, step):
    node.holders += [holder(AddressState.DRAINED), holder(AddressState.SERVING)][::step]
    assert node.states() == {VIP: AddressState.SERVING}


async def test_a_drain_concerns_its_address_and_one_of_the_node_all(node):
    node.drains.change(str(VIP), Drain("ann"))
    assert [node.drains.of(each, 0) for each in (VIP, OTHER, None)] == [Drain("ann"), None, None]
    node.drains.change(ALL, Drain("bob"))
    assert [node.drains.of(each, 0).by for each in (VIP, OTHER, None)] == ["ann", "bob", "bob"]


@pytest.mark.slow
async def test_a_drain_ends_in_time_and_wakes_the_holders(node):
    node.drains.change(ALL, Drain(expires_at=time.time() + 0.05))
    node.holders.append(holder(AddressState.DRAINED, woken := asyncio.Event()))
    await asyncio.wait_for(woken.wait(), 30)
    assert node.drains.current == {}


async def test_a_drain_that_is_not_saved_says_so_until_it_is(node, tmp_path):
    (tmp_path / "state").touch()
    node.drains.change(ALL, Drain())
    assert await node.drains.save() is False
    assert [problem.kind for problem in node.problems()] == ["drains_not_saved"]

    (tmp_path / "state").unlink()
    assert await node.drains.save() is True
    assert list(node.problems()) == []


async def test_without_a_directory_no_drain_counts_as_saved():
    assert await Drains(StateDirectory("")).save() is False


async def test_a_present_drain_wins_over_a_saved_one(state, tmp_path):
    former = Drains(StateDirectory(""))
    await former.load(str(tmp_path / "announcer"))
    former.change(ALL, Drain("old"))
    former.change(str(VIP), Drain("old"))
    await former.close()

    drains = Drains(state)
    drains.change(ALL, Drain("new"))
    await drains.load(str(tmp_path / "announcer"))
    await drains.close()
    assert drains.current == {ALL: Drain("new"), str(VIP): Drain("old")}
