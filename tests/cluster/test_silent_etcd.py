"""Failures of etcd that give no signal, and roles that have only the documented keys."""

import asyncio
import ctypes
import re
import socket
import struct
from pathlib import Path

from until import until

SO_ATTACH_FILTER = 26
RETURN_ZERO = struct.pack("HBBI", 6, 0, 0, 0)  # a classic BPF program that drops each packet
ROOT = ("--user", "root:secret")


def cut(transport):
    """Let nothing more reach this connection, as after a firewall has lost its state."""
    program = ctypes.create_string_buffer(RETURN_ZERO)
    option = struct.pack("HP", 1, ctypes.addressof(program))
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, option)


def add_user(etcd, tmp_path, *grants):
    """Turn authentication on, and return the node's lines for its user."""
    commands = ["user add root:secret", "user grant-role root root", "user add node:secret", "role add node"]
    commands += [f"role grant-permission node {grant}" for grant in grants]
    for command in (*commands, "user grant-role node node", "auth enable"):
        etcd.control(*command.split()).check_returncode()
    (tmp_path / "password").touch(0o600)
    (tmp_path / "password").write_text("secret")
    return f"user node\npassword_file {tmp_path}/password\n"


async def is_drained(node):
    return (await node.table())["10.0.0.1:80"] == 0


async def wait_drained(node):
    async with asyncio.timeout(60):
        while not await is_drained(node):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def test_a_watch_that_was_cut_is_opened_again(nodes, etcd):
    node = await nodes.start("lvs1")
    connector = node.membership._client.gateway._session.connector
    await until(lambda: "lvs1" in node.membership.status()["nodes"] and len(connector._acquired) == 1)
    cut(next(iter(connector._acquired)).transport)
    etcd.control("put", "/keepalive_py/web/overrides/10.0.0.1", '{"action": "drain"}').check_returncode()
    assert not await is_drained(node)
    await wait_drained(node)


async def test_a_node_logs_in_again_after_a_restore(nodes, etcd, tmp_path):
    access = add_user(etcd, tmp_path, "--prefix readwrite /keepalive_py")
    etcd.control(*ROOT, "snapshot", "save", str(tmp_path / "backup")).check_returncode()
    for _ in range(30):  # a token has the index of etcd's log, which the restore sets back
        etcd.control(*ROOT, "put", "other", "").check_returncode()
    node = await nodes.start("lvs1", more=access)
    await until(lambda: "lvs1" in node.membership.status()["nodes"])
    etcd.stop()
    etcd.restore(tmp_path / "backup")
    etcd.start()
    await until(lambda: node.membership.status()["error"])
    await until(lambda: not node.membership.status()["error"])
    assert await node.ctl("drain", "10.0.0.1") == 0


async def test_the_keys_of_the_manual_are_enough(nodes, etcd, tmp_path):
    page = (Path(__file__).parents[2] / "docs/reference-api.md").read_text()
    table = page.split("## Keys in etcd")[1].split("| key | value |")[1].split("\n\n")[0]
    keys = set(re.findall(r"(?m)^\| `(\w+/?)", table))
    grants = [f"--prefix readwrite /keepalive_py/web/{key}" for key in keys]
    node = await nodes.start("lvs1", more=add_user(etcd, tmp_path, "--prefix read /keepalive_py", *grants))
    await until(lambda: "lvs1" in node.membership.status()["nodes"])
    assert await node.ctl("cluster", "may-stop") == 0
    assert await node.ctl("drain", "10.0.0.1") == 0
