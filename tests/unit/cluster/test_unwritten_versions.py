"""A node that cannot write a good version reports that, holds no other node up, and takes it later."""

import re

import pytest

from keepalive_py.control.reloads import TrialResult
from keepalive_py.daemon.trial.trial import NodeTrial

pytestmark = pytest.mark.slow

VIP = "192.0.2.10"
OLD, NEW = "10.0.0.1:80", "10.0.0.2:80"
NODES = ("lb1", "lb2", "lb3")
MAIN = """\
include /etc/keepalived/teams/*.conf
bgp_announcer {
    prefix 192.0.2.0/24
}
cluster {
    endpoint https://10.9.0.1:2379
    config_file /etc/keepalived/teams/*.conf
    settle_time 5
}
"""
FAULTS = pytest.mark.parametrize("fault", ["fill_disk", "make_disk_read_only"])


def write_teams(directory, server):
    (directory / "teams").mkdir(exist_ok=True)
    for port in (80, 81):
        real = f"real_server {server.replace(':', ' ')} {{\nTCP_CHECK {{\nretry 0\n}}\n}}\n"
        text = f"virtual_server {VIP} {port} {{\nprotocol TCP\nlvs_sched rr\ndelay_loop 1\n{real}}}\n"
        (directory / "teams" / f"{port}.conf").write_text(text)


async def put(node, *words):
    result = await node.ctl("cluster", "config", "put", *words)
    assert result.status == 0, result


async def kinds(node):
    return {problem.kind for problem in await node.control.problems()}


@pytest.fixture
async def cluster(mock_cluster, tmp_path):
    """Version 1 has the server OLD in two files, and version 2 has NEW."""
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "keepalived.conf").write_text(MAIN)
    write_teams(tmp_path / "etc", OLD)
    cluster = await mock_cluster(tmp_path / "etc" / "keepalived.conf", *NODES)
    await cluster.expect_holder(VIP, *NODES, within=30)
    await put(cluster["lb1"])
    write_teams(cluster["lb1"].config_file.parent, NEW)
    await put(cluster["lb1"])
    return cluster


@FAULTS
@pytest.mark.parametrize("words", [("undo",), ("put", "--version", "1")], ids=" ".join)
async def test_an_undo_completes_when_the_disk_works_again(cluster, fault, words):
    getattr(cluster["lb2"], fault)()

    result = await cluster["lb1"].ctl("cluster", "config", *words)
    await cluster.advance(30)

    assert result.status == 1
    assert re.search("(?s)lb2.*it tries again by itself", result.stdout + result.stderr)
    assert await cluster.reached(VIP) == {"lb1": [OLD], "lb2": [NEW], "lb3": [OLD]}
    assert "version_failed" in await kinds(cluster["lb2"])

    cluster["lb2"].recover_disk()
    await cluster.advance(20)

    assert await cluster.reached(VIP) == dict.fromkeys(NODES, [OLD])
    assert not await kinds(cluster["lb2"]) & {"version_failed", "version_differs", "state_not_saved"}
    await put(cluster["lb2"], "--version", "2")
    assert await cluster.reached(VIP) == dict.fromkeys(NODES, [NEW])


async def test_a_new_version_that_a_node_cannot_write_does_not_return(cluster):
    cluster["lb2"].fill_disk()
    write_teams(cluster["lb1"].config_file.parent, "10.0.0.3:80")

    assert (await cluster["lb1"].ctl("cluster", "config", "put")).status == 1
    cluster["lb2"].recover_disk()
    await cluster.advance(30)

    assert await cluster.reached(VIP) == dict.fromkeys(NODES, [NEW])


async def test_the_files_of_a_failed_trial_are_restored_when_there_is_room(cluster, monkeypatch):
    node = cluster["lb1"]
    path = node.config_file.parent / "teams" / "80.conf"
    write_teams(node.config_file.parent, "10.0.0.3:80")
    await put(node)
    good = path.read_text()

    async def fail_on_a_full_disk(*_):
        node.fill_disk()
        return TrialResult("clients fail")

    monkeypatch.setattr(NodeTrial, "watch", fail_on_a_full_disk)

    assert (await node.ctl("cluster", "config", "put", "--version", "1")).status == 1
    assert path.read_text() != good
    node.recover_disk()
    await cluster.advance(20)

    assert path.read_text() == good
    assert (await node.ctl("reload")).status == 0


@FAULTS
async def test_an_unsaved_hold_promises_no_safe_restart(cluster, fault):
    node = cluster["lb1"]
    getattr(node, fault)()

    await node.ctl("config", "rollback", "1")

    assert "a restart may run the files" in (await node.ctl("config", "status")).stdout
    node.recover_disk()
    await cluster.advance(20)
    assert "a restart does not run the files" in (await node.ctl("config", "status")).stdout
