"""A new configuration goes from node to node, and stops where it fails."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from lab.cluster_nodes import SERVERS, Node, Nodes
from until import until

from keepalive_py.cluster import gateway
from keepalive_py.cluster.component import ClusterComponent
from keepalive_py.control.reloads import ReloadRequest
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


async def test_the_nodes_follow_one_after_the_other(
    cluster: list[Node], nodes: Nodes, start: Start, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second, third = cluster
    await nodes.stop("lvs3")
    write(second, SERVERS.replace("10.0.0.1 80 { weight 1", "10.0.0.1 80 { weight 5"))
    capsys.readouterr()
    assert await second.ctl("cluster", "config", "put", "--reason", "more memory") == 0
    output = capsys.readouterr().out
    assert {"version 1 is published", "lvs2 runs it", "lvs1 runs it"} <= set(output.splitlines())
    started = [re.findall(r"applying version 1 of .*/(lvs\d)/", line) for line in output.splitlines()]
    assert [name for names in started for name in names] == ["lvs2", "lvs1"]
    assert await first.table() == await second.table() == {A: 5, B: 1}
    third = await start("lvs3")  # it was away
    await until(lambda: third.membership.status()["nodes"].get("lvs3", {}).get("version_running") == 1)
    assert await third.table() == {A: 5, B: 1}
    assert await third.ctl("cluster", "config", "diff") == 0
    write(third, SERVERS)
    assert await third.ctl("cluster", "config", "diff") == 1
    assert await third.ctl("cluster", "config", "history") == 0
    output = capsys.readouterr().out
    assert "weight 5" in output
    assert "more memory" in output


@pytest.mark.parametrize(("watching", "status"), [(2, 0), (3, 1)])
async def test_a_rollout_fails_if_the_watch_has_left_no_node_to_try_it(cluster, capsys, watching, status):
    for node in cluster[:watching]:
        runtime = node.daemon.runtime
        runtime.reloader.options = replace(runtime.reloader.options, watch=True)
        write(node, SERVERS.replace("weight 1", "weight 5"))
        await runtime.life_cycle.submit(ReloadRequest()).result()  # as `--watch` does
    assert await cluster[0].ctl("cluster", "config", "put", "--json") == status
    assert ("no node has tried it" in capsys.readouterr().err) == bool(status)


async def test_a_version_that_is_only_published_says_so(cluster: list[Node], capsys) -> None:
    assert await put(cluster[0], SERVERS.replace("weight 1", "weight 5"), "--no-wait") == 0
    assert "not verified: no node is known to run it yet" in capsys.readouterr().out


async def test_diff_sees_a_change_of_only_a_secret_and_does_not_show_it(cluster: list[Node], capsys) -> None:
    first = cluster[0]
    assert await put(first, f"{SERVERS}# password Xyzzy\n", "--at-once") == 0
    assert await first.ctl("cluster", "config", "diff") == 0
    write(first, f"{SERVERS}# password Plugh\n")
    capsys.readouterr()
    assert await first.ctl("cluster", "config", "diff") == 1
    output = capsys.readouterr().out
    assert "differ only in secrets" in output
    assert "Xyzzy" not in output
    assert "Plugh" not in output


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


async def test_an_invalid_file_is_not_published_and_stays(cluster: list[Node], capsys) -> None:
    node = cluster[1]
    assert await node.ctl("cluster", "config", "put", "--at-once") == 0
    edit = SERVERS.replace("weight 1", "wieght 5")
    write(node, edit)
    assert await node.ctl("cluster", "config", "put", "--force") == 1
    assert "`wieght` is not a keyword" in capsys.readouterr().err
    assert node.membership.status()["newest_version"]["number"] == 1
    assert (node.directory / "shared.conf").read_text() == edit
    write(node, edit.replace("wieght", "weight"))
    assert await node.ctl("cluster", "config", "put", "--at-once") == 0
    assert await cluster[0].table() == {A: 5, B: 5}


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


async def test_all_nodes_go_back_if_a_later_one_fails(
    cluster: list[Node], capsys: pytest.CaptureFixture[str]
) -> None:
    first, second, third = cluster
    assert await first.ctl("cluster", "config", "put") == 0
    # An error in a file of the third node alone, which only the new version includes.
    for node, text in zip(cluster, ("", "", "virtual_server 192.0.2.11 80 {\n"), strict=True):
        (node.directory / "own.conf").write_text(text)
    write(first, "include own.conf\n" + SERVERS.replace("weight 1", "weight 5"))
    capsys.readouterr()
    assert await first.ctl("cluster", "config", "put") == 1
    output, errors = capsys.readouterr()
    assert {"lvs1 runs it", "lvs2 runs it"} <= set(output.splitlines())
    assert "\n  lvs3:" in errors
    assert "version 3 is back to version 1" in errors
    (copy,) = (first.directory / "state/unpublished").iterdir()
    assert copy.read_text().startswith("include own.conf")
    assert f"the text of version 2 is saved in {copy}" in output
    for node in cluster:
        assert await node.table() == {A: 1, B: 1}
        assert (node.directory / "shared.conf").read_text() == SERVERS
    order = re.findall(r"applying version 3 of .*/(lvs\d)/", output)
    assert order == ["lvs3", "lvs1", "lvs2"]
    await until(lambda: third.membership.status()["newest_version"]["is_complete"])


async def publish_and_stop(node: Node, nodes: Nodes) -> None:
    """The node stops before its trial has ended, even if the stop comes later than SETTLE_TIME."""
    with mock.patch.object(NodeTrial, "watch", side_effect=never):
        assert await node.ctl("cluster", "config", "put", "--no-wait") == 0
        await nodes.stop(node.name)


async def test_the_others_wait_while_the_first_node_is_away(
    cluster: list[Node], nodes: Nodes, start: Start
) -> None:
    """It may be away because of the new version."""
    await publish_and_stop(cluster[0], nodes)
    await until(lambda: "lvs1" not in cluster[1].membership.status()["nodes"])
    await asyncio.sleep(4 * SETTLE_TIME)
    assert [node.membership.status()["nodes"]["lvs2"]["version_running"] for node in cluster[1:]] == [0, 0]
    first = await start("lvs1")
    await until(lambda: (first.membership.status()["newest_version"] or {}).get("is_complete"))


async def test_one_operator_does_not_overwrite_another(start, capsys):
    first, second = await start("lvs1"), await start("lvs2")
    await until(lambda: len(first.membership.status()["nodes"]) == 2)
    assert await first.ctl("cluster", "config", "put", "--at-once") == 0
    write(first, SERVERS.replace("weight 1", "weight 2"))
    write(second, SERVERS.replace("weight 1", "weight 3"))
    assert await first.ctl("cluster", "config", "put", "--at-once") == 0
    assert await second.ctl("cluster", "config", "put") == 1
    assert "has replaced an edit" in capsys.readouterr().err
    (copy,) = (second.directory / "state/unpublished").iterdir()
    assert "weight 3" in copy.read_text()
    assert [problem.kind for problem in second.membership.problems()] == ["edit_replaced"]
    write(second, copy.read_text())
    assert await second.ctl("cluster", "config", "put", "--at-once") == 0
    assert (await first.table(), list(second.membership.problems())) == ({A: 3, B: 3}, [])


async def test_a_file_of_an_older_version_is_published_only_by_force(start, nodes, capsys):
    first, second = await start("lvs1"), await start("lvs2")
    await until(lambda: len(first.membership.status()["nodes"]) == 2)
    await publish_and_stop(first, nodes)
    write(second, SERVERS.replace("weight 1", "weight 3"))
    assert await second.ctl("cluster", "config", "put") == 1
    assert "the cluster has version 1" in capsys.readouterr().err
    assert await second.ctl("cluster", "config", "put", "--force") == 0


async def test_the_edit_of_a_refused_put_is_kept_when_a_version_replaces_it(start, nodes):
    first, second = await start("lvs1"), await start("lvs2")
    await until(lambda: len(first.membership.status()["nodes"]) == 2)
    await publish_and_stop(first, nodes)
    write(second, SERVERS.replace("weight 1", "weight 3"))
    assert await second.ctl("cluster", "config", "put") == 1
    await start("lvs1")
    await until(lambda: (second.membership.status()["newest_version"] or {}).get("is_complete"))
    (copy,) = (second.directory / "state/unpublished").iterdir()
    assert "weight 3" in copy.read_text()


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


async def test_a_node_that_returns_takes_the_last_good_version(start):
    first = await start("lvs1")
    await until(lambda: first.membership.status()["nodes"])
    write(first, SERVERS.replace("weight 1", "weight 2"))
    assert await first.ctl("cluster", "config", "put") == 0
    write(first, "virtual_server {\n")
    assert await first.ctl("cluster", "config", "put") == 1
    second = await start("lvs2")
    await until(lambda: second.membership.status()["nodes"].get("lvs2", {}).get("version_running") == 1)
    assert await second.table() == {A: 2, B: 2}


async def test_the_status_names_a_node_that_runs_another_text(cluster: list[Node], capsys) -> None:
    first, second, third = cluster

    def differences(node: Node) -> dict[str, bool | None]:
        return {name: row["version_differs"] for name, row in node.membership.status()["nodes"].items()}

    async def wait_until_differing(*names: str) -> None:
        wanted = {node.name: node.name in names for node in cluster}
        await until(lambda: all(differences(node) == wanted for node in cluster))

    assert await first.ctl("cluster", "config", "put", "--at-once") == 0
    await wait_until_differing()
    assert await second.ctl("cluster", "status", "--check") == 0
    write(second, SERVERS.replace("wrr", "sh"))
    assert [await second.ctl("reload", option) for option in ("--preview", "--confirm")] == [1, 0]
    assert await second.ctl("status", "--json") == 0
    assert '"kind": "version_differs"' in capsys.readouterr().out  # at once
    await wait_until_differing("lvs2")
    problems = [[each.kind for each in node.membership.problems()] for node in cluster]
    assert problems == [[], ["version_differs"], []]
    capsys.readouterr()
    assert await third.ctl("cluster", "status") == 0  # the others may still have an answer in their cache
    assert re.search(r"(?m)^lvs2 .* differs from version 1 ", capsys.readouterr().out)
    assert await third.ctl("cluster", "status", "--check") == 1
    assert await first.ctl("cluster", "config", "put", "--version", "1") == 0  # with a trial on that node
    await wait_until_differing()
    assert [each.kind for each in second.membership.problems()] == ["edit_replaced"]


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


async def test_the_status_names_problems_and_missing_nodes(cluster: list[Node], nodes: Nodes, capsys) -> None:
    first, second, _ = cluster
    write(second, SERVERS.replace("weight 1", "weight 0"))
    assert await second.ctl("reload") == 0
    await until(lambda: first.membership.status()["nodes"]["lvs2"]["problem"])
    assert await first.ctl("cluster", "status", "--check") == 1
    assert "lvs2, critical: [192.0.2.10]:tcp:80: no server gets connections" in capsys.readouterr().out
    write(second, SERVERS)
    assert await second.ctl("reload") == 0
    await until(lambda: not first.membership.status()["nodes"]["lvs2"]["problem"])

    assert await first.ctl("cluster", "forget", "lvs3") != 0
    assert "lvs3 is present" in capsys.readouterr().err
    await nodes.stop("lvs3")
    await until(lambda: first.membership.status()["missing_nodes"] == ["lvs3"])
    assert await first.ctl("cluster", "status", "--check") == 1
    assert re.search(r"(?m)^lvs3 .* missing ", capsys.readouterr().out)
    assert await first.ctl("cluster", "forget", "lvs3") == 0
    await until(lambda: not any(node.membership.status()["missing_nodes"] for node in (first, second)))
    assert await first.ctl("cluster", "status", "--check") == 0


# ---------------------------------------------------------------- the operator has the last word

HEAVIER = SERVERS.replace("weight 1", "weight 5")


async def put(node, text, *options):
    write(node, text)
    return await node.ctl("cluster", "config", "put", *options)


async def until_complete(cluster, number):
    def versions():
        return [node.membership.status()["newest_version"] or {} for node in cluster]

    await until(lambda: all(each.get("number") == number and each["is_complete"] for each in versions()))


async def test_an_undo_gets_no_trial_and_a_second_one_does_not_restore_the_change(cluster, capsys):
    first, second, _ = cluster
    assert await put(first, SERVERS, "--at-once") == 0
    assert await first.ctl("cluster", "config", "undo") == 1
    assert "no earlier version" in capsys.readouterr().err
    assert await put(first, HEAVIER, "--at-once") == 0
    await until_complete(cluster, 2)
    with mock.patch.object(NodeTrial, "watch", side_effect=never):
        for number, node in enumerate((second, first), 3):
            assert await node.ctl("cluster", "config", "undo") == 0
            await until_complete(cluster, number)
            assert [await each.table() for each in cluster] == [{A: 1, B: 1}] * 3
        assert await first.ctl("cluster", "config", "put", "--version", "2", "--force") == 0
    assert [await each.table() for each in cluster] == [{A: 5, B: 5}] * 3
    assert await put(first, HEAVIER, "--at-once") == 0  # which only repeats the text
    assert await first.ctl("cluster", "config", "undo") == 0
    assert [await each.table() for each in cluster] == [{A: 1, B: 1}] * 3


@pytest.mark.parametrize("words", [("cluster", "config", "undo"), ("config", "rollback", "1")])
async def test_an_operator_stops_a_rollout_in_its_trial(cluster, words):
    first = cluster[0]
    assert await put(first, SERVERS, "--at-once") == 0
    with mock.patch.object(NodeTrial, "watch", side_effect=never) as watch:
        publishing = asyncio.create_task(put(first, HEAVIER))
        await until(lambda: watch.called)
        assert await first.ctl(*words) == 0
        assert await publishing == 1
    assert [await node.table() for node in cluster] == [{A: 1, B: 1}] * 3


async def test_an_undo_neither_runs_nor_minds_a_refused_edit_of_another_file(cluster):
    first, second, _ = cluster
    assert await put(first, SERVERS, "--at-once") == 0
    assert await put(first, HEAVIER, "--at-once") == 0
    main = second.directory / "given.conf"
    main.write_text("virtual_server 192.0.2.11 80 {\n" + main.read_text())
    assert await second.ctl("reload") == 1
    assert await first.ctl("cluster", "config", "undo") == 0
    assert await second.table() == {A: 1, B: 1}
    (problem,) = (
        each for each in second.daemon.runtime.components.problems() if each.kind == "config_on_hold"
    )
    assert "given.conf is damaged" in problem.evidence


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


async def test_put_shows_the_changes_and_the_services_that_go(cluster, capsys):
    first = cluster[0]
    assert await put(first, SERVERS, "--at-once") == 0
    assert await put(first, SERVERS + SERVERS.replace("192.0.2.10", "192.0.2.11"), "--at-once") == 0
    assert "+ virtual_server 192.0.2.11 80 TCP" in capsys.readouterr().out.splitlines()
    assert await first.ctl("cluster", "config", "put", "--version", "1") == 0
    assert "removes TCP 192.0.2.11:80, which has 0 connections on this node" in capsys.readouterr().out


@pytest.mark.parametrize("words", [(), ("--version", "1")])
async def test_put_asks_on_a_node_that_already_lacks_the_service(words, cluster, capsys, monkeypatch):
    first, second, third = cluster
    assert await put(first, SERVERS, "--at-once") == 0
    assert await put(first, SERVERS + SERVERS.replace("192.0.2.10", "192.0.2.11"), "--at-once") == 0
    write(second, SERVERS)
    capsys.readouterr()
    assert await second.ctl("reload") == 1
    assert "cluster config put" in capsys.readouterr().err
    assert await second.ctl("reload", "--confirm") == 0
    await until(lambda: third.membership.status()["nodes"]["lvs2"]["version_differs"])
    capsys.readouterr()
    await third.ctl("cluster", "status")  # the others may still have an answer in their cache
    advice = " ".join(capsys.readouterr().out.split())
    assert re.findall(r"cluster config (diff|put)", advice) in (["diff", "put"], ["diff", "put", "put"])

    monkeypatch.setattr("sys.stdin", mock.Mock(readline=lambda: "n\n"))
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert await second.ctl("cluster", "config", "put", *words) == 1
    output = capsys.readouterr().out
    assert ("- virtual_server 192.0.2.11 80 TCP" in output, "[y/N]" in output) == (True, True), output
    assert first.membership.status()["newest_version"]["number"] == 2

    monkeypatch.setattr("sys.stdout.isatty", lambda: False)  # a script gets the lines, and no question
    assert await second.ctl("cluster", "config", "put", "--no-wait", *words) == 0
    assert "removes TCP 192.0.2.11:80" in capsys.readouterr().out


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


async def test_put_brings_back_a_rollback_only_where_it_names_the_hold(cluster, capsys):
    first, second, _ = cluster
    assert await put(first, SERVERS, "--at-once") == 0
    good = [node.daemon.runtime.history.current.number for node in (first, second)]
    assert await put(first, HEAVIER, "--at-once") == 0
    words = []
    for node, number in zip((first, second), good, strict=True):
        assert await node.ctl("config", "rollback", str(number)) == 0
        words += [hold.word for hold in node.daemon.runtime.life_cycle.holds]
    capsys.readouterr()

    assert await put(first, HEAVIER + "# again\n") == 1
    assert words[0] in capsys.readouterr().err
    assert await put(first, HEAVIER + "# again\n", "--confirm", ",".join(words)) == 0
    assert await first.table() == await second.table() != {A: 1, B: 1}
