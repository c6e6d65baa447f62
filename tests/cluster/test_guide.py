"""The files of docs/first-cluster.md and docs/etcd.md for three machines, with addresses on loopback."""

from __future__ import annotations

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
ENDPOINT = r"(?m)^ +endpoint http://10\.3\.0\.(\d):2379$"


def settings(number: int) -> dict[str, str]:
    """Return /etc/default/etcd of a machine."""
    values = dict(re.findall(r"(?m)^ +(ETCD_\w+)=(.+)$", CLUSTER))
    for name in values.keys() - {"ETCD_INITIAL_CLUSTER"}:
        value = values[name].replace("$N", str(number))
        values[name] = value.partition(",")[0]  # 127.0.0.1 would be the same for all
    return {name: value.replace("//10.3.0.", "//127.10.2.") for name, value in values.items()}


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Any]:
    processes = []
    try:
        for number in (1, 2, 3):
            directory = {"ETCD_DATA_DIR": str(tmp_path / f"etcd{number}"), "ETCD_UNSAFE_NO_FSYNC": "true"}
            with (tmp_path / f"etcd{number}.log").open("w") as log:
                environment = os.environ | settings(number) | directory
                processes.append(subprocess.Popen(["etcd"], env=environment, stdout=log, stderr=log))
        yield SimpleNamespace(
            urls=[f"http://127.10.2.{number}:2379" for number in re.findall(ENDPOINT, GUIDE)]
        )
    finally:
        for process in processes:
            process.kill()
            process.wait()


async def test_three_nodes_find_each_other(nodes: Nodes) -> None:
    assert len(nodes.etcd.urls) == 3
    started = [await nodes.start(f"lvs{number}") for number in (1, 2, 3)]
    await until(lambda: all(len(node.membership.status()["nodes"]) == 3 for node in started))
