"""The files of docs/first-cluster.md and docs/etcd.md for three machines, with addresses on loopback."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from lab.cluster_nodes import Nodes
from until import until

DOCS = Path(__file__).parents[2] / "docs"
GUIDE, CLUSTER = (DOCS / "etcd.md").read_text(), (DOCS / "first-cluster.md").read_text()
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


def can_read(*options: object) -> bool:
    return subprocess.run(["etcdctl", *options, "get", "/"], capture_output=True).returncode == 0
