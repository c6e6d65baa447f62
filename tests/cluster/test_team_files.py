"""The nodes share a main file and a file for each team, and `put` delivers all of them or says why not."""

from __future__ import annotations

import asyncio
import re
import stat
from pathlib import Path
from unittest import mock

import pytest
from lab.cluster_nodes import SERVERS, Node
from until import until

from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.cluster.bundles import Bundle
from keepalive_py.cluster.registrations import SERVER
from keepalive_py.cluster.shared_files import Unfit

SEVERAL = ("shared.conf", "teams/*.conf")
MAIN = "include teams/*.conf\ninclude own.conf\n"
CHECK = "{\n TCP_CHECK {\n connect_port 1\n retry 0\n }\n}"


def service(host, weight=1):
    return SERVERS.replace("192.0.2.10", f"192.0.2.{host}").replace("weight 1", f"weight {weight}")


def harmful(host):
    return service(host).replace("{ weight 1 }", CHECK).replace("10.0.0.", "127.0.0.")


FIRST = {"shop.conf": service(10), "blog.conf": service(11)}


def write(node: Node, name, text):
    path = node.directory / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)


def files(node: Node):
    return {path.name: path.read_text() for path in (node.directory / "teams").iterdir()}


def copies(node: Node):
    return {path.name: path.read_text() for path in node.directory.glob("state/unpublished/**/*.conf")}


async def weights(node: Node):
    """Return the weight of the first server of each service, by the last byte of its address."""
    table = await node.daemon.table()
    return {
        int(re.split("[.:]", name)[3]): max(servers.values(), default=0) for name, servers in table.items()
    }


async def put(node: Node, *options):
    return await node.ctl("cluster", "config", "put", *options)


@pytest.fixture
def start(nodes):
    async def start_node(name, lines=SEVERAL) -> Node:
        home = nodes.directory / name
        if not home.exists():
            (home / "teams").mkdir(parents=True)
            texts = {"shared.conf": MAIN, "own.conf": "", **{f"teams/{n}": text for n, text in FIRST.items()}}
            for file, text in texts.items():
                (home / file).write_text(text)
        block = "".join(f"config_file {home}/{line}\n" for line in lines)
        return await nodes.start(name, "include shared.conf\n", f"{block}settle_time 0.1\n")

    return start_node


@pytest.fixture
def form(start):
    """Start nodes with these `config_file` lines, and publish their files."""

    async def form_cluster(*lines_of_nodes):
        cluster = [await start(f"lvs{number}", lines) for number, lines in enumerate(lines_of_nodes, 1)]
        await all_present(cluster)
        assert await put(cluster[0], "--at-once") == 0
        return cluster

    return form_cluster


async def all_present(cluster):
    await until(lambda: all(len(node.membership.status()["nodes"]) == len(cluster) for node in cluster))


async def test_files_are_added_changed_and_removed_on_all_nodes_and_an_undo_reverts_that(form, capsys):
    first, second = await form(SEVERAL, SEVERAL)
    write(first, "teams/shop.conf", service(10, 5))
    write(first, "teams/wiki.conf", service(12) + "# password Xyzzy\n")
    (first.directory / "teams/blog.conf").unlink()
    capsys.readouterr()
    assert await first.ctl("cluster", "config", "diff") == 1
    shown = capsys.readouterr().out
    assert all(text in shown for text in ("blog.conf is removed", "wiki.conf is new", "+    real_server"))
    assert "Xyzzy" not in shown
    assert await first.ctl("reload") == 1
    assert "is not published" in " ".join(capsys.readouterr().err.split())

    assert await put(first) == 1  # no terminal, and no consent
    assert "would remove teams/blog.conf" in capsys.readouterr().err
    with pytest.raises(RequestRejected, match="would remove"):
        await asyncio.to_thread(Client(str(first.directory / "control.sock")).post, "/v1/cluster/versions")
    assert await put(first, "--yes") == 0
    assert "removes the file teams/blog.conf" in capsys.readouterr().out
    assert (files(second), await weights(second), copies(second)) == (files(first), {10: 5, 12: 1}, {})
    assert stat.S_IMODE((second.directory / "teams/wiki.conf").stat().st_mode) == 0o600
    assert await second.ctl("cluster", "config", "diff") == 0
    capsys.readouterr()
    assert await second.ctl("cluster", "config", "get", "1", "--file", "teams/blog.conf") == 0
    assert capsys.readouterr().out == service(11)
    assert await second.ctl("cluster", "config", "get") == 0
    assert re.findall("==> (.*) <==", capsys.readouterr().out)[1:] == ["teams/shop.conf", "teams/wiki.conf"]

    write(second, "own.conf", service(99))  # an undo neither applies this nor minds it
    assert await second.ctl("cluster", "config", "undo") == 0
    assert [(files(node), await weights(node)) for node in (first, second)] == [(FIRST, {10: 1, 11: 1})] * 2


async def test_on_a_terminal_put_asks_before_it_removes_a_file(form, monkeypatch):
    [node] = await form(SEVERAL)
    write(node, "teams/notes.conf", "# no service\n")
    assert await put(node) == 0
    (node.directory / "teams/notes.conf").unlink()
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    for answer, status in (("n\n", 1), ("y\n", 0)):
        monkeypatch.setattr("sys.stdin", mock.Mock(readline=lambda answer=answer: answer))
        assert await put(node) == status


async def test_a_harmful_edit_stops_at_the_first_node_and_an_undo_saves_it(form, capsys):
    first, second = await form(SEVERAL, SEVERAL)
    write(first, "teams/blog.conf", harmful(11))
    write(first, "teams/wiki.conf", service(12))
    assert await put(first) == 1
    assert "has your edit" in capsys.readouterr().err
    assert [await weights(node) for node in (first, second)] == [{10: 1, 11: 1}] * 2
    assert files(second) == FIRST
    assert await first.ctl("cluster", "config", "undo") == 0
    assert (files(first), copies(first)) == (FIRST, {"blog.conf": harmful(11), "wiki.conf": service(12)})


async def test_a_node_takes_no_part_of_a_version_that_its_lines_do_not_cover(form, capsys):
    first, second = await form(SEVERAL, ("shared.conf", "teams/[sb]*.conf"))
    write(first, "teams/shop.conf", service(10, 5))
    write(first, "teams/wiki.conf", service(12))
    assert await put(first) == 1
    assert "wiki.conf: the version has this file, but no" in " ".join(capsys.readouterr().err.split())
    assert [(files(node), await weights(node)) for node in (first, second)] == [(FIRST, {10: 1, 11: 1})] * 2


async def test_a_version_removes_only_what_its_patterns_match_and_saves_that_first(form):
    first, second = await form(SEVERAL, (*SEVERAL, "teams/*.txt"))
    write(second, "teams/notes.txt", "mine")
    write(second, "teams/draft.conf", service(20))
    write(first, "teams/shop.conf", service(10, 5))
    assert await put(first) == 0
    assert files(second) == {**files(first), "notes.txt": "mine"}
    assert copies(second) == {"draft.conf": service(20)}
    assert [problem.kind for problem in second.membership.problems()] == ["edit_replaced"]


async def test_undoing_the_first_version_of_several_files_deletes_nothing(form, nodes, start):
    [node] = await form(["teams/shop.conf"])
    await nodes.stop()
    node = await start("lvs1")  # the single file is not its first line any more
    await all_present([node])
    write(node, "teams/shop.conf", service(10, 5))
    assert await put(node) == 0
    assert await node.ctl("cluster", "config", "undo") == 0
    assert (files(node), await weights(node)) == (FIRST, {10: 1, 11: 1})
    assert (node.directory / "shared.conf").read_text() == MAIN


async def test_no_wildcard_shares_the_file_with_the_cluster_block(form, capsys):
    first, second = await form(*[("*.conf", "teams/*.conf")] * 2)
    assert "node lvs2" in (second.directory / "given.conf").read_text()
    capsys.readouterr()
    assert await first.ctl("cluster", "config", "get") == 0
    assert "cluster {" not in capsys.readouterr().out
    main = first.directory / "given.conf"
    head, word, block = main.read_text().partition("cluster {")
    main.write_text(head)
    write(first, "own.conf", word + block)
    assert await put(first) == 1
    assert "block has moved" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["teams/wiki.conf", "teams/blog.conf"])
async def test_a_node_that_runs_a_file_more_or_less_differs(form, name):
    [node] = await form(SEVERAL)
    path = node.directory / name
    path.unlink() if path.exists() else path.write_text(service(12))
    assert [await node.ctl("reload", option) for option in ("--preview", "--confirm")] == [1, 0]
    await until(lambda: node.membership.status()["nodes"]["lvs1"]["version_differs"])
    assert await put(node, "--version", "1", "--yes") == 1
    _, *command = node.membership.status()["own_texts"]["command"].split()
    assert await node.ctl(*command, "--yes") == 0
    await until(lambda: node.membership.status()["nodes"]["lvs1"]["version_differs"] is False)
    assert (files(node), await weights(node)) == (FIRST, {10: 1, 11: 1})


async def test_a_node_that_was_away_gets_all_changes_and_a_missing_directory(form, nodes, start):
    lines = (*SEVERAL, "more/*/*.conf")
    first, _ = await form(lines, lines)
    await nodes.stop("lvs2")
    (first.directory / "teams/blog.conf").unlink()
    (first.directory / "more").mkdir()
    write(first, "more/wiki/web.conf", service(12))
    write(first, "shared.conf", MAIN + "include more/*/*.conf\n")
    assert await put(first, "--yes") == 1  # the version stays, but lvs2 may still serve the blog
    second = await start("lvs2", lines)
    await until(lambda: second.membership.status()["nodes"].get("lvs2", {}).get("version_running") == 2)
    assert (files(second), await weights(second)) == (files(first), {10: 1, 12: 1})


# ---------------------------------------------------------------- files that are not shared

UNSHARED_EDITS = {
    "changed": ("teams/shop.conf", service(10, 5)),
    "added": ("teams/wiki.conf", service(12)),
    "removed": ("teams/blog.conf", None),
    "list": ("own.conf", "deny_address_group bad {\n198.51.100.0/24\n}\n"),
}


@pytest.mark.parametrize("is_shared_edited", [False, True])
@pytest.mark.parametrize("edit", UNSHARED_EDITS)
async def test_put_refuses_an_edit_that_it_cannot_deliver_and_prints_a_way_out(
    form, capsys, edit, is_shared_edited
):
    [node] = await form(["shared.conf"])
    name, text = UNSHARED_EDITS[edit]
    write(node, name, text) if text else (node.directory / name).unlink()
    if is_shared_edited:
        write(node, "shared.conf", MAIN + service(30))
    capsys.readouterr()
    assert await put(node) == 1
    message = " ".join(capsys.readouterr().err.split())
    assert f"{node.directory / name} has an edit of services or lists" in message
    assert (node.membership.status()["newest_version"]["number"], await weights(node)) == (1, {10: 1, 11: 1})
    way_out = re.search("`keepalive-ctl (.*?)`", message)[1].replace("--trial", "--trial 0.1")
    assert "--trial" in way_out
    assert await node.ctl(*way_out.split()) == 0
    assert await put(node) == 0


async def test_put_tries_and_names_other_local_edits(form, capsys):
    [node] = await form(["shared.conf"])
    write(node, "teams/shop.conf", "# only a comment\n" + service(10))
    write(node, "own.conf", "local_address_group local {\n10.200.0.1\n}\n")
    capsys.readouterr()
    assert await put(node) == 0
    [line] = (line for line in capsys.readouterr().out.splitlines() if "on this node only" in line)
    assert [Path(path).name for path in re.findall(r"/\S+\.conf", line)] == ["own.conf", "shop.conf"]


async def test_a_file_that_the_shared_one_ceases_to_include_is_no_edit(form):
    [node] = await form(["shared.conf"])
    write(node, "shared.conf", "include teams/shop.conf\n")
    assert await put(node) == 0
    assert await weights(node) == {10: 1}


async def test_a_local_definition_that_changes_a_shared_service_is_an_edit_of_it(form, capsys):
    [node] = await form(["shared.conf"])
    write(node, "own.conf", "$WEIGHT=1\n")
    assert await node.ctl("reload") == 0
    write(node, "shared.conf", MAIN + service(30, "$WEIGHT"))
    assert await put(node) == 0
    write(node, "own.conf", "$WEIGHT=5\n")
    assert await put(node) == 1
    assert "own.conf has an edit of services" in " ".join(capsys.readouterr().err.split())


async def test_the_file_of_a_pool_is_no_edit(form, etcd):
    [node] = await form(SEVERAL)
    pool = node.directory / "state/registered/wiki.conf"
    etcd.control("put", "/keepalive_py/web/servers/wiki/10.0.0.9:80", SERVER.encode({"weight": 4}))
    await until(pool.exists)
    write(
        node, "teams/wiki.conf", service(12).replace("    real_server", f"include {pool}\n    real_server", 1)
    )
    write(node, "own.conf", "# an edit, so that the other files are examined\n")
    assert await put(node) == 0


async def test_the_parts_of_a_template_go_back_together(nodes):
    home = nodes.directory / "lvs1"
    (home / "parts").mkdir(parents=True)
    (home / "parts/shop.j2").write_text(service(10))
    lines = f"config_file {home}/parts/*.j2\nsettle_time 0\n"
    node = await nodes.start("lvs1", '{% include "parts/shop.j2" %}\n', lines, is_template=True)
    await all_present([node])
    assert await put(node) == 0
    write(node, "parts/shop.j2", '{% include "parts/blog.j2" %}\n' + service(10, 5))
    write(node, "parts/blog.j2", service(11))
    assert await put(node) == 0
    assert await weights(node) == {10: 5, 11: 1}
    template = home / "node.conf.j2"
    template.write_text(service(99) + template.read_text())  # not shared, so the undo leaves it out
    assert await node.ctl("cluster", "config", "undo") == 0
    assert (await weights(node), (home / "parts/blog.j2").exists()) == ({10: 1}, False)


async def test_the_nodes_go_back_from_several_files_to_a_single_one(form, nodes, start):
    first, second = await form(SEVERAL, SEVERAL)
    await nodes.stop("lvs1")
    first = await start("lvs1", ["shared.conf"])
    await all_present([first, second])
    write(first, "shared.conf", MAIN + service(30))
    assert await put(first) == 0
    assert (files(second), await weights(second)) == (FIRST, {10: 1, 11: 1, 30: 1})
    assert await first.ctl("cluster", "config", "undo") == 1  # its one line does not cover that version
    assert files(first) == files(second) == FIRST


async def test_a_link_among_the_files_stays_and_its_removal_spares_the_target(form):
    first, second = await form(SEVERAL, SEVERAL)
    link, target = second.directory / "teams/blog.conf", second.directory / "blog.txt"
    link.rename(target)
    link.symlink_to(target)
    write(first, "teams/blog.conf", service(11, 5))
    assert await put(first) == 0
    assert (link.is_symlink(), await weights(second)) == (True, {10: 1, 11: 5})
    (first.directory / "teams/blog.conf").unlink()
    assert await put(first, "--yes") == 0
    assert (link.is_symlink(), target.read_text(), await weights(second)) == (False, service(11, 5), {10: 1})


async def test_no_name_in_a_version_leads_out_of_the_shared_files(form):
    [node] = await form((*SEVERAL, "*/*.conf"))
    for name in ("../a.conf", "teams/../a.conf", "teams/../../a.conf", f"{node.directory.parent}/a.conf"):
        with pytest.raises(Unfit, match="no `config_file` of this node matches"):
            await node.membership._rollout.files.unpack(Bundle((name,), {name: b""}).encode())
