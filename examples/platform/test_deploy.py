"""The deployment job on three nodes, which run the production files in etc/."""

import asyncio
from pathlib import Path

import pytest
from deploy import deploy

from keepalive_py.library import KeepaliveError
from keepalive_py.pytest_plugin import StartCluster
from keepalive_py.testing import Cluster

MAIN = Path(__file__).parent / "etc/keepalived.conf"
NODES = ("lb1", "lb2", "lb3")
SHOP = "192.0.2.10"
A, B, C = (f"10.3.0.{host}:80" for host in (11, 12, 13))


@pytest.fixture
async def cluster(mock_cluster: StartCluster) -> Cluster:
    cluster = await mock_cluster(MAIN, *NODES)
    await cluster.expect_holder(SHOP, *NODES, within=30)
    return cluster


async def test_no_client_reaches_a_server_while_it_restarts(cluster: Cluster) -> None:
    reached = []

    async def restart(address: str) -> None:
        cluster.fail(address)
        await asyncio.sleep(10)
        reached.append(await cluster.reached(SHOP))
        cluster.recover(address)

    await cluster.clock.run(deploy(cluster["lb1"].control, "shop", restart))
    assert reached == [dict.fromkeys(NODES, others) for others in ([B, C], [A, C], [A, B])]
    await cluster.advance(5)
    assert await cluster.reached(SHOP) == dict.fromkeys(NODES, [A, B, C])


async def test_another_node_finishes_a_failed_run_and_spares_a_host_in_repair(cluster: Cluster) -> None:
    restarted = []

    async def restart(address: str) -> None:
        restarted.append(address)
        if len(restarted) == 1:
            raise KeepaliveError("the disk is full")

    assert (await cluster["lb3"].ctl("disable", C, "--reason", "repair")).status == 0
    with pytest.raises(KeepaliveError, match="disk"):
        await cluster.clock.run(deploy(cluster["lb1"].control, "shop", restart))
    await cluster["lb1"].kill()
    assert await cluster.reached(SHOP) == {"lb2": [B], "lb3": [B]}

    await cluster.advance(15)
    assert (await cluster["lb2"].ctl("cluster", "forget", "lb1")).status == 0
    await cluster.clock.run(deploy(cluster["lb2"].control, "shop", restart))
    assert restarted == ["10.3.0.11", "10.3.0.11", "10.3.0.12"]
    await cluster.advance(5)
    assert await cluster.reached(SHOP) == {"lb2": [A, B], "lb3": [A, B]}
