"""A new configuration goes from node to node, and stops where it fails."""

import asyncio
import re
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from lab.cluster_nodes import SERVERS, SERVICE
from operating import ctl, membership, until, view

from keepalive_py.cli.commands.daemon import version_preview
from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.daemon.trial.trial import NodeTrial

pytestmark = pytest.mark.slow

A, B = "10.0.0.1:80", "10.0.0.2:80"
PUT = ("cluster", "config", "put")
UNDO = ("cluster", "config", "undo")
DIFF = ("cluster", "config", "diff")
HEAVIER = SERVERS.replace("weight 1", "weight 5")
MAIN = """\
include /etc/keepalived/shared.conf
cluster {
    endpoint http://127.0.0.1:1
    config_file /etc/keepalived/shared.conf
    settle_time 1
}
"""


@pytest.fixture
async def nodes(mock_cluster, tmp_path):
    """Three nodes that have not started."""
    (tmp_path / "keepalived.conf").write_text(MAIN)
    (tmp_path / "shared.conf").write_text(SERVERS)
    return list(await mock_cluster(tmp_path / "keepalived.conf", "lvs1", "lvs2", "lvs3", start=False))


async def start(*nodes):
    for node in nodes:
        await node.start()
    names = {node.name for node in nodes}
    await until(nodes[0], lambda: all(names <= set(view(node)["nodes"]) for node in nodes))


@pytest.fixture
async def cluster(nodes):
    await start(*nodes)
    return nodes


def shared_file(node):
    return node.config_file.with_name("shared.conf")


async def put(node, text, *options, status=0):
    shared_file(node).write_text(text)
    return await ctl(node, *PUT, *options, status=status)


async def tables(*nodes):
    return [(await node.table())[SERVICE] for node in nodes]


def saved_edit(node):
    (copy,) = Path(node.runtime.state.path, "unpublished").iterdir()
    return copy


def kinds(node):
    return [problem.kind for problem in membership(node).problems()]


async def until_running(node, number):
    await until(node, lambda: view(node)["nodes"].get(node.name, {}).get("version_running") == number)


async def until_complete(cluster, number):
    def is_complete(node):
        version = view(node)["newest_version"] or {}
        return version.get("number") == number and version["is_complete"]

    await until(cluster[0], lambda: all(map(is_complete, cluster)))


async def never(*_):
    await asyncio.Event().wait()


async def publish_and_stop(node):
    """The node stops before its trial has ended."""
    with mock.patch.object(NodeTrial, "watch", side_effect=never):
        await ctl(node, *PUT, "--no-wait")
        await node.stop()


async def test_the_nodes_follow_one_after_the_other(cluster, capsys):
    first, second, third = cluster
    await third.stop()
    text = SERVERS.replace("10.0.0.1 80 { weight 1", "10.0.0.1 80 { weight 5")
    output = (await put(second, text, "--reason", "more memory")).stdout
    assert {"version 1 is published", "lvs2 runs it", "lvs1 runs it"} <= set(output.splitlines())
    assert re.findall(r"applying version 1 of .*/(lvs\d)/", capsys.readouterr().out) == ["lvs2", "lvs1"]
    assert await tables(first, second) == [{A: 5, B: 1}] * 2
    await third.start()
    await until_running(third, 1)
    assert await tables(third) == [{A: 5, B: 1}]
    await ctl(third, *DIFF)
    shared_file(third).write_text(SERVERS)
    assert "weight 5" in (await ctl(third, *DIFF, status=1)).stdout
    assert "more memory" in (await ctl(third, "cluster", "config", "history")).stdout


@pytest.mark.parametrize(("watching", "status"), [(2, 0), (3, 1)])
async def test_a_rollout_fails_if_the_watch_has_left_no_node_to_try_it(cluster, watching, status):
    for node in cluster[:watching]:
        runtime = node.runtime
        runtime.reloader.options = replace(runtime.reloader.options, watch=True)
        shared_file(node).write_text(HEAVIER)
        await node.clock.run(runtime.life_cycle.submit(ReloadRequest()).result())  # as `--watch` does
    result = await ctl(cluster[0], *PUT, "--json", status=status)
    assert ("no node has tried it" in result.stderr) == bool(status)


async def test_a_version_that_is_only_published_says_so(cluster):
    result = await put(cluster[0], HEAVIER, "--no-wait")
    assert "not verified: no node is known to run it yet" in result.stdout


async def test_diff_sees_a_change_of_only_a_secret_and_does_not_show_it(cluster):
    first = cluster[0]
    await put(first, f"{SERVERS}# password Xyzzy\n", "--at-once")
    await ctl(first, *DIFF)
    shared_file(first).write_text(f"{SERVERS}# password Plugh\n")
    output = (await ctl(first, *DIFF, status=1)).stdout
    assert "differ only in secrets" in output
    assert "Xyzzy" not in output
    assert "Plugh" not in output


async def test_an_invalid_file_is_not_published_and_stays(cluster):
    node = cluster[1]
    await ctl(node, *PUT, "--at-once")
    edit = SERVERS.replace("weight 1", "wieght 5")
    assert "`wieght` is not a keyword" in (await put(node, edit, "--force", status=1)).stderr
    assert view(node)["newest_version"]["number"] == 1
    assert shared_file(node).read_text() == edit
    await put(node, HEAVIER, "--at-once")
    assert await tables(cluster[0]) == [{A: 5, B: 5}]


async def test_all_nodes_go_back_if_a_later_one_fails(cluster, capsys):
    first, _, third = cluster
    await ctl(first, *PUT)
    # An error in a file of the third node alone, which only the new version includes.
    for node, text in zip(cluster, ("", "", "virtual_server 192.0.2.11 80 {\n"), strict=True):
        node.config_file.with_name("own.conf").write_text(text)
    result = await put(first, "include own.conf\n" + HEAVIER, status=1)
    assert {"lvs1 runs it", "lvs2 runs it"} <= set(result.stdout.splitlines())
    assert "\n  lvs3:" in result.stderr
    assert "version 3 is back to version 1" in result.stderr
    assert saved_edit(first).read_text().startswith("include own.conf")
    log = capsys.readouterr().out
    assert f"the text of version 2 is saved in {saved_edit(first)}" in log
    assert await tables(*cluster) == [{A: 1, B: 1}] * 3
    assert [shared_file(node).read_text() for node in cluster] == [SERVERS] * 3
    assert re.findall(r"applying version 3 of .*/(lvs\d)/", log) == ["lvs3", "lvs1", "lvs2"]
    await until_complete([third], 3)


async def test_the_others_wait_while_the_first_node_is_away(cluster):
    """It may be away because of the new version."""
    first, *others = cluster
    await publish_and_stop(first)
    await first.advance(20)
    assert "lvs1" not in view(others[0])["nodes"]
    assert [view(node)["nodes"]["lvs2"]["version_running"] for node in others] == [0, 0]
    await first.start()
    await until_complete([first], 1)


async def test_one_operator_does_not_overwrite_another(cluster):
    first, second, _ = cluster
    await ctl(first, *PUT, "--at-once")
    shared_file(second).write_text(SERVERS.replace("weight 1", "weight 3"))
    await put(first, SERVERS.replace("weight 1", "weight 2"), "--at-once")
    assert "has replaced an edit" in (await ctl(second, *PUT, status=1)).stderr
    assert "weight 3" in saved_edit(second).read_text()
    assert kinds(second) == ["edit_replaced"]
    await put(second, saved_edit(second).read_text(), "--at-once")
    assert (await tables(first), kinds(second)) == ([{A: 3, B: 3}], [])


async def test_a_file_of_an_older_version_is_published_only_by_force(nodes):
    first, second, _ = nodes
    await start(first, second)
    await publish_and_stop(first)
    result = await put(second, SERVERS.replace("weight 1", "weight 3"), status=1)
    assert "the cluster has version 1" in result.stderr
    await ctl(second, *PUT, "--force")


async def test_the_edit_of_a_refused_put_is_kept_when_a_version_replaces_it(nodes):
    first, second, _ = nodes
    await start(first, second)
    await publish_and_stop(first)
    await put(second, SERVERS.replace("weight 1", "weight 3"), status=1)
    await first.start()
    await until_complete([second], 1)
    assert "weight 3" in saved_edit(second).read_text()


async def test_a_node_that_returns_takes_the_last_good_version(nodes):
    first, second, _ = nodes
    await start(first)
    await put(first, SERVERS.replace("weight 1", "weight 2"))
    await put(first, "virtual_server {\n", status=1)
    await second.start()
    await until_running(second, 1)
    assert await tables(second) == [{A: 2, B: 2}]


async def test_the_status_names_a_node_that_runs_another_text(cluster):
    first, second, third = cluster

    def differences(node):
        return {name: row["version_differs"] for name, row in view(node)["nodes"].items()}

    async def until_differing(*names):
        wanted = {node.name: node.name in names for node in cluster}
        await until(first, lambda: all(differences(node) == wanted for node in cluster))

    await ctl(first, *PUT, "--at-once")
    await until_differing()
    await ctl(second, "cluster", "status", "--check")
    shared_file(second).write_text(SERVERS.replace("wrr", "sh"))
    await ctl(second, "reload", "--preview", status=1)
    await ctl(second, "reload", "--confirm")
    assert '"kind": "version_differs"' in (await ctl(second, "status", "--json")).stdout  # at once
    await until_differing("lvs2")
    assert [kinds(node) for node in cluster] == [[], ["version_differs"], []]
    assert re.search(r"(?m)^lvs2 .* differs from version 1 ", (await ctl(third, "cluster", "status")).stdout)
    await ctl(third, "cluster", "status", "--check", status=1)

    # The commands that `status` prints end it.
    (problem,) = membership(second).problems()
    command = re.search(r"`keepalive-ctl ([^`]*--confirm \S+)`", problem.remedy)[1]
    assert command in " ".join((await ctl(third, "cluster", "status")).stdout.split())
    assert "the edit that ran here is saved in" in (await ctl(first, *command.split())).stdout
    await until_differing()
    assert kinds(second) == []


async def test_the_status_names_a_held_node_and_its_word(cluster):
    first, second, _ = cluster
    await ctl(first, *PUT, "--at-once")
    second.config_file.write_text(MAIN + SERVERS.replace("192.0.2.10", "192.0.2.11"))
    await ctl(second, "reload")
    await ctl(second, "config", "rollback", "1")
    await until(first, lambda: view(first)["nodes"]["lvs2"]["hold"])
    output = " ".join((await ctl(first, "cluster", "status", "--check", status=1)).stdout.split())
    await ctl(second, *re.search(r"lvs2 is held.*?`keepalive-ctl (.*?)`", output)[1].split())
    await until(first, lambda: not view(first)["nodes"]["lvs2"]["problem"])
    await ctl(first, "cluster", "status", "--check")


async def test_the_status_names_problems_and_missing_nodes(cluster):
    first, second, third = cluster
    shared_file(second).write_text(SERVERS.replace("weight 1", "weight 0"))
    await ctl(second, "reload")
    await until(first, lambda: view(first)["nodes"]["lvs2"]["problem"])
    output = (await ctl(first, "cluster", "status", "--check", status=1)).stdout
    assert "lvs2, critical: [192.0.2.10]:tcp:80: no server gets connections" in output
    shared_file(second).write_text(SERVERS)
    await ctl(second, "reload")
    await until(first, lambda: not view(first)["nodes"]["lvs2"]["problem"])

    refusal = await first.ctl("cluster", "forget", "lvs3")
    assert refusal.status
    assert "lvs3 is present" in refusal.stderr
    await third.stop()
    await until(first, lambda: view(first)["missing_nodes"] == ["lvs3"])
    output = (await ctl(first, "cluster", "status", "--check", status=1)).stdout
    assert re.search(r"(?m)^lvs3 .* missing ", output)
    await ctl(first, "cluster", "forget", "lvs3")
    await until(first, lambda: not any(view(node)["missing_nodes"] for node in (first, second)))
    await ctl(first, "cluster", "status", "--check")


# ---------------------------------------------------------------- the operator has the last word


async def test_an_undo_gets_no_trial_and_a_second_one_does_not_restore_the_change(cluster):
    first, second, _ = cluster
    await put(first, SERVERS, "--at-once")
    assert "no earlier version" in (await ctl(first, *UNDO, status=1)).stderr
    await put(first, HEAVIER, "--at-once")
    await until_complete(cluster, 2)
    with mock.patch.object(NodeTrial, "watch", side_effect=never):
        for number, node in enumerate((second, first), 3):
            await ctl(node, *UNDO)
            await until_complete(cluster, number)
            assert await tables(*cluster) == [{A: 1, B: 1}] * 3
        await ctl(first, *PUT, "--version", "2", "--force")
    assert await tables(*cluster) == [{A: 5, B: 5}] * 3
    await put(first, HEAVIER, "--at-once")  # which only repeats the text
    await ctl(first, *UNDO)
    assert await tables(*cluster) == [{A: 1, B: 1}] * 3


@pytest.mark.parametrize("words", [UNDO, ("config", "rollback", "1")])
async def test_an_operator_stops_a_rollout_in_its_trial(cluster, words):
    first = cluster[0]
    await put(first, SERVERS, "--at-once")
    with mock.patch.object(NodeTrial, "watch", side_effect=never) as watch:
        shared_file(first).write_text(HEAVIER)
        publishing = first.start_ctl(*PUT)
        await until(first, lambda: watch.called)
        await ctl(first, *words)
        assert (await first.clock.run(publishing)).status == 1
    assert await tables(*cluster) == [{A: 1, B: 1}] * 3
    assert "the cluster is paused" in (await put(cluster[1], HEAVIER, status=1)).stderr


async def test_an_undo_neither_runs_nor_minds_a_refused_edit_of_another_file(cluster):
    first, second, _ = cluster
    await put(first, SERVERS, "--at-once")
    await put(first, HEAVIER, "--at-once")
    second.config_file.write_text("virtual_server 192.0.2.11 80 {\n" + MAIN)
    await ctl(second, "reload", status=1)
    await ctl(first, *UNDO)
    assert await tables(second) == [{A: 1, B: 1}]
    (problem,) = (each for each in second.runtime.components.problems() if each.kind == "config_on_hold")
    assert "keepalived.conf is damaged" in problem.evidence


async def test_put_shows_the_changes_and_the_services_that_go(cluster):
    first = cluster[0]
    await put(first, SERVERS, "--at-once")
    result = await put(first, SERVERS + SERVERS.replace("192.0.2.10", "192.0.2.11"), "--at-once")
    assert "+ virtual_server 192.0.2.11 80 TCP" in result.stdout.splitlines()
    result = await ctl(first, *PUT, "--version", "1")
    assert "removes TCP 192.0.2.11:80, which has 0 connections on this node" in result.stdout


@pytest.mark.parametrize("words", [(), ("--version", "1")])
async def test_put_asks_on_a_node_that_already_lacks_the_service(cluster, words):
    first, second, _ = cluster
    await put(first, SERVERS, "--at-once")
    await put(first, SERVERS + SERVERS.replace("192.0.2.10", "192.0.2.11"), "--at-once")
    shared_file(second).write_text(SERVERS)
    assert "cluster config put" in (await ctl(second, "reload", status=1)).stderr
    await ctl(second, "reload", "--confirm")

    with mock.patch.multiple(version_preview, has_terminal=lambda: True, agrees=lambda _: False):
        assert "- virtual_server 192.0.2.11 80 TCP" in (await ctl(second, *PUT, *words, status=1)).stdout
    assert view(first)["newest_version"]["number"] == 2
    # A script gets the lines, and no question.
    assert "removes TCP 192.0.2.11:80" in (await ctl(second, *PUT, *words)).stdout


async def test_a_version_adds_and_removes_the_file_of_a_team(mock_cluster, tmp_path):
    (tmp_path / "keepalived.conf").write_text(MAIN.replace("shared.conf", "teams/*.conf"))
    (tmp_path / "teams").mkdir()
    (tmp_path / "teams/web.conf").write_text(SERVERS)
    first, second = await mock_cluster(tmp_path / "keepalived.conf", "lvs1", "lvs2")
    await start(first, second)
    await ctl(first, *PUT, "--at-once")
    (first.config_file.parent / "teams/shop.conf").write_text(SERVERS.replace("192.0.2.10", "192.0.2.11"))
    assert "+ virtual_server 192.0.2.11 80 TCP" in (await ctl(first, *PUT)).stdout
    assert len(await second.table()) == 2
    await ctl(first, *UNDO)
    assert list(await second.table()) == [SERVICE]


async def test_one_word_covers_the_hold_of_this_node_and_the_rollback_of_another(cluster):
    first, second, _ = cluster
    await put(first, SERVERS, "--at-once")
    await put(first, HEAVIER, "--at-once")
    for node in (first, second):
        await ctl(node, "config", "rollback", "1")
    await first.advance(3)

    refusal = (await put(first, HEAVIER + "# again\n", "--force", status=1)).stderr
    assert "is held by a rollback" in refusal
    assert "lvs2 runs a text of its own" in refusal
    (word,) = re.findall(r"--confirm (\S+)`", refusal)
    await put(first, HEAVIER + "# other\n", "--confirm", word, status=1)
    await put(first, HEAVIER + "# again\n", "--confirm", word)
    assert await tables(first, second) == [{A: 5, B: 5}] * 2
