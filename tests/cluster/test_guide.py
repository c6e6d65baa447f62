"""The files of docs/first-cluster.md and docs/etcd.md for three machines, with addresses on loopback."""

from __future__ import annotations

import asyncio
import http.client
import os
import re
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from lab.cluster_nodes import Nodes
from until import until

from keepalive_py.system.saved_pools import read_registered
from keepalive_py.system.state_directory import StateDirectory

DOCS = Path(__file__).parents[2] / "docs"
GUIDE, CLUSTER = (DOCS / "etcd.md").read_text(), (DOCS / "first-cluster.md").read_text()
SECURITY = (DOCS / "security.md").read_text()
CTL = str(Path(sys.executable).with_name("keepalive-ctl"))
AS_NODES = "etcdctl --user nodes:$(cat nodes.password)"
ENDPOINT = r"(?m)^ +endpoint https://10\.3\.0\.(\d):2379$"


def on_loopback(text: str, directory: Path) -> str:
    return re.sub("/etc/(keepalive_py|etcd)", str(directory), text.replace("10.3.0.", "127.10.2."))


def settings(number: int, directory: Path) -> dict[str, str]:
    """Return /etc/default/etcd of a machine."""
    values = dict(re.findall(r"(?m)^ +(ETCD_\w+)=(.+)$", CLUSTER))
    for name in values.keys() - {"ETCD_INITIAL_CLUSTER"}:
        value = values[name].replace("$N", str(number))
        values[name] = value.partition(",")[0]  # 127.0.0.1 would be the same for all
    return {name: on_loopback(value, directory) for name, value in values.items()}


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Any]:
    command = re.search(r"openssl req .*/O=lvs-etcd.*\n.*\n.*", CLUSTER)[0]
    subprocess.run(on_loopback(command, tmp_path), shell=True, check=True)
    processes = []
    try:
        for number in (1, 2, 3):
            directory = {"ETCD_DATA_DIR": str(tmp_path / f"etcd{number}"), "ETCD_UNSAFE_NO_FSYNC": "true"}
            with (tmp_path / f"etcd{number}.log").open("w") as log:
                environment = os.environ | settings(number, tmp_path) | directory
                processes.append(subprocess.Popen(["etcd"], env=environment, stdout=log, stderr=log))
        yield SimpleNamespace(
            urls=[f"https://127.10.2.{number}:2379" for number in re.findall(ENDPOINT, GUIDE)]
        )
    finally:
        for process in processes:
            process.kill()
            process.wait()


async def test_three_nodes_find_each_other_and_nobody_else_gets_in(nodes: Nodes, tmp_path: Path) -> None:
    assert len(nodes.etcd.urls) == 3
    access = on_loopback("".join(re.findall(r"(?m)^ +(?:ca|certificate|key) .*\n", GUIDE)), tmp_path)
    more = f"{access}config_file {tmp_path}/shared.conf\n"
    started = [await nodes.start(f"lvs{number}", more=more) for number in (1, 2, 3)]
    await until(lambda: all(len(node.membership.status()["nodes"]) == 3 for node in started))
    assert "etcd_open" not in [problem.kind for problem in started[0].membership.problems()]
    own = ["--cert", tmp_path / "etcd.pem", "--key", tmp_path / "etcd.key"]
    access = ["--endpoints", nodes.etcd.urls[0], "--cacert", tmp_path / "etcd.pem"]
    assert await asyncio.to_thread(can_read, *access, *own)
    assert not await asyncio.to_thread(can_read, *access, "--command-timeout=1s")


async def test_a_registering_server_gets_only_its_pool(nodes: Nodes, tmp_path: Path) -> None:
    url = nodes.etcd.urls[0]
    access = on_loopback("".join(re.findall(r"(?m)^ +(?:ca|certificate|key) .*\n", GUIDE)), tmp_path)
    own = {"CACERT": "etcd.pem", "CERT": "etcd.pem", "KEY": "etcd.key"}
    environment = os.environ | {f"ETCDCTL_{name}": str(tmp_path / file) for name, file in own.items()}
    environment["ETCDCTL_ENDPOINTS"] = url

    async def shell(script: str) -> subprocess.CompletedProcess[str]:
        command = ["bash", "-ec", on_loopback(script, tmp_path)]
        return await asyncio.to_thread(
            subprocess.run, command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )

    await shell("until etcdctl endpoint health --cluster; do sleep 0.2; done")
    section = SECURITY.partition("### Admit a server")[2].partition("\n## ")[0]
    done = await shell("".join(re.findall(r"(?m)^    (.*\n)", section)))
    assert done.returncode == 0, done.stderr
    login = on_loopback(
        "".join(f"{line}\n" for line in re.findall(r"`((?:user|password_file) .*?)`", section)), tmp_path
    )
    node = await nodes.start("lvs1", more=f"{access}{login}config_file {tmp_path}/shared.conf\n")
    await until(lambda: len(node.membership.status()["nodes"]) == 1)
    assert (await shell(f"{AS_NODES} put /keepalive_py_versions/web/x 1")).returncode == 0

    register = re.search(r"keepalive-ctl (register .*)", GUIDE)[1]
    words = on_loopback(register, tmp_path).replace("10.0.0.7", "127.0.0.7").split()
    server = await asyncio.create_subprocess_exec(CTL, *words, cwd=tmp_path, stdout=subprocess.PIPE)
    try:
        assert (await server.stdout.readline()).startswith(b"registered as")
        await until(lambda: "shop" in read_registered(StateDirectory(str(node.directory / "state"))))
    finally:
        server.terminate()
    assert await server.wait() == 0
    denied = await shell(f"{CTL} {register.replace('register shop', 'register blog')}")
    assert "permission denied" in denied.stderr

    # The members' port knows no users, so it must refuse the certificate itself.
    assert await asyncio.to_thread(lists_members, tmp_path, "etcd")
    assert not await asyncio.to_thread(lists_members, tmp_path, "server")

    sign = re.search(r"(?s)openssl req.*server\.pem\n", section)[0]
    with_name = await shell(f"{sign.replace('/O=shop', '/CN=server1')}{CTL} {register}")
    assert "subject has no CN" in with_name.stderr


def lists_members(directory: Path, name: str) -> bool:
    context = ssl.create_default_context(cafile=directory / "etcd.pem")
    context.load_cert_chain(directory / f"{name}.pem", directory / f"{name}.key")
    connection = http.client.HTTPSConnection("127.10.2.1", 2380, context=context, timeout=10)
    try:
        connection.request("GET", "/members")
        return connection.getresponse().status == 200
    except (ssl.SSLError, ConnectionError):
        return False
    finally:
        connection.close()


def can_read(*options: object) -> bool:
    return subprocess.run(["etcdctl", *options, "get", "/"], capture_output=True).returncode == 0
