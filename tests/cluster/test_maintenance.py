"""One node is taken out of service at a time."""

from __future__ import annotations

import asyncio
import os
import signal
import threading

import pytest
from lab.cluster_nodes import SERVERS, Nodes
from lab.etcd import Etcd
from until import until

from keepalive_py.system.state_directory import StateDirectory

ANNOUNCER = "bgp_announcer { }\n"


async def test_the_second_drain_is_refused_with_the_name_of_the_first(
    nodes: Nodes, etcd: Etcd, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = [await nodes.start(name, SERVERS + ANNOUNCER) for name in ("lvs1", "lvs2")]
    assert await first.ctl("drain", "--node", "--reason", "new kernel") == 0
    assert await second.ctl("drain", "--node", "--lock-timeout", "0") == 1
    assert "lvs1 is drained by" in capsys.readouterr().err
    assert await second.ctl("cluster", "may-stop") == 1
    assert "lvs1 is drained by" in capsys.readouterr().err
    assert await first.ctl("cluster", "may-stop") == 0
    assert await second.ctl("drain", "--node", "--force") == 0
    assert await second.ctl("undrain", "--node") == 0
    assert await first.ctl("drain", "--node", "--reason", "new kernel") == 0
    assert await first.ctl("undrain", "--node", "--reason", "new kernel") == 0
    await until(lambda: second.membership.status()["maintenance"] is None)
    etcd.stop()
    assert await first.ctl("drain", "--node") == 1
    assert "cannot ask etcd" in capsys.readouterr().err
    assert await first.ctl("drain", "--node", "--force") == 0


async def test_a_node_that_lags_behind_etcd_may_not_stop_beside_a_drained_one(nodes, capsys, monkeypatch):
    first, second = [await nodes.start(name, SERVERS + ANNOUNCER) for name in ("lvs1", "lvs2")]
    assert await second.ctl("cluster", "may-stop") == 0
    disk_is_back = threading.Event()
    save = StateDirectory.save

    def stalled_save(state, *arguments):
        if state is second.membership._mutation_log._state:
            disk_is_back.wait(60)
        return save(state, *arguments)

    monkeypatch.setattr(StateDirectory, "save", stalled_save)
    try:
        assert await first.ctl("drain", "--node") == 0
        assert await second.ctl("cluster", "may-stop") == 1
        assert "lvs1 is drained by" in capsys.readouterr().err
        assert second.membership.status()["maintenance"] is None
    finally:
        disk_is_back.set()


async def test_a_node_may_not_stop_from_the_moment_that_etcd_hangs(nodes, etcd, capsys):
    node = await nodes.start("lvs1", SERVERS + ANNOUNCER)
    assert await node.ctl("cluster", "may-stop") == 0
    os.kill(etcd.pid(0), signal.SIGSTOP)
    try:
        assert await node.ctl("cluster", "may-stop") == 1
    finally:
        os.kill(etcd.pid(0), signal.SIGCONT)
    assert "should not stop now: cannot ask etcd" in capsys.readouterr().err


async def test_a_node_may_not_stop_while_etcd_is_full(nodes, etcd, capsys):
    node = await nodes.start("lvs1", SERVERS + ANNOUNCER)
    gateway = node.membership._gateway
    (member,) = (await gateway.call("cluster/member/list", {}))["members"]
    alarm = {"memberID": member["ID"], "alarm": "NOSPACE"}
    await gateway.call("maintenance/alarm", {"action": "ACTIVATE", **alarm})
    assert await node.ctl("cluster", "may-stop") == 1
    assert "database space exceeded" in capsys.readouterr().err
    await gateway.call("maintenance/alarm", {"action": "DEACTIVATE", **alarm})
    assert await node.ctl("cluster", "may-stop") == 0
    assert etcd.control("get", "/keepalive_py/web/space").stdout == ""


async def test_an_undrain_without_etcd_frees_the_lock_later(nodes: Nodes, etcd: Etcd) -> None:
    first, second = [await nodes.start(name, SERVERS + ANNOUNCER) for name in ("lvs1", "lvs2")]
    assert await first.ctl("drain", "--node") == 0
    await until(lambda: second.membership.status()["maintenance"] is not None)
    etcd.stop()
    assert await first.ctl("undrain", "--node") == 0
    etcd.start()
    await until(lambda: second.membership.status()["maintenance"] is None)


@pytest.mark.parametrize("other", ["--vip=192.0.2.10", "--node"])
async def test_of_two_nodes_that_drain_an_address_at_once_one_keeps_it(nodes, other):
    config = SERVERS + "bgp_announcer {\n    prefix 192.0.2.0/24\n    announce_after 0\n    drain_time 0\n}\n"
    first, second = [await nodes.start(name, config) for name in ("lvs1", "lvs2")]

    def all_announce():
        views = [node.membership.status()["nodes"].values() for node in (first, second)]
        return [row.get("addresses") for view in views for row in view] == [["192.0.2.10"]] * 4

    await until(all_announce)
    statuses = await asyncio.gather(
        first.ctl("drain", "--vip", "192.0.2.10"), second.ctl("drain", other, "--lock-timeout=0")
    )
    assert 1 in statuses
    assert await first.ctl("undrain", "--vip", "192.0.2.10") == 0
    assert await second.ctl("undrain", other) == 0
    await until(all_announce)  # a refusal leaves nothing behind
    assert await first.ctl("drain", "--vip", "192.0.2.10") == 0
    assert await second.ctl("drain", other, "--lock-timeout=0") == 1
