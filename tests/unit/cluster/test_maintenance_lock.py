"""One node is taken out of service at a time."""

import asyncio
import re
from unittest.mock import AsyncMock

import pytest
from lab.cluster_nodes import SERVERS
from operating import ctl, membership, until, view

from keepalive_py.system import upgrade
from keepalive_py.testing import Options

pytestmark = pytest.mark.slow

VIP = "192.0.2.10"
CLUSTER = SERVERS + "cluster {\n    endpoint http://127.0.0.1:1\n}\n"
WITHOUT_ADDRESSES = CLUSTER + "bgp_announcer { }\n"
ANNOUNCING = CLUSTER + "bgp_announcer {\n    prefix 192.0.2.0/24\n    announce_after 0\n    drain_time 0\n}\n"
EMPTYING = Options(keep_table=False)  # only a stop that removes the table takes the lock
MAY_STOP = ("cluster", "may-stop")


async def until_announcing(*nodes):
    """Wait until each of the nodes knows that they all announce the address."""

    def addresses():
        return [view(node)["nodes"].get(other.name, {}).get("addresses") for node in nodes for other in nodes]

    await until(nodes[0], lambda: addresses() == [[VIP]] * len(nodes) ** 2)


async def test_a_node_that_lags_behind_etcd_keeps_an_address_that_the_other_has_drained(
    mock_cluster, monkeypatch
):
    first, second = await mock_cluster(ANNOUNCING, "lvs1", "lvs2")
    await until_announcing(first, second)
    monkeypatch.setattr(membership(second)._follower, "_apply", AsyncMock())
    await ctl(first, "drain", "--vip", VIP)
    await until(first, lambda: view(first)["nodes"]["lvs1"]["addresses"] == [])
    for command in ("cluster may-stop", "drain --node --lock-timeout 0", f"drain --vip {VIP}"):
        assert (
            f"{VIP} is announced by no other node" in (await ctl(second, *command.split(), status=1)).stderr
        )


async def test_the_second_drain_waits_for_the_end_of_the_first(mock_cluster):
    first, second = await mock_cluster(WITHOUT_ADDRESSES, "lvs1", "lvs2")
    await ctl(first, "drain", "--node", "--reason", "new kernel")
    drain = second.start_ctl("drain", "--node")
    await first.advance(10)
    assert not drain.done()
    await ctl(first, "undrain", "--node", "--reason", "new kernel")
    result = await first.clock.run(drain)
    assert result.status == 0
    assert re.match(r"waiting up to \S+( \S+)?: lvs1 is drained by .*: new kernel", result.stderr)
    await until(first, lambda: (view(first)["maintenance"] or {}).get("node") == "lvs2")


async def test_the_last_node_that_announces_an_address_stays(mock_cluster):
    first, second = await mock_cluster(ANNOUNCING, "lvs1", "lvs2", start=False)
    await first.start()
    await until_announcing(first)
    for words in (("drain", "--node", "--lock-timeout", "0"), MAY_STOP):
        assert f"{VIP} is announced by no other node" in (await ctl(first, *words, status=1)).stderr
    await second.start()
    await until_announcing(first, second)
    await ctl(first, "drain", "--node")


async def test_a_node_that_has_stopped_without_telling_etcd_keeps_the_others_in(mock_cluster):
    first, second = await mock_cluster(WITHOUT_ADDRESSES, "lvs1", "lvs2", options=EMPTYING)
    await until(first, lambda: "lvs2" in view(first)["nodes"])
    membership(second).begin_outage = AsyncMock(side_effect=TimeoutError)  # as beside a hung member
    await second.stop()
    assert "no sign of life from lvs2" in (await ctl(first, *MAY_STOP, status=1)).stderr


async def test_a_drain_does_not_count_on_a_node_that_has_stopped_without_telling_etcd(mock_cluster):
    first, second = await mock_cluster(ANNOUNCING, "lvs1", "lvs2", options=EMPTYING)
    await until_announcing(first, second)
    membership(second).begin_outage = AsyncMock(side_effect=TimeoutError)
    membership(second)._presence._publish = AsyncMock()
    await second.stop()
    result = await ctl(first, "drain", "--node", "--lock-timeout", "0", status=1)
    assert "no sign of life from lvs2" in result.stderr


async def test_a_forgotten_node_loses_the_lock(mock_cluster):
    first, second = await mock_cluster(WITHOUT_ADDRESSES, "lvs1", "lvs2")
    await until(second, lambda: "lvs1" in view(second)["nodes"])
    await ctl(first, "drain", "--node", "--force")
    assert (await second.ctl("cluster", "forget", "lvs1")).status != 0
    await first.stop()
    await until(second, lambda: view(second)["missing_nodes"] == ["lvs1"])
    assert (await second.ctl("cluster", "forget", "lvs9")).status != 0
    assert view(second)["maintenance"]["node"] == "lvs1"
    await ctl(second, "cluster", "forget", "lvs1")
    await until(second, lambda: view(second)["maintenance"] is None)


async def test_upgrades_wait_for_each_other(mock_cluster):
    first, second = await mock_cluster(CLUSTER, "lvs1", "lvs2")
    await first.clock.run(membership(first).wait_turn())
    turn = asyncio.create_task(membership(second).wait_turn())
    await until(second, lambda: view(second)["maintenance"])
    assert view(second)["maintenance"]["node"] == "lvs1"
    await first.stop()
    await second.advance(5)
    assert not turn.done()
    await first.start()  # it is back: the next one may follow
    await until(second, turn.done)
    await turn


async def test_a_stopped_node_counts_until_it_is_back(mock_cluster):
    first, second = await mock_cluster(CLUSTER, "lvs1", "lvs2", options=EMPTYING)
    await until(second, lambda: "lvs1" in view(second)["nodes"])
    await first.stop()
    await until(second, lambda: view(second)["maintenance"])
    assert view(second)["maintenance"]["action"] == "stopped"
    assert "lvs1" not in view(second)["nodes"]
    await first.start()
    await until(second, lambda: view(second)["maintenance"] is None)


async def test_an_upgrade_that_has_waited_is_checked_again(mock_cluster, monkeypatch):
    monkeypatch.setattr(upgrade, "find_blocker", AsyncMock(return_value=""))
    first, second = await mock_cluster(CLUSTER, "lvs1", "lvs2")
    await first.clock.run(membership(first).wait_turn())
    await until(second, lambda: view(second)["maintenance"])
    refusal = asyncio.create_task(second.runtime.upgrade_blocker())
    await until(second, lambda: [each.kind for each in membership(second).problems()] == ["upgrade_waiting"])
    second.config_file.unlink()
    await first.clock.run(membership(first).end_outage())

    assert "no such file" in await first.clock.run(refusal)
    assert list(membership(second).problems()) == []
    await until(first, lambda: view(first)["maintenance"] is None)
