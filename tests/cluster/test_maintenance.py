"""One node is taken out of service at a time."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import threading
from unittest.mock import AsyncMock

import pytest
from lab.cluster_nodes import SERVERS, Nodes
from lab.etcd import Etcd
from until import until

from keepalive_py.system import upgrade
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


async def test_a_node_that_lags_behind_etcd_keeps_an_address_that_the_other_has_drained(
    nodes, capsys, monkeypatch
):
    config = SERVERS + "bgp_announcer {\n    prefix 192.0.2.0/24\n    announce_after 0\n    drain_time 0\n}\n"
    first, second = [await nodes.start(name, config) for name in ("lvs1", "lvs2")]

    def addresses_of_first(viewer):
        return viewer.membership.status()["nodes"].get("lvs1", {}).get("addresses")

    await until(lambda: addresses_of_first(first) == addresses_of_first(second) == ["192.0.2.10"])
    await until(lambda: first.membership.status()["nodes"].get("lvs2", {}).get("addresses"))
    monkeypatch.setattr(second.membership._follower, "_apply", AsyncMock())
    assert await first.ctl("drain", "--vip", "192.0.2.10") == 0
    await until(lambda: addresses_of_first(first) == [])
    for command in ("cluster may-stop", "drain --node --lock-timeout 0", "drain --vip 192.0.2.10"):
        assert await second.ctl(*command.split()) == 1
        assert "192.0.2.10 is announced by no other node" in capsys.readouterr().err


async def test_the_second_drain_waits_for_the_end_of_the_first(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = [await nodes.start(name, SERVERS + ANNOUNCER) for name in ("lvs1", "lvs2")]
    assert await first.ctl("drain", "--node", "--reason", "new kernel") == 0
    capsys.readouterr()
    drain = asyncio.create_task(second.ctl("drain", "--node"))
    errors: list[str] = []
    await until(lambda: errors.append(capsys.readouterr().err) or any(errors))
    assert re.match(r"waiting up to \S+( \S+)?: lvs1 is drained by .*: new kernel", "".join(errors))
    assert not drain.done()
    assert await first.ctl("undrain", "--node", "--reason", "new kernel") == 0
    assert await drain == 0
    await until(lambda: (first.membership.status()["maintenance"] or {}).get("node") == "lvs2")


async def test_the_last_node_that_announces_an_address_stays(
    nodes: Nodes, capsys: pytest.CaptureFixture[str]
) -> None:
    config = SERVERS + "bgp_announcer {\n    prefix 192.0.2.0/24\n    announce_after 0\n    drain_time 0\n}\n"
    first = await nodes.start("lvs1", config)
    await until(lambda: first.membership.status()["nodes"].get("lvs1", {}).get("addresses") == ["192.0.2.10"])
    assert await first.ctl("drain", "--node", "--lock-timeout", "0") == 1
    assert "192.0.2.10 is announced by no other node" in capsys.readouterr().err
    assert await first.ctl("cluster", "may-stop") == 1
    assert "192.0.2.10 is announced by no other node" in capsys.readouterr().err
    await nodes.start("lvs2", config)
    await until(lambda: first.membership.status()["nodes"].get("lvs2", {}).get("addresses") == ["192.0.2.10"])
    assert await first.ctl("drain", "--node") == 0


async def test_a_node_that_has_stopped_without_telling_etcd_keeps_the_others_in(nodes, capsys):
    first, second = [await nodes.start(name, SERVERS + ANNOUNCER) for name in ("lvs1", "lvs2")]
    await until(lambda: "lvs2" in first.membership.status()["nodes"])
    second.membership.begin_outage = AsyncMock(side_effect=TimeoutError)  # as beside a hung member
    await nodes.stop("lvs2")
    assert await first.ctl("cluster", "may-stop") == 1
    assert "no sign of life from lvs2" in capsys.readouterr().err


async def test_a_drain_does_not_count_on_a_node_that_has_stopped_without_telling_etcd(nodes, capsys):
    config = SERVERS + "bgp_announcer {\n    prefix 192.0.2.0/24\n    announce_after 0\n    drain_time 0\n}\n"
    first, second = [await nodes.start(name, config) for name in ("lvs1", "lvs2")]

    def announcing():
        return [name for name, node in first.membership.status()["nodes"].items() if node.get("addresses")]

    await until(lambda: len(announcing()) == 2)
    second.membership.begin_outage = AsyncMock(side_effect=TimeoutError)
    second.membership._presence._publish = AsyncMock()
    await nodes.stop("lvs2")
    assert await first.ctl("drain", "--node", "--lock-timeout", "0") == 1
    assert "no sign of life from lvs2" in capsys.readouterr().err


async def test_a_forgotten_node_loses_the_lock(nodes):
    first, second = [await nodes.start(name, SERVERS + ANNOUNCER) for name in ("lvs1", "lvs2")]
    await until(lambda: "lvs1" in second.membership.status()["nodes"])
    assert await first.ctl("drain", "--node", "--force") == 0
    assert await second.ctl("cluster", "forget", "lvs1") != 0
    await nodes.stop("lvs1")
    await until(lambda: second.membership.status()["missing_nodes"] == ["lvs1"])
    assert await second.ctl("cluster", "forget", "lvs9") != 0
    assert second.membership.status()["maintenance"]["node"] == "lvs1"
    assert await second.ctl("cluster", "forget", "lvs1") == 0
    await until(lambda: second.membership.status()["maintenance"] is None)


async def test_upgrades_wait_for_each_other(nodes: Nodes) -> None:
    first, second = [await nodes.start(name) for name in ("lvs1", "lvs2")]
    await first.membership.wait_turn()
    turn = asyncio.create_task(second.membership.wait_turn())
    await until(lambda: second.membership.status()["maintenance"] is not None)
    assert second.membership.status()["maintenance"]["node"] == "lvs1"
    assert not turn.done()
    await nodes.stop("lvs1")
    assert not turn.done()
    await nodes.start("lvs1")  # it is back: the next one may follow
    await asyncio.wait_for(turn, 30)


async def test_a_stopped_node_counts_until_it_is_back(nodes: Nodes) -> None:
    _, second = [await nodes.start(name) for name in ("lvs1", "lvs2")]
    await nodes.stop("lvs1")
    await until(lambda: second.membership.status()["maintenance"] is not None)
    assert second.membership.status()["maintenance"]["action"] == "stopped"
    assert "lvs1" not in second.membership.status()["nodes"]
    await nodes.start("lvs1")
    await until(lambda: second.membership.status()["maintenance"] is None)


async def test_an_undrain_without_etcd_frees_the_lock_later(nodes: Nodes, etcd: Etcd) -> None:
    first, second = [await nodes.start(name, SERVERS + ANNOUNCER) for name in ("lvs1", "lvs2")]
    assert await first.ctl("drain", "--node") == 0
    await until(lambda: second.membership.status()["maintenance"] is not None)
    etcd.stop()
    assert await first.ctl("undrain", "--node") == 0
    etcd.start()
    await until(lambda: second.membership.status()["maintenance"] is None)


async def test_an_upgrade_that_has_waited_is_checked_again(nodes, monkeypatch):
    monkeypatch.setattr(upgrade, "find_blocker", AsyncMock(return_value=""))
    first, second = [await nodes.start(name) for name in ("lvs1", "lvs2")]
    await first.membership.wait_turn()
    await until(lambda: second.membership.status()["maintenance"])
    refusal = asyncio.create_task(second.daemon.runtime.upgrade_blocker())
    await until(lambda: [each.kind for each in second.membership.problems()] == ["upgrade_waiting"])
    await asyncio.to_thread(os.unlink, second.daemon.runtime.options.config_file)
    await first.membership.end_outage()

    assert "no such file" in await asyncio.wait_for(refusal, 30)
    assert list(second.membership.problems()) == []
    await until(lambda: first.membership.status()["maintenance"] is None)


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
