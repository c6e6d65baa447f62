"""A node of the last release and one of this checkout share a cluster. Unreadable values do no harm."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from lab.cluster_nodes import SERVERS, cluster_block
from releases import LAST_RELEASE
from releases.installation import Installation
from until import until

from keepalive_py.cli.ctl import main
from keepalive_py.client.api import NotAnswered, RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.cluster.registrations import SERVER
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import equal

TIMEOUT = 60.0  # s
PREFIX = "/keepalive_py/web/"


def wait(read, expected):
    equal(read, expected, within=TIMEOUT, what="the other node")


def weights(client):
    return [server["effective_weight"] for server in client.get("/v1/servers")["servers"]]


def answers(client):
    try:
        return bool(client.get("/v1/status"))
    except NotAnswered:
        return False


def operate(one, other, file, weight):
    """Change everything on one node that the other has to follow."""
    wait(lambda: sorted(other.get("/v1/cluster")["nodes"]), ["new", "old"])
    file.write_text(SERVERS.replace("weight 1", f"weight {weight}"))
    one.post("/v1/cluster/versions")
    wait(partial(weights, other), [weight, weight])
    (override,) = one.post("/v1/overrides", action="drain", server="10.0.0.1", seconds=3600)["overrides"]
    wait(partial(weights, other), [0, weight])
    assert other.get("/v1/overrides")["overrides"][0]["expires_at"] == override["expires_at"]
    one.delete("/v1/overrides", server="10.0.0.1")
    wait(partial(weights, other), [weight, weight])


def cover_an_override(new, old, weight):
    """Both nodes find the next override when the prevailing one expires."""
    create = partial(new.post, "/v1/overrides", server="10.0.0.1")
    create(action="weight", weight=9, reason="more memory")
    create(action="drain", reason="deployment")
    wait(partial(weights, old), [0, weight])
    create(action="drain", reason="deployment", seconds=0.2)
    wait(lambda: [row["reason"] for row in old.get("/v1/overrides")["overrides"]], ["more memory"])
    wait(partial(weights, old), [9, weight])
    old.delete("/v1/overrides", server="10.0.0.1", reason="more memory")
    wait(partial(weights, new), [weight, weight])


async def test_each_node_follows_the_other(nodes, etcd, tmp_path):
    files = {name: tmp_path / f"{name}.conf" for name in ("old", "new")}
    more = {name: f"config_file {file}\nsettle_time 0\n" for name, file in files.items()}
    for file in files.values():
        file.write_text(SERVERS)
    (tmp_path / "main.conf").write_text(f"include {files['old']}\n" + cluster_block(etcd, "old", more["old"]))
    program = Installation(tmp_path / "venv", LAST_RELEASE).bin / "keepalive-py"
    words = "-nlG -f main.conf -p p -c c --dataplane memory --control control --state-directory state"
    process = await asyncio.to_thread(subprocess.Popen, [program, *words.split()], cwd=tmp_path)
    try:
        node = await nodes.start("new", f"include {files['new']}\n", more["new"])
        old, new = Client(str(tmp_path / "control")), Client(str(node.directory / "control.sock"))
        await asyncio.to_thread(wait, (tmp_path / "control").exists, True)
        await asyncio.to_thread(operate, old, new, files["old"], 2)
        await asyncio.to_thread(operate, new, old, files["new"], 3)
        await asyncio.to_thread(cover_an_override, new, old, 3)

        etcd.control("put", f"{PREFIX}servers/web/10.0.0.9:80", SERVER.encode({"weight": 4}))
        await until((tmp_path / "state/registered/web.conf").exists)
        assert "weight 4" in (tmp_path / "state/registered/web.conf").read_text()
        may_stop = partial(main, ["cluster", "may-stop", "--control", old.path])
        assert await asyncio.to_thread(may_stop) == 0
        await node.membership.begin_outage("drained", "root", "", 0, force=False)
        await asyncio.to_thread(
            wait, lambda: (old.get("/v1/cluster")["maintenance"] or {}).get("node"), "new"
        )
        assert await asyncio.to_thread(may_stop) == 1
        await node.membership.end_outage()
        await asyncio.to_thread(wait, lambda: old.get("/v1/cluster")["maintenance"], None)
        process.terminate()
        await until(lambda: (node.membership.status()["maintenance"] or {}).get("node") == "old")
        assert list(node.membership.unreadable_keys()) == []
    finally:
        process.kill()
        process.wait()


async def test_a_node_of_the_last_release_shares_several_files_with_this_one(etcd, tmp_path):
    program = Installation(tmp_path / "venv", LAST_RELEASE).bin / "keepalive-py"
    homes = {name: tmp_path / name for name in ("old", "new")}
    clients = {name: Client(str(home / "control")) for name, home in homes.items()}
    words = "-nlG -f main.conf -p p -c c --dataplane memory --control control --state-directory state"

    def steps():
        with contextlib.ExitStack() as stack:
            for (name, home), command in zip(homes.items(), (program, KeepalivePy.program), strict=True):
                (home / "teams").mkdir(parents=True)
                (home / "teams/shop.conf").write_text(SERVERS)
                block = cluster_block(etcd, name, f"config_file {home}/teams/*.conf\nsettle_time 0\n")
                (home / "main.conf").write_text(f"include teams/*.conf\n{block}")
                process = stack.enter_context(subprocess.Popen([command, *words.split()], cwd=home))
                stack.callback(process.terminate)
                wait(partial(answers, clients[name]), True)
            operate(clients["old"], clients["new"], homes["old"] / "teams/shop.conf", 2)
            operate(clients["new"], clients["old"], homes["new"] / "teams/shop.conf", 3)
            replace_an_edit("old", "new", 4)
            replace_an_edit("new", "old", 5)

    def replace_an_edit(publisher, editor, weight):
        """Either release refuses before it publishes, and its word reaches the other."""
        one, other = clients[publisher], clients[editor]
        wait(
            lambda: [each.get("/v1/cluster")["newest_version"]["is_complete"] for each in (one, other)],
            [True] * 2,
        )
        (homes[editor] / "teams/shop.conf").write_text(SERVERS.replace("weight 1", "weight 9"))
        other.get("/v1/config/preview")
        other.post("/v1/config/apply", confirm=True)
        wait(lambda: one.get("/v1/cluster")["nodes"][editor]["version_differs"], True)
        (homes[publisher] / "teams/shop.conf").write_text(SERVERS.replace("weight 1", f"weight {weight}"))
        with pytest.raises(RequestRejected) as refusal:
            one.post("/v1/cluster/versions")
        one.post("/v1/cluster/versions", hold=refusal.value.details["hold"])
        wait(partial(weights, other), [weight, weight])

    await asyncio.to_thread(steps)


async def test_a_cluster_is_upgraded_node_by_node_and_keeps_its_orders(etcd, tmp_path):
    old, new = Installation(tmp_path / "venv", LAST_RELEASE).bin, Path(sys.executable).parent
    homes, processes = [tmp_path / name for name in ("lvs1", "lvs2")], {}
    clients = [Client(str(home / "control")) for home in homes]

    def start(home, programs):
        if home in processes:
            processes[home].terminate()
            processes[home].wait()
        words = "-nlGI -f main.conf -p p -c c --dataplane memory --control control --state-directory state"
        processes[home] = subprocess.Popen([programs / "keepalive-py", *words.split()], cwd=home)
        wait(partial(answers, Client(str(home / "control"))), True)

    def status(name):
        return [client.get("/v1/cluster")[name] for client in clients]

    def publish(index, weight):
        wait(lambda: list(map(len, status("nodes"))), [2, 2])
        (homes[index] / "shared.conf").write_text(SERVERS.replace("weight 1", f"weight {weight}"))
        number = clients[index].post("/v1/cluster/versions")["number"]
        done = [(number, True)] * 2
        wait(
            lambda: [each and (each["number"], each["is_complete"]) for each in status("newest_version")],
            done,
        )

    def check(weight):
        wait(lambda: list(map(weights, clients)), [[0, weight]] * 2)
        wait(lambda: [each and each["node"] for each in status("maintenance")], ["lvs2"] * 2)

    def steps():
        for home in homes:
            home.mkdir()
            (home / "shared.conf").write_text(SERVERS)
            block = cluster_block(etcd, home.name, f"config_file {home}/shared.conf\nsettle_time 0\n")
            announcer = f"bgp_announcer {{\n state_directory {home}/state\n}}\n"
            (home / "main.conf").write_text(f"include shared.conf\n{block}{announcer}")
            start(home, old)
        publish(0, 2)
        clients[0].post("/v1/overrides", action="drain", server="10.0.0.2")
        etcd.control("snapshot", "save", str(tmp_path / "backup")).check_returncode()
        clients[0].delete("/v1/overrides", server="10.0.0.2")
        clients[0].post("/v1/overrides", action="drain", server="10.0.0.1")
        clients[1].post("/v1/overrides", action="drain", node=True)
        for index, home in enumerate(homes):
            start(home, new)
            check(2 + index)
            publish(index, 3 + index)
        etcd.stop()
        etcd.restore(tmp_path / "backup")  # of the old release
        etcd.start()
        keys = partial(etcd.control, "get", "--prefix", "--keys-only", f"{PREFIX}overrides/")
        wait(lambda: keys().stdout.split(), [f"{PREFIX}overrides/10.0.0.1"])
        check(4)

    try:
        await asyncio.to_thread(steps)
    finally:
        for process in processes.values():
            process.kill()
            process.wait()


@pytest.mark.parametrize("value", ['{"format_version": 2}', '{"act'])
async def test_an_unreadable_value_is_kept_and_reported(value, nodes, etcd, tmp_path):
    (tmp_path / "shared.conf").write_text("#\n")
    node = await nodes.start("lvs1", more=f"config_file {tmp_path}/shared.conf\n")
    client = Client(str(node.directory / "control.sock"))
    names = ("overrides/10.0.0.1", "nodes/lvs2", "maintenance", "configuration", "servers/web/10.0.0.9:80")

    def reported():
        problems = [each.as_json() for each in node.membership.unreadable_keys()]
        return {each["where"] for each in problems if each["kind"] == "stored_data_unreadable"}

    def steps():
        client.post("/v1/overrides", action="drain", server="10.0.0.1")
        for name in names:
            etcd.control("put", PREFIX + name, value)
        wait(reported, {PREFIX + name for name in names})
        assert weights(client) == [0, 1]
        assert "maintenance lock" in client.get("/v1/cluster")["stop_obstacle"]
        assert "maintenance lock" in client.get("/v1/cluster/departure")["stop_obstacle"]
        with pytest.raises(RequestRejected, match="the newest version is"):
            client.post("/v1/cluster/versions")
        for name in names:
            assert etcd.control("del", "--prev-kv", PREFIX + name).stdout.splitlines()[-1] == value
        wait(reported, set())
        assert weights(client) == [1, 1]

    await asyncio.to_thread(steps)
