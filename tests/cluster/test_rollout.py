"""A new configuration goes from node to node, and stops where it fails."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from lab.cluster_nodes import SERVERS, Node, Nodes
from until import until

from keepalive_py.cluster import gateway
from keepalive_py.cluster.component import ClusterComponent
from keepalive_py.daemon.trial.trial import NodeTrial

SETTLE_TIME = 0.3  # seconds
A, B = "10.0.0.1:80", "10.0.0.2:80"
Start = Callable[[str], Awaitable[Node]]


@pytest.fixture
def start(nodes: Nodes) -> Start:
    """Start a node whose virtual servers are in a file of their own, which the cluster shares."""

    async def start_node(name: str) -> Node:
        file = nodes.directory / name / "shared.conf"
        file.parent.mkdir(exist_ok=True)
        if not file.exists():
            file.write_text(SERVERS)
        return await nodes.start(
            name, f"include {file}\n", f"    config_file {file}\n    settle_time {SETTLE_TIME}\n"
        )

    return start_node


@pytest.fixture
async def cluster(start: Start) -> list[Node]:
    started = [await start(name) for name in ("lvs1", "lvs2", "lvs3")]
    await until(lambda: all(len(node.membership.status()["nodes"]) == 3 for node in started))
    return started


def write(node: Node, text: str) -> None:
    (node.directory / "shared.conf").write_text(text)


async def test_a_version_replaces_the_file_of_another_user_behind_a_link(cluster: list[Node], capsys) -> None:
    first, second, _ = cluster
    link, target = second.directory / "shared.conf", second.directory / "target.conf"
    link.rename(target)
    link.symlink_to(target)
    os.chown(target, 65534, 0)
    write(first, text := SERVERS.replace("weight 1", "weight 5"))
    assert await first.ctl("cluster", "config", "put", "--at-once") == 0
    assert (link.is_symlink(), target.read_text(), target.stat().st_uid) == (True, text, 65534)
    await until(lambda: all(each["version_running"] for each in first.membership.status()["nodes"].values()))
    assert await first.ctl("cluster", "status") == 0
    assert capsys.readouterr().out.count("shared version 1") == 3


UNREACHABLE = SERVERS.replace("{ weight 1 }", "{\n TCP_CHECK {\n connect_port 1\n retry 0\n }\n}").replace(
    "10.0.0.", "127.0.0."
)


async def test_a_bad_version_stops_at_the_first_node_which_keeps_the_edit(
    cluster: list[Node], capsys: pytest.CaptureFixture[str]
) -> None:
    assert await cluster[0].ctl("cluster", "config", "put", "--at-once") == 0
    write(cluster[1], UNREACHABLE)
    assert await cluster[1].ctl("cluster", "config", "put") == 1
    errors = capsys.readouterr().err
    assert "lvs2: TCP 192.0.2.10:80: has lost its quorum" in errors
    assert "shared.conf has your edit" in errors
    for node in cluster:
        assert await node.table() == {A: 1, B: 1}
        assert node.membership.status()["nodes"]["lvs1"]["version_running"] == 1
    texts = [(node.directory / "shared.conf").read_text() for node in cluster]
    assert texts == [SERVERS, UNREACHABLE, SERVERS]
    assert await cluster[0].ctl("cluster", "config", "put", "--version", "1") == 0
    assert (cluster[1].directory / "shared.conf").read_text() == SERVERS
    (copy,) = (cluster[1].directory / "state/unpublished").iterdir()
    assert copy.read_text() == UNREACHABLE
    assert cluster[1].daemon.runtime.life_cycle.rejected is None


async def test_an_interrupted_trial_is_undone_without_etcd_and_fails_again(start, nodes, etcd):
    node = await start("lvs1")
    await until(lambda: node.membership.status()["nodes"])
    assert await node.ctl("cluster", "config", "put") == 0
    file = node.directory / "shared.conf"
    with mock.patch.object(NodeTrial, "watch", side_effect=never) as watch:
        write(node, UNREACHABLE)
        assert await node.ctl("cluster", "config", "put", "--no-wait") == 0
        await until(lambda: watch.called)
        await nodes.stop()
    etcd.stop()
    node = await start("lvs1")
    await until(lambda: file.read_text() == SERVERS)
    etcd.start()
    await until(lambda: "lost its quorum" in node.membership.status()["newest_version"]["failure"])
    assert await node.table() == {A: 1, B: 1}


async def test_a_failed_version_that_changes_the_cluster_block_is_undone_once(nodes):
    file = nodes.directory / "lvs1" / "given.conf"
    node = await nodes.start("lvs1", more=f"config_file {file}\nsettle_time 0\n")
    await until(lambda: node.membership.status()["nodes"])
    assert await node.ctl("cluster", "config", "put") == 0
    good = file.read_text()
    edit = good.replace(SERVERS, UNREACHABLE).replace("settle_time 0", "settle_time 0.1")
    file.write_text(edit)
    assert await node.ctl("cluster", "config", "put", "--no-wait") == 0
    await until(lambda: (cluster_status(node).get("newest_version") or {}).get("failure"))
    assert (await node.table(), file.read_text()) == ({A: 1, B: 1}, edit)


def cluster_status(node: Node):
    """There is no membership for a moment while the block changes."""
    return node.daemon.runtime.components.get(ClusterComponent).status()


async def never(*_):
    await asyncio.Event().wait()


async def test_a_clock_that_differs_from_that_of_etcd_is_a_problem(start, monkeypatch):
    node = await start("lvs1")
    await until(lambda: node.membership.status()["nodes"])
    assert not list(node.membership.problems())
    with monkeypatch.context() as patch:
        patch.setattr(gateway, "time", SimpleNamespace(time=lambda: time.time() + 7200))
        await until(lambda: list(node.membership.problems()))
        (problem,) = node.membership.problems()
    assert problem.kind == "clocks_differ"
    assert re.match(r"this node is 72\d\d s ahead of http", problem.evidence)
    await until(lambda: not list(node.membership.problems()))


# ---------------------------------------------------------------- the operator has the last word


async def put(node, text, *options):
    write(node, text)
    return await node.ctl("cluster", "config", "put", *options)


async def test_a_shown_effect_is_accepted_on_all_nodes_and_by_one_that_returns(cluster, nodes, start, capsys):
    first, second, _ = cluster
    assert await put(first, SERVERS, "--at-once") == 0
    await nodes.stop("lvs3")
    await until(lambda: first.membership.status()["missing_nodes"])
    assert await put(first, UNREACHABLE, "--accept") == 1  # nothing was shown yet
    assert "until they return: lvs3" in capsys.readouterr().err
    await until(lambda: second.membership.status()["newest_version"]["failure"])
    assert [await node.ctl("cluster", "config", "diff") for node in (first, second)] == [1, 0]
    assert await put(first, UNREACHABLE, "--accept") == 0
    third = await start("lvs3")
    await until(lambda: third.membership.status()["nodes"].get("lvs3", {}).get("version_running") == 3)


async def test_a_trial_needs_the_answer_of_each_new_endpoint(nodes, etcd, capsys, monkeypatch):
    node = await nodes.start("lvs1")
    (file,) = map(Path, node.daemon.runtime.reloader.running.loaded.files)
    text = file.read_text()

    async def try_endpoint(url):
        file.write_text(text.replace("    name web\n", f"    name web\n    endpoint {url}\n"))
        return await node.ctl("reload", "--trial", "0")

    with socket.socket() as closed, monkeypatch.context() as patch:
        closed.bind(("127.0.0.1", 0))
        wrong = f"http://127.0.0.1:{closed.getsockname()[1]}"
        patch.setattr("keepalive_py.daemon.trial.evaluation.ANSWER_TIME", 0.0)
        assert await try_endpoint(wrong) == 1
    assert f"endpoint {wrong}: etcd is not reachable" in capsys.readouterr().err
    assert node.membership.block.endpoints == tuple(etcd.urls)
    assert await try_endpoint(etcd.urls[0].replace("127.0.0.1", "localhost")) == 0
    assert len(node.membership.block.endpoints) == 2
